package harness

import "testing"

// StartServerProxy starts a proxy of the binary under test, "gateway" or "grpc-proxy", and waits until
// a read passes through it. $ADDR in a flag is its address.
func StartServerProxy(t testing.TB, command string, flags ...string) *Server {
	t.Helper()
	s, err := prepare(binary(), command, flags)
	Fatal(t, err)
	s.removeOnCleanup(t)
	Fatal(t, s.spawnWith(append([]string{command, "start", "--listen-addr=$ADDR"}, flags...)))
	Fatal(t, s.waitReady())
	return s
}
