package proxy

import (
	"net/http/httptest"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// The other tests of castd-client are in the package library, whose servers use TLS.
func TestRustClientWorksBehindFrontEnds(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	slow := harness.StartProxy(t, s)
	slow.SetDelay(25 * time.Millisecond)
	secured := httptest.NewTLSServer(nil)
	defer secured.Close()
	shell := harness.NewShell(t, "ENDPOINTS="+harness.StartGRPCNginx(t, s), "SLOW="+slow.Addr, "PEER="+s.PeerAddr, "TLS="+secured.Listener.Addr().String())
	harness.Fatal(t, shell.Exec(t, harness.ToolPath("library-driver"), "fronts").Err())
}
