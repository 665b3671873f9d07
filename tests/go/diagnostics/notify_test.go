package diagnostics

import (
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

func TestReadinessReachesAnAbstractSocketOrIsLoggedAsLost(t *testing.T) {
	t.Parallel()
	s, shell := harness.StartAlone(t), harness.NewShell(t)
	s.Stop(t)
	name := fmt.Sprint("@castd-test-", os.Getpid())
	start := fmt.Sprint("NOTIFY_SOCKET=", name, " exec ", harness.ToolPath("castd"), " ", strings.Join(s.Flags(), " "), " 2>log")
	stop := shell.Start(t, start)
	shell.WaitFor(t, `grep "failed to notify systemd.*READY=1" log`)
	stop()

	manager, err := net.ListenPacket("unixgram", name)
	harness.Fatal(t, err)
	defer manager.Close()
	harness.Fatal(t, manager.SetDeadline(time.Now().Add(limit)))
	shell.Start(t, start)
	message := make([]byte, 64)
	size := 0
	for size == 0 || strings.HasPrefix(string(message), "EXTEND_TIMEOUT_USEC=") {
		size, _, err = manager.ReadFrom(message)
		harness.Fatal(t, err)
	}
	harness.Equal(t, "message", string(message[:size]), "READY=1\n")
}
