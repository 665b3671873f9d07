package harness

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"
)

// A Front stands at a member's peer URL, and passes connections on to the member, or does not.
type Front string

const (
	Relay Front = "relay"
	// SlowTunnel needs three seconds to set up each connection.
	SlowTunnel Front = "slow tunnel"
	// Closing accepts connections and closes them, as a sidecar that is not ready.
	Closing Front = "closing"
	// Nginx is a reverse proxy for HTTP/1.1.
	Nginx Front = "nginx"
)

// Fronts describes the peer URLs of a cluster.
type Fronts struct {
	// Host is a local address, as a URL has it.
	Host  string
	IsTLS bool
	// AcceptsLargeBodies lifts nginx's limit of 1 MB.
	AcceptsLargeBodies bool
	// LastStartsLate keeps the last member out of the first election, and makes the first member the leader.
	LastStartsLate bool
	// Each has a front for each member, in the order in which the members are prepared.
	Each []Front
	// Relays gets the proxies of the fronts other than Nginx.
	Relays []*Proxy
}

// StartBehind starts a cluster of a binary whose members, also those that join, stand behind fronts.
func StartBehind(t testing.TB, path string, size int, fronts *Fronts, flags ...string) *Cluster {
	t.Helper()
	if fronts.IsTLS {
		flags = append(flags, "--peer-auto-tls")
	}
	c, err := prepareCluster(path, size, flags)
	Fatal(t, err)
	c.fronts = fronts
	for _, s := range c.Members {
		s.removeOnCleanup(t)
		fronts.start(t, s)
	}
	for _, s := range c.Members {
		s.setInitialCluster("new", c.Members...)
	}
	if fronts.LastStartsLate {
		early := &Cluster{Members: c.Members[:size-1]}
		early.StartAll(t)
		early.MakeLeader(t, c.Members[0])
		c.Members[size-1].Restart(t)
	} else {
		c.StartAll(t)
	}
	return c
}

// start puts the next front before a member that has not started.
func (f *Fronts) start(t testing.TB, s *Server) {
	t.Helper()
	front, scheme := f.Each[0], "http"
	f.Each = f.Each[1:]
	if f.IsTLS {
		scheme = "https"
	}
	_, port, err := net.SplitHostPort(FreeAddr())
	Fatal(t, err)
	s.listenPeerURL, s.frontURL = scheme+"://"+s.PeerAddr, scheme+"://"+f.Host+":"+port
	if front == Nginx {
		f.startNginx(t, port, s.listenPeerURL)
		return
	}
	relay := StartProxyAt(t, ":"+port, s.PeerAddr)
	f.Relays = append(f.Relays, relay)
	switch front {
	case SlowTunnel:
		relay.SetSetupTime(3 * time.Second)
	case Closing:
		relay.Block()
	}
}

const nginxConfig = `daemon off; master_process off; pid nginx.pid;
events { worker_connections 4096; }
http {
  access_log off;
  client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
  server { listen [::]:%s ipv6only=off %s; %s }
}`

// StartGRPCNginx starts nginx in front of a server without TLS, and returns its address. It closes each connection
// after 100 requests.
func StartGRPCNginx(t testing.TB, s *Server) string {
	t.Helper()
	_, port, err := net.SplitHostPort(FreeAddr())
	Fatal(t, err)
	runNginx(t, t.TempDir(), port, "http2", fmt.Sprintf("keepalive_requests 100; location / { grpc_pass %s; }", s.Addr))
	return "127.0.0.1:" + port
}

func (f *Fronts) startNginx(t testing.TB, port, upstream string) {
	t.Helper()
	dir, tls, bodyLimit := t.TempDir(), "", "1m"
	if f.AcceptsLargeBodies {
		bodyLimit = "0"
	}
	if f.IsTLS {
		authority, err := NewAuthority(dir)
		Fatal(t, err)
		issued, err := authority.Issue("nginx", nil)
		Fatal(t, err)
		tls = fmt.Sprintf("ssl; ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate %q; ssl_certificate_key %q", issued.CertFile, issued.KeyFile)
	}
	const location = "location / { proxy_pass %s; proxy_http_version 1.1; proxy_buffering off; client_max_body_size %s; }"
	runNginx(t, dir, port, tls, fmt.Sprintf(location, upstream, bodyLimit))
}

// runNginx takes the rest of the directive listen, and the further directives of the server.
func runNginx(t testing.TB, dir, port, listen, directives string) {
	t.Helper()
	config := filepath.Join(dir, "nginx.conf")
	Fatal(t, os.WriteFile(config, fmt.Appendf(nil, nginxConfig, port, listen, directives), 0o600))
	nginx := exec.Command(Reference(t, "nginx/usr/sbin/nginx"), "-p", dir, "-e", "error.log", "-c", config)
	nginx.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	Fatal(t, startOnLockedThread(nginx))
	t.Cleanup(func() { _, _ = nginx.Process.Kill(), nginx.Wait() })
	Eventually(t, time.Minute, "nginx listens", func() error {
		conn, err := net.Dial("tcp", "127.0.0.1:"+port)
		if err != nil {
			log, _ := os.ReadFile(filepath.Join(dir, "error.log"))
			return fmt.Errorf("%w: %s", err, log)
		}
		return conn.Close()
	})
}
