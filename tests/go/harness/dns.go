package harness

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"
)

const nameServerPort = 53

// NameServer is a DNS server on loopback for servers with UseNameServer. A host has the
// address 127.0.0.1, unless SetAddresses gives it others.
type NameServer struct {
	// Addr is the server's host:port.
	Addr string
	// DualStack adds the address ::1 to every host. Must be set before the first query.
	DualStack bool

	conn    net.PacketConn
	dir     string
	mu      sync.Mutex
	hosts   map[string][]netip.Addr
	records map[string][]dnsmessage.SRVResource
}

// StartNameServer runs a name server until the test ends. The privileged port and
// the replaced resolv.conf need root; otherwise the test is skipped.
// search are the search domains.
func StartNameServer(t testing.TB, search ...string) *NameServer {
	t.Helper()
	conn, err := listenForNames()
	if err != nil {
		t.Skipf("a name server cannot be started: %v", err)
	}
	return serveNames(t, conn, search)
}

func serveNames(t testing.TB, conn net.PacketConn, search []string) *NameServer {
	t.Helper()
	n := &NameServer{
		Addr:    conn.LocalAddr().String(),
		conn:    conn,
		dir:     t.TempDir(),
		hosts:   map[string][]netip.Addr{},
		records: map[string][]dnsmessage.SRVResource{},
	}
	t.Cleanup(func() { _ = conn.Close() })
	host, _, _ := net.SplitHostPort(n.Addr)
	text := fmt.Sprintf("nameserver %s\noptions timeout:2 attempts:3\n", host)
	if len(search) > 0 {
		text += "search " + strings.Join(search, " ") + "\n"
	}
	Fatal(t, os.WriteFile(filepath.Join(n.dir, "resolv.conf"), []byte(text), 0o644))
	Fatal(t, os.WriteFile(filepath.Join(n.dir, "nsswitch.conf"), []byte("hosts: files dns\n"), 0o644))
	go n.serve()
	return n
}

func listenForNames() (net.PacketConn, error) {
	if os.Geteuid() != 0 {
		return nil, errors.New("it needs root")
	}
	if out, err := exec.Command("unshare", "--mount", "true").CombinedOutput(); err != nil {
		return nil, fmt.Errorf("no mount namespace: %w: %s", err, out)
	}
	// A random address of 127.0.0.0/8, so that tests do not conflict.
	at := fmt.Sprintf("127.%d.%d.%d:%d", 1+rand.IntN(254), rand.IntN(256), 1+rand.IntN(254), nameServerPort)
	return net.ListenPacket("udp4", at)
}

// AddHost adds host names.
func (n *NameServer) AddHost(names ...string) {
	for _, name := range names {
		n.SetAddresses(name, netip.MustParseAddr("127.0.0.1"))
	}
}

// SetAddresses sets the IPv4 addresses of a host.
func (n *NameServer) SetAddresses(name string, addresses ...netip.Addr) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.hosts[absolute(name)] = addresses
}

// PutBehind makes servers ask another name server first, and wait 3 seconds for its answer.
func (n *NameServer) PutBehind(t testing.TB, first netip.Addr) {
	t.Helper()
	host, _, _ := net.SplitHostPort(n.Addr)
	text := fmt.Sprintf("nameserver %s\nnameserver %s\noptions timeout:3\n", first, host)
	Fatal(t, os.WriteFile(filepath.Join(n.dir, "resolv.conf"), []byte(text), 0o644))
}

// AddService adds an SRV record for a service such as _etcd-server._tcp.example.
// The target must be added with AddHost.
func (n *NameServer) AddService(service, target string, port uint16) {
	n.mu.Lock()
	defer n.mu.Unlock()
	record := dnsmessage.SRVResource{Weight: 10, Port: port, Target: dnsmessage.MustNewName(absolute(target))}
	n.records[absolute(service)] = append(n.records[absolute(service)], record)
}

// Forget removes the records of a service.
func (n *NameServer) Forget(service string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	delete(n.records, absolute(service))
}

func absolute(name string) string {
	return strings.ToLower(strings.TrimSuffix(name, ".")) + "."
}

func (n *NameServer) serve() {
	question := make([]byte, 1500)
	for {
		size, from, err := n.conn.ReadFrom(question)
		if err != nil {
			return // closed
		}
		if answer, err := n.answer(question[:size]); err == nil {
			_, _ = n.conn.WriteTo(answer, from)
		}
	}
}

func (n *NameServer) answer(question []byte) ([]byte, error) {
	var parser dnsmessage.Parser
	header, err := parser.Start(question)
	if err != nil {
		return nil, err
	}
	asked, err := parser.Question()
	if err != nil {
		return nil, err
	}
	name := absolute(asked.Name.String())
	n.mu.Lock()
	addresses, records := n.hosts[name], n.records[name]
	n.mu.Unlock()
	known := len(addresses) > 0

	reply := dnsmessage.Message{
		ID: header.ID, Response: true, Authoritative: true,
		RecursionDesired: header.RecursionDesired, RecursionAvailable: true,
		Questions: []dnsmessage.Question{asked},
	}
	if !known && len(records) == 0 {
		reply.RCode = dnsmessage.RCodeNameError
	}
	add := func(body dnsmessage.ResourceBody) {
		about := dnsmessage.ResourceHeader{Name: asked.Name, Class: dnsmessage.ClassINET, TTL: 1}
		reply.Answers = append(reply.Answers, dnsmessage.Resource{Header: about, Body: body})
	}
	if asked.Type == dnsmessage.TypeA {
		for _, address := range addresses {
			add(&dnsmessage.AResource{A: address.As4()})
		}
	}
	if known && n.DualStack && asked.Type == dnsmessage.TypeAAAA {
		add(&dnsmessage.AAAAResource{AAAA: [16]byte(net.IPv6loopback)})
	}
	if asked.Type == dnsmessage.TypeSRV {
		for i := range records {
			add(&records[i])
		}
	}
	return reply.Pack()
}

// UseNameServer makes the server use this name server from its next start, by a
// mount namespace with another resolv.conf.
func (s *Server) UseNameServer(n *NameServer) { s.nameServer = n }

// command returns the command that starts the server.
func (s *Server) command(args []string) *exec.Cmd {
	if s.memoryGroup != "" {
		const script = `echo $$ > "$0/cgroup.procs" || exit 125
exec "$@"`
		return exec.Command("sh", slices.Concat([]string{"-c", script, s.memoryGroup, s.binary}, args)...)
	}
	if s.nameServer == nil {
		return exec.Command(s.binary, args...)
	}
	return s.nameServer.Command(s.binary, args...)
}

// Command returns a command whose program uses this name server.
func (n *NameServer) Command(program string, args ...string) *exec.Cmd {
	// Each step replaces the process, so that signals reach the server itself. Without
	// an nsswitch.conf, the system's default equals ours.
	const script = `mount --bind "$0/resolv.conf" /etc/resolv.conf || exit 125
[ ! -e /etc/nsswitch.conf ] || mount --bind "$0/nsswitch.conf" /etc/nsswitch.conf || exit 125
exec "$@"`
	wrapped := []string{"--mount", "sh", "-c", script, n.dir, program}
	return exec.Command("unshare", append(wrapped, args...)...)
}
