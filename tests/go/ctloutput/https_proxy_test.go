package ctloutput

import (
	"bufio"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// tunnels is an HTTP proxy that leads each CONNECT to one server.
type tunnels struct {
	addr string
	mu   sync.Mutex
	// last has the target and the login of the last request.
	last string
}

// startTunnels starts the proxy. With `waitsForServer`, its answer shares a segment with the server's first bytes.
func startTunnels(t *testing.T, server string, waitsForServer bool) *tunnels {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	p := &tunnels{addr: listener.Addr().String()}
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go p.serve(client, server, waitsForServer)
		}
	}()
	return p
}

func (p *tunnels) serve(client net.Conn, server string, waitsForServer bool) {
	defer client.Close()
	reader := bufio.NewReader(client)
	request, err := http.ReadRequest(reader)
	if err != nil {
		return
	}
	p.mu.Lock()
	p.last = fmt.Sprint(request.Method, " ", request.Host, " ", request.Header.Get("Proxy-Authorization"))
	p.mu.Unlock()
	upstream, err := net.Dial("tcp", server)
	if err != nil {
		_, _ = io.WriteString(client, "HTTP/1.1 502 Bad Gateway\r\n\r\n")
		return
	}
	defer upstream.Close()
	answer := []byte("HTTP/1.1 200 OK\r\n\r\n")
	if waitsForServer {
		first := make([]byte, 1024)
		size, _ := upstream.Read(first)
		answer = append(answer, first[:size]...)
	}
	_, _ = client.Write(answer)
	go func() {
		_, _ = io.Copy(upstream, reader)
		_ = upstream.Close()
	}()
	_, _ = io.Copy(client, upstream)
}

// take returns the last request, or "direct" if there was none since the last call.
func (p *tunnels) take() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := p.last
	p.last = ""
	if last == "" {
		return "direct"
	}
	return last
}

// Each of these hosts leads to loopback.
var proxiedHosts = []string{"db.test", "a.db.test", "A.DB.test", "adb.test", "0.0.0.0", "[::ffff:0.0.0.0]", "localhost", "127.0.0.1"}

func generateProxyVariables(random *rand.Rand, proxy, port string) []string {
	var entries []string
	for range random.Intn(3) {
		entry := harness.Pick(random, "db.test", ".db.test", "*.db.test", "DB.Test", "*db.test", "b.test", "test", "a.db.test", "db.test.", "*", "",
			"0.0.0.0", "0.0.0.1", "[::ffff:0.0.0.0]", "::ffff:0.0.0.0", "0.0.0.0/8", "0.0.0.1/31", "0.0.0.2/31", "0.0.0.0/33", "::/0", "0.0", "http://db.test")
		entries = append(entries, harness.Pick(random, "", "", " ")+entry+harness.Pick(random, "", "", "", ":"+port, ":1", ":"))
	}
	url := harness.Pick(random, "http://", "http://", "https://", "") + harness.Pick(random, "", "", "ann@", "ann:p%40ss:word@", "ann:p@ss@") + proxy + harness.Pick(random, "", "/")
	list := strings.Join(entries, ",")
	return append(
		harness.Pick(random, []string{"HTTPS_PROXY=" + url}, []string{"HTTPS_PROXY=" + url, "https_proxy=127.0.0.1:1"},
			[]string{"HTTPS_PROXY=", "https_proxy=" + url}, []string{"HTTPS_PROXY=" + url}, []string{"HTTP_PROXY=" + url, "ALL_PROXY=" + url}),
		harness.Pick(random, []string{"NO_PROXY=" + list}, []string{"NO_PROXY=", "no_proxy=" + list}, []string{"NO_PROXY=" + list, "no_proxy=test"})...)
}

func TestCastctlChoosesTheProxyAsEtcdctlDoes(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	_, port, _ := net.SplitHostPort(s.Addr)
	names := harness.StartNameServer(t)
	names.AddHost(proxiedHosts[:4]...)
	harness.EachSeed(t, harness.ShortOrFull(1, 10), func(t *testing.T, random *rand.Rand) {
		proxy := startTunnels(t, s.Addr, false)
		tunnelled := 0
		const cases = 150
		for range cases {
			variables := generateProxyVariables(random, proxy.addr, port)
			endpoint := harness.Pick(random, "", "http://") + harness.Pick(random, proxiedHosts...) + ":" + port
			route := func(program string) string {
				command := names.Command(program, "--endpoints", endpoint, "--command-timeout=1m", "--dial-timeout=1m", "get", "k")
				command.Env = append(variables, "PATH="+os.Getenv("PATH"))
				if output, err := command.CombinedOutput(); err != nil {
					t.Fatalf("%s %s %q: %v\n%s", program, endpoint, variables, err, output)
				}
				return proxy.take()
			}
			want := route(harness.Reference(t, "etcdctl-3.7"))
			harness.Equal(t, fmt.Sprintf("route to %s with %q", endpoint, variables), route(harness.ToolPath("castctl")), want)
			if want != "direct" {
				tunnelled++
			}
		}
		if tunnelled < cases/5 || tunnelled > 4*cases/5 {
			t.Fatalf("%d of %d cases used the proxy", tunnelled, cases)
		}
	})
}

func TestCastctlNeverGoesPastItsProxy(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+strings.Replace(s.Addr, "127.0.0.1", "0.0.0.0", 1), "ETCDCTL_COMMAND_TIMEOUT=1s")
	for url, reason := range map[string]string{
		"http://ann:secret@" + harness.FreeAddr():                              "through 127.0.0.1:.*refused",
		"http://ann:secret@" + startTunnels(t, harness.FreeAddr(), false).addr: "through 127.0.0.1:.*unsuccessful",
		"http://ann:secret@no proxy":                                           "HTTPS_PROXY is not a URL",
	} {
		result := shell.Try(t, fmt.Sprintf("HTTPS_PROXY=%q castctl --debug put k v", url))
		harness.Matches(t, result.Stderr, reason)
		harness.Equal(t, "the password is in "+result.Stderr, strings.Contains(result.Stderr, "secret"), false)
	}
	harness.Equal(t, "keys", shell.Run(t, "castctl get k --command-timeout 1m").Stdout, "")

	// The archiver's variable is meant for its bucket.
	shell.Start(t, "HTTPS_PROXY="+harness.FreeAddr()+" exec castctl archive run file://$PWD/archive --command-timeout 1m")
	shell.WaitFor(t, "castctl archive status file://$PWD/archive")
}

func TestTunnelKeepsTheBytesThatFollowTheAnswerOfTheProxy(t *testing.T) {
	t.Parallel()
	// With a port for gRPC alone, etcd speaks first.
	s := harness.StartBinary(t, harness.Etcd(t, "3.7"), "--listen-client-http-urls="+harness.FreeURL())
	proxy := startTunnels(t, s.Addr, true)
	shell := harness.NewShell(t, "HTTPS_PROXY="+proxy.addr, "ETCDCTL_ENDPOINTS=db.test:2379")
	shell.Limit = time.Minute
	harness.Equal(t, "output", shell.Run(t, "castctl put k v --dial-timeout 20s --command-timeout 20s").Stdout, "OK\n")
}
