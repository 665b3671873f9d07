package v2

import (
	"net/http"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestMembersCannotBeChangedWhileV3HasUsers(t *testing.T) {
	s := harness.StartAlone(t, "--enable-v2")
	s.EnableAuth(t)
	body := strings.NewReader(`{"peerURLs":["` + harness.FreeURL() + `"]}`)
	response, err := http.Post(s.URL()+"/v2/members", "application/json", body)
	harness.Fatal(t, err)
	defer response.Body.Close()
	if response.StatusCode < http.StatusBadRequest {
		t.Errorf("status %s", response.Status)
	}
}
