package connections

import (
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestPlainHTTPSuitsScripts(t *testing.T) {
	t.Parallel()
	for _, s := range []*harness.Server{harness.StartReference(t), harness.StartAlone(t)} {
		for path, want := range map[string]int{"//health": 200, "/./version": 200, "/a/../metrics": 200, "//none": 404} {
			reply := must(http.Get("http://" + s.Addr + path))
			reply.Body.Close()
			harness.Equal(t, path, reply.StatusCode, want)
		}
		conn := must(net.Dial("tcp", s.Addr))
		defer conn.Close()
		must(io.WriteString(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"))
		reply := string(must(io.ReadAll(conn)))
		harness.Equal(t, reply, strings.Contains(reply, "\r\nContent-Type: application/json\r\n"), true)
	}
}

func TestHalfClosedHealthRequestIsAnswered(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		// etcd may cancel its check, and then answers that it is not healthy.
		want := `"health":`
		if s.IsCastd() {
			want += `"true"`
		}
		for range 10 {
			reply, err := harness.SendAndHalfClose(t, s.Addr, "GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
			if !strings.Contains(reply, want) {
				t.Fatalf("received %q: %v", reply, err)
			}
		}
	})
}
