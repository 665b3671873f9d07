// Package harness starts servers and clients for tests.
//
// Owns: the server processes, their ports and their temporary directories.
// Provides: running servers and clusters, clients, and version checks.
// Never: uses anything but the public ports of a server.
//
// The server under test is the castd of `.ci/run programs`, or any etcd-compatible binary in CASTD_BIN.
// With CASTD_MEMBERS=3, Start returns one member of a cluster of three. With CASTD_TLS=1,
// all servers use TLS and require client certificates.
package harness

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
)

const (
	// MembersEnv is the variable with the number of members that Start creates.
	MembersEnv = "CASTD_MEMBERS"

	// startAttempts is the number of attempts to start a server when its ports are in use.
	startAttempts = 3

	readyTimeout = 60 * time.Second
	stopTimeout  = 15 * time.Second
)

// Server is one member on loopback with its own data directory.
type Server struct {
	// Name is the member's name.
	Name string
	// Addr is host:port of the client listener (gRPC and HTTP).
	Addr string
	// MetricsAddr is host:port of the metrics listener.
	MetricsAddr string
	// PeerAddr is host:port of the peer listener.
	PeerAddr string

	binary string
	dir    string
	// bootstrapFlags define the initial cluster.
	bootstrapFlags []string
	extraFlags     []string
	// joinWords and joinVariables make the server run `castd join`.
	joinWords, joinVariables []string
	// frontURL is the peer URL of a member behind a Front, which passes connections to listenPeerURL.
	frontURL, listenPeerURL string
	// peers are the other members of the cluster.
	peers []*Server
	// nameServer replaces the name servers of the system, if set.
	nameServer *NameServer
	// namespace is the path of the server's network namespace, if it has its own.
	namespace string
	// memoryGroup is the control group that limits the server's memory, if set.
	memoryGroup string
	// disk delays the server's fsyncs, if set.
	disk    *slowDisk
	cmd     *exec.Cmd
	exited  chan struct{}
	version string
	// conn is used by the harness itself.
	conn *grpc.ClientConn
}

// Start starts the server under test with an empty data directory and waits until it
// is ready. $ADDR in a flag is the client address. The server is removed when the test
// ends. With CASTD_MEMBERS=N it is the first of N members, and its Client fails over to
// the others.
func Start(t testing.TB, flags ...string) *Server {
	t.Helper()
	if Members() > 1 {
		return StartCluster(t, Members(), flags...).Members[0]
	}
	return StartAlone(t, flags...)
}

// StartAlone is like Start, but always starts a single member.
func StartAlone(t testing.TB, flags ...string) *Server {
	t.Helper()
	return startForTest(t, Binary(), flags)
}

// Members returns the number of members that Start creates.
func Members() int {
	n, err := strconv.Atoi(os.Getenv(MembersEnv))
	if err != nil || n < 1 {
		return 1
	}
	return n
}

// StartReference starts etcd 3.7.
func StartReference(t testing.TB, flags ...string) *Server {
	t.Helper()
	return startForTest(t, Etcd(t, "3.7"), flags)
}

// StartAt is like StartAlone, with the ports of a killed server.
func StartAt(t testing.TB, killed *Server, flags ...string) *Server {
	t.Helper()
	s := StartAlone(t, flags...)
	s.moveTo(t, killed)
	return s
}

// moveTo restarts a server without data, on the ports of a killed server.
func (s *Server) moveTo(t testing.TB, killed *Server) {
	t.Helper()
	s.Kill(t)
	Fatal(t, os.RemoveAll(s.DataDir()))
	Fatal(t, s.takeAddresses(killed.Addr, killed.MetricsAddr, killed.PeerAddr))
	s.setInitialCluster("new", s)
	s.Restart(t)
}

// StartReferenceAt is like StartReference, with the ports of a killed server.
func StartReferenceAt(t testing.TB, killed *Server) *Server {
	t.Helper()
	s := StartReference(t)
	s.moveTo(t, killed)
	return s
}

// StartBinary is like StartAlone, with another etcd-compatible binary.
func StartBinary(t testing.TB, path string, flags ...string) *Server {
	t.Helper()
	return startForTest(t, path, flags)
}

func startForTest(t testing.TB, path string, flags []string) *Server {
	t.Helper()
	s, err := start(path, flags)
	if err != nil {
		t.Fatal(err)
	}
	s.removeOnCleanup(t)
	return s
}

// removeOnCleanup removes the server when the test ends, and prints its log if the
// test has failed.
func (s *Server) removeOnCleanup(t testing.TB) {
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("last lines of %s's log:\n%s", s.Name, s.logTail())
		}
		s.remove()
	})
}

var shared struct {
	once   sync.Once
	server *Server
	err    error
}

// Shared returns a server that all tests of a package share. Its tests must use
// separate keys (see Prefix) and must not depend on exact revisions.
func Shared(t testing.TB) *Server {
	t.Helper()
	shared.once.Do(func() { shared.server, shared.err = startShared() })
	if shared.err != nil {
		t.Fatal(shared.err)
	}
	if shared.server.Exited() {
		t.Fatalf("the shared server has exited; last lines of its log:\n%s", shared.server.logTail())
	}
	return shared.server
}

func startShared() (*Server, error) {
	if Members() == 1 {
		return start(Binary(), nil)
	}
	cluster, err := startCluster(Binary(), Members(), nil)
	if err != nil {
		return nil, err
	}
	return cluster.Members[0], nil
}

// Main is the body of each package's TestMain: it checks the server's path, runs the tests and
// removes the shared server.
func Main(m *testing.M) {
	if _, err := os.Stat(Binary()); err != nil || !filepath.IsAbs(Binary()) {
		fmt.Fprintf(os.Stderr, "no server at %s: run `.ci/run programs`, or set CASTD_BIN to an absolute path\n", Binary())
		os.Exit(1)
	}
	code := m.Run()
	if shared.server != nil {
		for _, s := range append(shared.server.peers, shared.server) {
			s.remove()
		}
	}
	security().remove()
	os.Exit(code)
}

// prepare creates a server without starting it.
func prepare(path, name string, flags []string) (*Server, error) {
	dir, err := os.MkdirTemp("", "conformance-")
	if err != nil {
		return nil, err
	}
	s := &Server{
		Name:       name,
		binary:     path,
		dir:        dir,
		extraFlags: flags,
	}
	return s, s.takeAddresses(FreeAddr(), FreeAddr(), FreeAddr())
}

// takeAddresses sets the addresses of a stopped server.
func (s *Server) takeAddresses(client, metrics, peer string) error {
	if s.conn != nil {
		_ = s.conn.Close()
	}
	s.Addr, s.MetricsAddr, s.PeerAddr = client, metrics, peer
	conn, err := grpc.NewClient(client, grpc.WithTransportCredentials(security().credentials()))
	s.conn = conn
	return err
}

func start(path string, flags []string) (*Server, error) {
	for attempt := 1; ; attempt++ {
		s, err := prepare(path, "m1", flags)
		if err != nil {
			return nil, err
		}
		s.setInitialCluster("new", s)
		if err = s.launch(); err == nil {
			return s, nil
		}
		again := attempt < startAttempts && s.portInUse()
		s.remove()
		if !again {
			return nil, err
		}
	}
}

// portInUse returns whether the process exited because another program has taken one
// of its ports.
func (s *Server) portInUse() bool {
	return s.exited != nil && s.Exited() && strings.Contains(s.logTail(), "ddress already in use")
}

// setInitialCluster sets the flags that define the initial cluster.
func (s *Server) setInitialCluster(state string, members ...*Server) {
	pairs := make([]string, len(members))
	for i, m := range members {
		pairs[i] = m.Name + "=" + m.PeerURL()
	}
	s.bootstrapFlags = []string{"--initial-cluster=" + strings.Join(pairs, ","), "--initial-cluster-state=" + state}
}

// launch starts the process and waits until it is ready.
func (s *Server) launch() error {
	if err := s.spawn(); err != nil {
		return err
	}
	return s.waitReady()
}

// spawn starts the process without waiting until it is ready.
func (s *Server) spawn() error { return s.spawnWith(s.Flags()) }

// Flags returns the command line of the next start.
func (s *Server) Flags() []string {
	args := []string{
		"--name=" + s.Name,
		"--data-dir=" + s.DataDir(),
		"--listen-client-urls=" + s.URL(),
		"--advertise-client-urls=" + s.URL(),
		"--listen-metrics-urls=http://" + s.MetricsAddr,
		"--listen-peer-urls=" + cmp.Or(s.listenPeerURL, s.PeerURL()),
		"--initial-advertise-peer-urls=" + s.PeerURL(),
		"--logger=zap",
		"--log-level=info",
		// On a busy machine, a hash at the default cost takes seconds.
		"--bcrypt-cost=4",
	}
	return slices.Concat(s.joinWords, args, security().flags, s.bootstrapFlags, s.extraFlags)
}

func (s *Server) spawnWith(args []string) error {
	for i := range args {
		args[i] = strings.ReplaceAll(args[i], "$ADDR", s.Addr)
	}
	log, err := os.OpenFile(s.logPath(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	s.cmd = s.command(args)
	if s.namespace != "" {
		s.cmd = exec.Command("nsenter", append([]string{"--net=" + s.namespace}, s.cmd.Args...)...)
	}
	s.cmd.Stdout, s.cmd.Stderr = log, log
	s.cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	s.cmd.Env = append(withoutEtcdVariables(os.Environ()), s.joinVariables...)
	startProcess := startOnLockedThread
	if s.disk != nil {
		startProcess = s.disk.start
	}
	if err := startProcess(s.cmd); err != nil {
		return fmt.Errorf("starting %s: %w", s.binary, err)
	}
	s.exited = make(chan struct{})
	go func(cmd *exec.Cmd, exited chan struct{}) {
		_ = cmd.Wait()
		close(exited)
	}(s.cmd, s.exited)
	return nil
}

func (s *Server) waitReady() error {
	ctx, cancel := context.WithTimeout(context.Background(), readyTimeout)
	defer cancel()
	if err := waitForRead(ctx, s.conn, s.exited); err != nil {
		return fmt.Errorf("%s (%s) is not ready: %w\n%s", s.Name, s.binary, err, s.logTail())
	}
	return s.readVersion(ctx, s.conn)
}

// waitForRead waits until a linearizable read succeeds. It fails if the process exits.
func waitForRead(ctx context.Context, conn *grpc.ClientConn, exited <-chan struct{}) error {
	kv := pb.NewKVClient(conn)
	for {
		call, done := context.WithTimeout(ctx, time.Second)
		_, err := kv.Range(call, &pb.RangeRequest{Key: []byte("ready")})
		done()
		if err == nil || needsUser(err) {
			return nil
		}
		conn.ResetConnectBackoff()
		select {
		case <-exited:
			return errors.New("the process has exited")
		case <-ctx.Done():
			return fmt.Errorf("no successful read within %s: %w", readyTimeout, err)
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// needsUser returns whether a request failed only because auth is enabled.
func needsUser(err error) bool {
	text := status.Convert(err).Message()
	// The latter if the certificate of the tests names a user.
	return text == "etcdserver: user name is empty" || text == "etcdserver: permission denied"
}

func (s *Server) readVersion(ctx context.Context, conn *grpc.ClientConn) error {
	reply, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	if needsUser(err) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("requesting the status: %w", err)
	}
	s.version = reply.Version
	return nil
}

// DataDir returns the data directory.
func (s *Server) DataDir() string { return filepath.Join(s.dir, "data") }

func (s *Server) logPath() string { return filepath.Join(s.dir, "server.log") }

// PeerURL returns the advertised peer URL.
func (s *Server) PeerURL() string { return cmp.Or(s.frontURL, security().Scheme+"://"+s.PeerAddr) }

// URL returns the advertised client URL.
func (s *Server) URL() string { return security().Scheme + "://" + s.Addr }

// Version returns the etcd version that the server reports, such as 3.7.1.
func (s *Server) Version() string { return s.version }

// Exited returns whether the process has exited.
func (s *Server) Exited() bool {
	select {
	case <-s.exited:
		return true
	default:
		return false
	}
}

// Kill kills the process with SIGKILL.
func (s *Server) Kill(t testing.TB) {
	t.Helper()
	if err := s.cmd.Process.Kill(); err != nil && !errors.Is(err, os.ErrProcessDone) {
		t.Fatal(err)
	}
	<-s.exited
}

// Stop sends SIGTERM and waits until the process has exited.
func (s *Server) Stop(t testing.TB) {
	t.Helper()
	if err := s.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	select {
	case <-s.exited:
	case <-time.After(stopTimeout):
		t.Fatalf("the server did not stop within %s of SIGTERM", stopTimeout)
	}
}

// UseBinary makes the next start use another etcd-compatible binary.
func (s *Server) UseBinary(path string) { s.binary = path }

// Restart starts the process again with the same ports and directory.
func (s *Server) Restart(t testing.TB) {
	t.Helper()
	if err := s.launch(); err != nil {
		t.Fatal(err)
	}
}

func (s *Server) remove() {
	if s.cmd != nil && s.cmd.Process != nil && s.exited != nil {
		_ = s.cmd.Process.Kill()
		<-s.exited
	}
	if s.memoryGroup != "" {
		_ = os.Remove(s.memoryGroup)
	}
	if s.conn != nil {
		_ = s.conn.Close()
	}
	_ = os.RemoveAll(s.dir)
}

func (s *Server) logTail() string {
	const tailBytes = 1500
	text, err := os.ReadFile(s.logPath())
	if err != nil {
		return err.Error()
	}
	return string(text[max(0, len(text)-tailBytes):])
}

// Client opens an official client with the endpoints of all members of the server's
// cluster. It is closed when the test ends.
func (s *Server) Client(t testing.TB) *clientv3.Client {
	t.Helper()
	return openClient(t, "", append([]*Server{s}, s.peers...)...)
}

// SingleClient opens an official client with only this member as endpoint.
func (s *Server) SingleClient(t testing.TB) *clientv3.Client {
	t.Helper()
	return openClient(t, "", s)
}

// ClientAs is like SingleClient, for a user with the password x.
func (s *Server) ClientAs(t testing.TB, user string) *clientv3.Client {
	t.Helper()
	return openClient(t, user, s)
}

func openClient(t testing.TB, user string, servers ...*Server) *clientv3.Client {
	t.Helper()
	endpoints := make([]string, len(servers))
	for i, s := range servers {
		endpoints[i] = s.Addr
	}
	c, err := clientv3.New(clientv3.Config{
		Endpoints:   endpoints,
		Username:    user,
		Password:    "x",
		DialTimeout: 5 * time.Second,
		TLS:         security().config,
		Logger:      quietLogger,
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// EnableAuth adds the user root with the password x, and enables auth.
func (s *Server) EnableAuth(t testing.TB) {
	t.Helper()
	admin, ctx := s.Client(t), Context(t, readyTimeout)
	_, err := admin.UserAdd(ctx, "root", "x")
	Fatal(t, err)
	_, err = admin.UserGrantRole(ctx, "root", "root")
	Fatal(t, err)
	_, err = admin.AuthEnable(ctx)
	Fatal(t, err)
}

// Conn opens a plain gRPC connection, without retries and error conversion.
func (s *Server) Conn(t testing.TB, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	opts = append(opts, grpc.WithTransportCredentials(security().credentials()))
	conn, err := grpc.NewClient(s.Addr, opts...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// withoutEtcdVariables removes ETCD_* and ETCDCTL_*, which would configure the server.
func withoutEtcdVariables(env []string) []string {
	kept := make([]string, 0, len(env))
	for _, pair := range env {
		if !strings.HasPrefix(pair, "ETCD_") && !strings.HasPrefix(pair, "ETCDCTL_") {
			kept = append(kept, pair)
		}
	}
	return kept
}
