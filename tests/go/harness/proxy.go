package harness

import (
	"net"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Proxy forwards TCP connections to a server, and can delay, stall and close them.
type Proxy struct {
	// Addr is the address of the proxy.
	Addr     string
	targets  []string
	listener net.Listener

	mu    sync.Mutex
	conns map[net.Conn]struct{}
	// resumed is open while the proxy is stalled, and closed otherwise.
	resumed       chan struct{}
	isBlocked     bool
	delay         time.Duration
	setupTime     time.Duration
	accepted      int
	bytesSent     int64
	bytesReceived int64
}

// StartProxy starts a proxy for the client listener of a server.
func StartProxy(t testing.TB, s *Server) *Proxy { return startProxy(t, s.Addr) }

// StartPeerProxy starts a proxy for the peer listener of a server.
func StartPeerProxy(t testing.TB, s *Server) *Proxy { return startProxy(t, s.PeerAddr) }

// StartProxyTo starts a proxy for another server of the test.
func StartProxyTo(t testing.TB, address string) *Proxy { return startProxy(t, address) }

func startProxy(t testing.TB, target string) *Proxy { return StartProxyAt(t, "127.0.0.1:0", target) }

// StartBalancer starts a proxy that leads each connection to the next member.
func StartBalancer(t testing.TB, c *Cluster) *Proxy {
	var targets []string
	for _, s := range c.Members {
		targets = append(targets, s.Addr)
	}
	return StartProxyAt(t, "127.0.0.1:0", targets...)
}

// StartProxyAt starts a proxy that listens at address, and uses the targets in turn.
func StartProxyAt(t testing.TB, address string, targets ...string) *Proxy {
	t.Helper()
	listener, err := net.Listen("tcp", address)
	Fatal(t, err)
	p := &Proxy{Addr: listener.Addr().String(), targets: targets, listener: listener, conns: map[net.Conn]struct{}{}, resumed: make(chan struct{})}
	close(p.resumed)
	t.Cleanup(func() {
		_ = listener.Close()
		p.Resume()
		p.CloseConnections()
	})
	go p.accept()
	return p
}

// ClientThrough opens an official client with the addresses of proxies as endpoints.
func ClientThrough(t testing.TB, proxies ...*Proxy) *clientv3.Client {
	t.Helper()
	through := make([]*Server, len(proxies))
	for i, p := range proxies {
		through[i] = &Server{Addr: p.Addr}
	}
	return openClient(t, "", through...)
}

// CloseConnections resets all connections, and loses data in flight. New connections
// are accepted.
func (p *Proxy) CloseConnections() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns {
		if tcp, ok := c.(*net.TCPConn); ok {
			_ = tcp.SetLinger(0) // sends RST instead of FIN
		}
		_ = c.Close()
	}
	clear(p.conns)
}

// Stall holds back all data in both directions until Resume.
func (p *Proxy) Stall() {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.resumed:
		p.resumed = make(chan struct{})
	default:
	}
}

// Block closes all connections and rejects new ones until Resume.
func (p *Proxy) Block() {
	p.mu.Lock()
	p.isBlocked = true
	p.mu.Unlock()
	p.CloseConnections()
}

// Resume ends Stall and Block.
func (p *Proxy) Resume() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.isBlocked = false
	select {
	case <-p.resumed:
	default:
		close(p.resumed)
	}
}

// SetDelay delays every forwarded chunk of data.
func (p *Proxy) SetDelay(each time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.delay = each
}

// SetSetupTime delays the start of every new connection.
func (p *Proxy) SetSetupTime(each time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.setupTime = each
}

// Accepted returns the number of connections that clients have made.
func (p *Proxy) Accepted() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.accepted
}

// BytesSent returns the number of bytes sent to the server.
func (p *Proxy) BytesSent() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.bytesSent
}

// BytesReceived returns the number of bytes received from the server.
func (p *Proxy) BytesReceived() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.bytesReceived
}

func (p *Proxy) accept() {
	for turn := 0; ; turn++ {
		client, err := p.listener.Accept()
		if err != nil {
			return
		}
		go p.connect(client, p.targets[turn%len(p.targets)])
	}
}

func (p *Proxy) connect(client net.Conn, target string) {
	p.mu.Lock()
	setupTime := p.setupTime
	p.accepted++
	p.mu.Unlock()
	time.Sleep(setupTime)
	server, err := net.Dial("tcp", target)
	if err != nil {
		_ = client.Close()
		return
	}
	if !p.track(client, server) {
		_, _ = client.Close(), server.Close()
		return
	}
	go p.copy(client, server, &p.bytesSent)
	p.copy(server, client, &p.bytesReceived)
}

// track registers a connection. It returns false while connections are blocked.
func (p *Proxy) track(client, server net.Conn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isBlocked {
		return false
	}
	p.conns[client], p.conns[server] = struct{}{}, struct{}{}
	return true
}

// copy forwards and counts bytes in one direction until either connection ends, and
// then closes both.
func (p *Proxy) copy(from, to net.Conn, count *int64) {
	defer func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		_, _ = from.Close(), to.Close()
		delete(p.conns, from)
		delete(p.conns, to)
	}()
	buffer := make([]byte, 16<<10)
	for {
		n, err := from.Read(buffer)
		p.wait()
		if n > 0 {
			if _, err := to.Write(buffer[:n]); err != nil {
				return
			}
			p.mu.Lock()
			*count += int64(n)
			p.mu.Unlock()
		}
		if err != nil {
			return
		}
	}
}

func (p *Proxy) wait() {
	p.mu.Lock()
	resumed, delay := p.resumed, p.delay
	p.mu.Unlock()
	<-resumed
	time.Sleep(delay)
}
