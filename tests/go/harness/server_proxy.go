package harness

import "testing"

// StartServerProxy starts a proxy of the binary under test, "gateway" or "grpc-proxy", and waits until
// a read passes through it. $ADDR in a flag is its address.
func StartServerProxy(t testing.TB, command string, flags ...string) *Server {
	t.Helper()
	return startServerProxy(t, Binary(), command, flags)
}

// StartOwnProxy starts a gRPC proxy in front of this server, with the server's own program.
func (s *Server) StartOwnProxy(t testing.TB) *Server {
	t.Helper()
	return startServerProxy(t, s.binary, "grpc-proxy", []string{"--endpoints=" + s.Addr})
}

// StartProxyOf starts a gRPC proxy with this program in front of the members.
func StartProxyOf(t testing.TB, path string, members ...*Server) *Server {
	t.Helper()
	return startServerProxy(t, path, "grpc-proxy", ProxyFlags(members...))
}

// ProxyFlags are those of a gRPC proxy in front of the members, with the TLS settings of the test run.
func ProxyFlags(members ...*Server) []string {
	return append([]string{"--endpoints=" + URLs(members...)}, security().proxyFlags...)
}

// StartProxyWith is like StartServerProxy, for a gRPC proxy with this program.
func StartProxyWith(t testing.TB, path string, flags ...string) *Server {
	t.Helper()
	return startServerProxy(t, path, "grpc-proxy", flags)
}

func startServerProxy(t testing.TB, path, command string, flags []string) *Server {
	t.Helper()
	s, err := prepare(path, command, flags)
	Fatal(t, err)
	s.removeOnCleanup(t)
	s.launchAsProxy(t, flags...)
	return s
}

// launchAsProxy runs the command that the server is named after, and waits until a read passes through it.
func (s *Server) launchAsProxy(t testing.TB, flags ...string) {
	t.Helper()
	Fatal(t, s.spawnWith(append([]string{s.Name, "start", "--listen-addr=$ADDR"}, flags...)))
	Fatal(t, s.waitReady())
}

// RestartProxy starts a stopped proxy again at its address. Without flags, it has those of its first start.
func (s *Server) RestartProxy(t testing.TB, flags ...string) {
	t.Helper()
	if len(flags) == 0 {
		flags = s.extraFlags
	}
	s.launchAsProxy(t, flags...)
}
