package connections

import (
	"crypto/tls"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
)

// inOwnNetwork runs the test in a process with only a loopback interface, so that no other host can
// reach its servers.
func inOwnNetwork(t *testing.T, test func()) {
	if os.Getenv("CASTD_OWN_NETWORK") == "" {
		cmd := exec.Command("unshare", "--map-root-user", "--net", os.Args[0], "-test.run=^"+t.Name()+"$")
		cmd.Env = append(os.Environ(), "CASTD_OWN_NETWORK=1")
		if output, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v\n%s", err, output)
		}
		return
	}
	socket, loopback := must(unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)), must(unix.NewIfreq("lo"))
	defer unix.Close(socket)
	loopback.SetUint16(unix.IFF_UP)
	harness.Fatal(t, unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, loopback))
	test()
}

func TestAnyAddressServesBothFamilies(t *testing.T) {
	t.Parallel()
	inOwnNetwork(t, func() {
		for _, all := range []string{"0.0.0.0", "[::]"} {
			s := start(t, "--listen-client-urls=http://$ADDR,http://"+all+":2001",
				"--listen-peer-urls=http://"+all+":2002", "--listen-metrics-urls=http://"+all+":2003")
			proxy := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+s.Addr, "--metrics-addr=http://"+all+":2004")
			for _, host := range []string{"127.0.0.1", "[::1]"} {
				for _, page := range []string{"2001/version", "2002/version", "2003/metrics", "2004/metrics"} {
					reply, err := http.Get("http://" + host + ":" + page)
					harness.Fatal(t, err)
					reply.Body.Close()
					harness.Equal(t, page, reply.StatusCode, http.StatusOK)
				}
			}
			proxy.Kill(t)
			s.Kill(t)
		}
	})
}

// tlsFlags require client certificates. The first configuration has root's, the second has none.
func tlsFlags(t *testing.T) (flags []string, root, anonymous *tls.Config) {
	ca := must(harness.NewAuthority(t.TempDir()))
	pair := must(ca.Issue("root", nil))
	flags = []string{"--cert-file=" + pair.CertFile, "--key-file=" + pair.KeyFile, "--trusted-ca-file=" + ca.CAFile, "--client-cert-auth"}
	return flags, must(ca.ClientConfig(pair)), must(ca.ClientConfig())
}

// read returns the code of a read over a new connection, which is plain without a configuration.
func read(t *testing.T, addr string, config *tls.Config) codes.Code {
	conn := harness.Dial(t, addr)
	if config != nil {
		conn = must(grpc.NewClient(addr, grpc.WithTransportCredentials(credentials.NewTLS(config))))
		defer conn.Close()
	}
	_, err := pb.NewKVClient(conn).Range(harness.Context(t, testTimeout), rangeRequest)
	return status.Code(err)
}

func TestSharedAddressKeepsTheRulesOfEachScheme(t *testing.T) {
	t.Parallel()
	flags, root, anonymous := tlsFlags(t)
	socket := filepath.Join(t.TempDir(), "s")
	s := start(t, append(flags, "--host-whitelist=localhost", "--grpc-keepalive-min-time=1h",
		"--listen-client-urls=https://$ADDR,http://$ADDR,unix://"+socket+",unixs://"+socket)...)
	silent := must(net.Dial("tcp", s.Addr))
	defer silent.Close()
	s.EnableAuth(t)
	for _, addr := range []string{s.Addr, "unix://" + socket} {
		harness.Equal(t, "with a certificate", read(t, addr, root), codes.OK)
		harness.Equal(t, "TLS without a certificate", read(t, addr, anonymous), codes.Unavailable)
		harness.Equal(t, "plain, without a user", read(t, addr, nil), codes.InvalidArgument)
	}
	web := http.Client{Transport: &http.Transport{TLSClientConfig: root.Clone()}}
	for scheme, want := range map[string]int{"http": http.StatusMisdirectedRequest, "https": http.StatusOK} {
		reply := must(web.Get(scheme + "://" + s.Addr + "/version"))
		reply.Body.Close()
		harness.Equal(t, "unlisted host with "+scheme, reply.StatusCode, want)
	}
	root.NextProtos = []string{"h2"}
	harness.Equal(t, "pings with TLS", pingOften(newClient(t, must(tls.Dial("tcp", s.Addr, root)))), "")
	harness.Equal(t, "plain pings", pingOften(connect(t, s)), tooManyPings)
}

func TestSharedAddressForGRPCAloneServesOnlyTLS(t *testing.T) {
	t.Parallel()
	flags, root, _ := tlsFlags(t)
	shared := harness.FreeAddr()
	start(t, append(flags, "--listen-client-http-urls="+harness.FreeURL(),
		"--listen-client-urls=http://$ADDR,http://"+shared+",https://"+shared)...)
	harness.Equal(t, "with a certificate", read(t, shared, root), codes.OK)
	harness.Equal(t, "plain", read(t, shared, nil), codes.Unavailable)
}

func TestSetMemberLocalAddrChoosesTheSourceOfPeerConnections(t *testing.T) {
	t.Parallel()
	inOwnNetwork(t, func() {
		socket, alias := must(unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)), must(unix.NewIfreq("lo:1"))
		defer unix.Close(socket)
		harness.Fatal(t, alias.SetInet4Addr([]byte{192, 0, 2, 1}))
		harness.Fatal(t, unix.IoctlIfreq(socket, unix.SIOCSIFADDR, alias))
		for gate, source := range map[string]string{"true": "192.0.2.1", "false": "127.0.0.1"} {
			peer := must(net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)}))
			defer peer.Close()
			const url = "http://192.0.2.1:2380"
			member := exec.Command(harness.Binary(), "--name=a", "--data-dir="+t.TempDir(),
				"--listen-peer-urls="+url, "--initial-advertise-peer-urls="+url,
				"--initial-cluster=a="+url+",b=http://"+peer.Addr().String(), "--feature-gates=SetMemberLocalAddr="+gate)
			harness.Fatal(t, member.Start())
			_ = peer.SetDeadline(time.Now().Add(time.Minute))
			conn, err := peer.Accept()
			_ = member.Process.Kill()
			_ = member.Wait()
			harness.Fatal(t, err)
			defer conn.Close()
			harness.Equal(t, "source", conn.RemoteAddr().(*net.TCPAddr).IP.String(), source)
		}
	})
}
