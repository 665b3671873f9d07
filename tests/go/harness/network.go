package harness

import (
	"crypto/x509"
	"fmt"
	"math/rand"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

const (
	ownNetworkEnv = "CASTD_OWN_NETWORK"
	// testHost is the last byte of the tests' address in a Network. That of a member is its index plus one.
	testHost = 254
	// queueMax is the longest time that a packet waits for a narrow link. Further packets are lost.
	queueMax = 100 * time.Millisecond
	// PeerTLS is the flag for TLS between the members of a Network.
	PeerTLS = "--peer-auto-tls"
)

// MainInOwnNetwork is like Main, for packages that create a Network. It needs root, and `ip`.
func MainInOwnNetwork(m *testing.M) {
	if os.Getenv(ownNetworkEnv) == "" {
		command := append([]string{"unshare", "--net", "sh", "-c", `ip link set lo up && exec "$@"`, "sh"}, os.Args...)
		panic(syscall.Exec("/usr/bin/env", append([]string{"env", ownNetworkEnv + "=1"}, command...), os.Environ()))
	}
	Main(m)
}

// Path describes the way of packets from one member to another.
type Path struct {
	Delay time.Duration
	// BitsPerSecond is zero for no limit.
	BitsPerSecond int
	// Loss is the share of lost packets.
	Loss float64
	// DropsNewConnections drops the packets that open a connection.
	DropsNewConnections bool
	// Rejects answers each packet with a reset, as a firewall may.
	Rejects bool
	// PacketBytesMax drops larger packets without notice, as a wrong MTU does. It is zero for no limit.
	PacketBytesMax int
}

type packet struct {
	due  time.Time
	data []byte
}

type route struct {
	Path
	// freeAt is when the link has sent the packets that wait for it.
	freeAt  time.Time
	packets chan packet
}

// Network connects members in network namespaces through TUN devices. It needs no queueing discipline
// or packet filter. Each member has a host name, and the tests reach all members without faults.
type Network struct {
	*Cluster
	Names *NameServer

	subnet byte

	mu        sync.Mutex
	devices   map[byte]*os.File
	random    *rand.Rand
	routes    map[[2]byte]*route
	peerBytes int
}

var subnets atomic.Uint32

// StartNetwork starts a cluster of a binary on a network without faults. With the flag PeerTLS, the peer URLs
// have https.
func StartNetwork(t testing.TB, path string, size int, seed int64, flags ...string) *Network {
	t.Helper()
	n := PrepareNetwork(t, path, size, seed, flags...)
	n.StartAll(t)
	return n
}

// PrepareNetwork is like StartNetwork, but does not start the members.
func PrepareNetwork(t testing.TB, path string, size int, seed int64, flags ...string) *Network {
	t.Helper()
	c, err := prepareCluster(path, size, flags)
	Fatal(t, err)
	n := &Network{Cluster: c, subnet: byte(subnets.Add(1)), devices: map[byte]*os.File{}, routes: map[[2]byte]*route{}}
	n.random = rand.New(rand.NewSource(seed))
	n.attach(t, testHost)
	names, err := net.ListenPacket("udp4", netip.AddrPortFrom(n.address(testHost), nameServerPort).String())
	Fatal(t, err)
	n.Names = serveNames(t, names, nil)
	scheme := security().Scheme
	if slices.Contains(flags, PeerTLS) {
		scheme = "https"
	}
	for i, s := range c.Members {
		n.Place(t, s, i)
		s.removeOnCleanup(t)
		s.frontURL, s.listenPeerURL = scheme+"://"+s.PeerAddr, scheme+"://0.0.0.0:2380"
	}
	for _, s := range c.Members {
		s.setInitialCluster("new", c.Members...)
	}
	return n
}

// Place gives a stopped member a new machine at n.Address(host), and points its name there.
func (n *Network) Place(t testing.TB, s *Server, host int) {
	t.Helper()
	s.namespace, s.nameServer = n.attach(t, byte(host+1)), n.Names
	address := n.Address(host)
	n.Names.SetAddresses(s.Name+".test", address)
	Fatal(t, s.takeAddresses(address.String()+":2379", address.String()+":2381", s.Name+".test:2380"))
}

// Vanish ends the first machine of a member. No packet tells the others.
func (n *Network) Vanish(t testing.TB, member int) {
	t.Helper()
	Fatal(t, n.device(byte(member+1)).Close())
	n.Members[member].Kill(t)
}

// UnacknowledgedBytes returns the data in the server's open sockets that an address has not acknowledged.
func (s *Server) UnacknowledgedBytes(t testing.TB, to string) (sum int) {
	t.Helper()
	out, err := exec.Command("nsenter", "--net", "--target", fmt.Sprint(s.Pid()), "ss", "-Htnp", "dst", to).Output()
	Fatal(t, err)
	for line := range strings.Lines(string(out)) {
		if strings.Contains(line, fmt.Sprintf("pid=%d,", s.Pid())) && !strings.HasPrefix(line, "SYN-SENT") {
			bytes, err := strconv.Atoi(strings.Fields(line)[2])
			Fatal(t, err)
			sum += bytes
		}
	}
	return sum
}

// StartGRPCProxy starts a gRPC proxy of the cluster's binary in front of a member. The proxy has its own
// host, whose packets take the given path to and from that member. A network has room for one proxy.
func (n *Network) StartGRPCProxy(t testing.TB, member int, path Path) *Server {
	t.Helper()
	host := len(n.Members)
	s, err := prepare(n.binary, "grpc-proxy", nil)
	Fatal(t, err)
	s.namespace = n.attach(t, byte(host+1))
	s.removeOnCleanup(t)
	Fatal(t, s.takeAddresses(n.Address(host).String()+":2379", "", ""))
	n.SetPath(t, host, member, path)
	n.SetPath(t, member, host, path)
	s.launchAsProxy(t, "--endpoints="+n.Members[member].Addr)
	return s
}

func (n *Network) address(host byte) netip.Addr {
	return netip.AddrFrom4([4]byte{10, 77, n.subnet, host})
}

// Address returns the address of a member. Nothing answers at those beyond the last member.
func (n *Network) Address(member int) netip.Addr { return n.address(byte(member + 1)) }

// RefusingAddress returns an address that refuses connections.
func (n *Network) RefusingAddress() netip.Addr { return n.address(testHost) }

// attach gives a host its device, and a member also its namespace. It returns the path of that namespace.
func (n *Network) attach(t testing.TB, host byte) (namespace string) {
	t.Helper()
	create := func() error {
		if host != testHost {
			if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
				return err
			}
			handle, err := os.Open("/proc/thread-self/ns/net")
			if err != nil {
				return err
			}
			t.Cleanup(func() { handle.Close() })
			namespace = fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), handle.Fd())
		}
		device, err := openTun(fmt.Sprint("tun", n.subnet), n.address(host))
		if err == nil {
			n.mu.Lock()
			n.devices[host] = device
			n.mu.Unlock()
			t.Cleanup(func() { device.Close() })
			go n.forward(t, host, device)
		}
		return err
	}
	created := make(chan error)
	go func() {
		// The thread ends with the goroutine, so no other goroutine gets into the namespace.
		runtime.LockOSThread()
		created <- create()
	}()
	Fatal(t, <-created)
	return namespace
}

func openTun(name string, address netip.Addr) (*os.File, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		return nil, err
	}
	const script = `ip link set lo up && ip address add "$1/24" dev "$0" && ip link set "$0" txqueuelen 10000 up`
	if out, err := exec.Command("sh", "-c", script, name, address.String()).CombinedOutput(); err != nil {
		return nil, fmt.Errorf("%w: %s", err, out)
	}
	return os.NewFile(uintptr(fd), name), nil
}

// SetPath changes the way of packets from one member to another.
func (n *Network) SetPath(t testing.TB, from, to int, path Path) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.route(t, byte(from+1), byte(to+1)).Path = path
}

// Isolate gives all packets between a member and the other members this path.
func (n *Network) Isolate(t testing.TB, member int, path Path) {
	for other := range n.Members {
		if other != member {
			n.SetPath(t, member, other, path)
			n.SetPath(t, other, member, path)
		}
	}
}

// addNetworkHosts makes a certificate valid for three members in each Network, if this package has Networks.
func addNetworkHosts(certificate *x509.Certificate) {
	if os.Getenv(ownNetworkEnv) == "" {
		return
	}
	for host := byte(1); host <= 3; host++ {
		certificate.DNSNames = append(certificate.DNSNames, fmt.Sprintf("m%d.test", host))
		for subnet := range 256 {
			certificate.IPAddresses = append(certificate.IPAddresses, (&Network{subnet: byte(subnet)}).address(host).AsSlice())
		}
	}
}

// PeerBytes returns the size of the packets between members so far, without those that were lost.
func (n *Network) PeerBytes() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.peerBytes
}

func (n *Network) device(host byte) *os.File {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.devices[host]
}

func (n *Network) route(t testing.TB, from, to byte) *route {
	r := n.routes[[2]byte{from, to}]
	if r == nil {
		r = &route{packets: make(chan packet, 1<<14)}
		n.routes[[2]byte{from, to}] = r
		go func() {
			for {
				select {
				case p := <-r.packets:
					time.Sleep(time.Until(p.due))
					_, _ = n.device(to).Write(p.data) // a packet may be lost
				case <-t.Context().Done():
					return
				}
			}
		}()
	}
	return r
}

// forward passes on the IPv4 packets of one host until its device is closed.
func (n *Network) forward(t testing.TB, from byte, device *os.File) {
	for {
		data := make([]byte, 1500)
		size, err := device.Read(data)
		if err != nil {
			return
		}
		if to := data[19]; data[0]>>4 == 4 && n.device(to) != nil {
			n.send(t, from, to, data[:size])
		}
	}
}

func (n *Network) send(t testing.TB, from, to byte, data []byte) {
	n.mu.Lock()
	defer n.mu.Unlock()
	r, now := n.route(t, from, to), time.Now()
	if r.DropsNewConnections && opensConnection(data) || n.random.Float64() < r.Loss || r.freeAt.Sub(now) > queueMax {
		return
	}
	if r.Rejects {
		_, _ = n.devices[from].Write(resetFor(data)) // a packet may be lost
		return
	}
	if r.PacketBytesMax > 0 && len(data) > r.PacketBytesMax {
		return
	}
	if r.freeAt.Before(now) {
		r.freeAt = now
	}
	if r.BitsPerSecond > 0 {
		r.freeAt = r.freeAt.Add(time.Duration(8*len(data)) * time.Second / time.Duration(r.BitsPerSecond))
	}
	select {
	case r.packets <- packet{r.freeAt.Add(r.Delay), data}:
		if from != testHost && to != testHost {
			n.peerBytes += len(data)
		}
	default:
	}
}
