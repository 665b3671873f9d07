package harness

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// settleTimeout limits every wait for a cluster to agree. It is many election
// timeouts, for slow machines.
const settleTimeout = 60 * time.Second

// Cluster is a set of members on loopback.
type Cluster struct {
	// Members are all members that were started or added, running or not.
	Members []*Server

	binary string
	flags  []string
	// joined is the number of members created by Join.
	joined int
	fronts *Fronts
}

// StartCluster starts n members of the server under test and waits until all of
// them are ready. They are stopped when the test ends.
func StartCluster(t testing.TB, n int, flags ...string) *Cluster {
	t.Helper()
	return startClusterForTest(t, Binary(), n, flags)
}

// PrepareCluster creates n members of the server under test without starting
// them, so that SetBootstrapFlags can change how they bootstrap.
func PrepareCluster(t testing.TB, n int, flags ...string) *Cluster {
	t.Helper()
	c, err := prepareCluster(Binary(), n, flags)
	for _, s := range c.Members {
		s.removeOnCleanup(t)
	}
	Fatal(t, err)
	return c
}

// StartClusterOf is like StartCluster, with another etcd-compatible binary.
func StartClusterOf(t testing.TB, path string, n int, flags ...string) *Cluster {
	t.Helper()
	return startClusterForTest(t, path, n, flags)
}

// StartReferenceCluster is like StartCluster, with etcd 3.7.
func StartReferenceCluster(t testing.TB, n int, flags ...string) *Cluster {
	t.Helper()
	return startClusterForTest(t, Etcd(t, "3.7"), n, flags)
}

func startClusterForTest(t testing.TB, path string, n int, flags []string) *Cluster {
	t.Helper()
	c, err := startCluster(path, n, flags)
	Fatal(t, err)
	for _, s := range c.Members {
		s.removeOnCleanup(t)
	}
	return c
}

func startCluster(path string, n int, flags []string) (*Cluster, error) {
	for attempt := 1; ; attempt++ {
		c, err := prepareCluster(path, n, flags)
		if err == nil {
			err = c.spawnAll()
		}
		if err == nil {
			err = c.waitAllReady()
		}
		if err == nil {
			return c, nil
		}
		again := attempt < startAttempts && slices.ContainsFunc(c.Members, (*Server).portInUse)
		for _, s := range c.Members {
			s.remove()
		}
		if !again {
			return nil, err
		}
	}
}

func prepareCluster(path string, n int, flags []string) (*Cluster, error) {
	c := &Cluster{binary: path, flags: flags}
	for i := range n {
		s, err := prepare(path, fmt.Sprintf("m%d", i+1), flags)
		if s != nil {
			c.Members = append(c.Members, s)
		}
		if err != nil {
			return c, err
		}
	}
	for i, s := range c.Members {
		s.setInitialCluster("new", c.Members...)
		s.peers = slices.Concat(c.Members[:i], c.Members[i+1:])
	}
	return c, nil
}

func (c *Cluster) spawnAll() error {
	for _, s := range c.Members {
		if err := s.spawn(); err != nil {
			return err
		}
	}
	return nil
}

func (c *Cluster) waitAllReady() error {
	for _, s := range c.Members {
		if err := s.waitReady(); err != nil {
			return err
		}
	}
	return nil
}

// MoveTo restarts the cluster without data, on the ports of another cluster of
// the same size that has been killed.
func (c *Cluster) MoveTo(t testing.TB, from *Cluster) {
	t.Helper()
	for i, s := range c.Members {
		s.Kill(t)
		Fatal(t, os.RemoveAll(s.DataDir()))
		old := from.Members[i]
		Fatal(t, s.takeAddresses(old.Addr, old.MetricsAddr, old.PeerAddr))
	}
	for _, s := range c.Members {
		s.setInitialCluster("new", c.Members...)
	}
	c.StartAll(t)
}

// StartAll starts all members at once and waits until they are ready.
func (c *Cluster) StartAll(t testing.TB) {
	t.Helper()
	Fatal(t, c.spawnAll())
	Fatal(t, c.waitAllReady())
}

// UseBinary makes the next start of all members use another etcd-compatible binary.
func (c *Cluster) UseBinary(path string) {
	for _, s := range c.Members {
		s.UseBinary(path)
	}
}

// KillAll kills all members with SIGKILL.
func (c *Cluster) KillAll(t testing.TB) {
	t.Helper()
	for _, s := range c.Running() {
		s.Kill(t)
	}
}

// Join creates a member that joins the cluster when it is started with Launch.
// Add it to the cluster first. Its flags follow those of the cluster.
func (c *Cluster) Join(t testing.TB, flags ...string) *Server {
	t.Helper()
	c.joined++
	s, err := prepare(c.binary, fmt.Sprintf("joined%d", c.joined), slices.Concat(c.flags, flags))
	Fatal(t, err)
	s.removeOnCleanup(t)
	if c.fronts != nil {
		c.fronts.start(t, s)
	}
	c.Members = append(c.Members, s)
	s.setInitialCluster("existing", c.Members...)
	return s
}

// Forget deletes a removed member from Members.
func (c *Cluster) Forget(gone *Server) {
	c.Members = slices.DeleteFunc(c.Members, func(s *Server) bool { return s == gone })
}

// Client opens an official client with the endpoints of all members.
func (c *Cluster) Client(t testing.TB) *clientv3.Client {
	t.Helper()
	return openClient(t, "", c.Members...)
}

// Running returns the members whose process is running.
func (c *Cluster) Running() []*Server {
	var running []*Server
	for _, s := range c.Members {
		if s.exited != nil && !s.Exited() {
			running = append(running, s)
		}
	}
	return running
}

// Leader waits until the running members agree on a leader and returns it.
func (c *Cluster) Leader(t testing.TB) *Server {
	t.Helper()
	var leader *Server
	Eventually(t, settleTimeout, "the members agree on a leader", func() (err error) {
		leader, err = c.currentLeader()
		return err
	})
	return leader
}

func (c *Cluster) currentLeader() (*Server, error) {
	var leader *Server
	var id uint64
	for i, s := range c.Running() {
		status, err := s.Status()
		if err != nil {
			return nil, fmt.Errorf("%s: %w", s.Name, err)
		}
		if i > 0 && status.Leader != id {
			return nil, fmt.Errorf("%s follows %x, another %x", s.Name, status.Leader, id)
		}
		id = status.Leader
		if status.Header.MemberId == id {
			leader = s
		}
	}
	if leader == nil {
		return nil, fmt.Errorf("the leader %x is not running", id)
	}
	return leader, nil
}

// Followers returns the running members except the leader.
func (c *Cluster) Followers(t testing.TB) []*Server {
	t.Helper()
	leader := c.Leader(t)
	return slices.DeleteFunc(c.Running(), func(s *Server) bool { return s == leader })
}

// WaitHealthy waits until the running members agree on a leader and each of them
// serves a linearizable read.
func (c *Cluster) WaitHealthy(t testing.TB) {
	t.Helper()
	c.Leader(t)
	for _, s := range c.Running() {
		s.WaitReady(t)
	}
}

// CatchUp waits until every running member of the server's cluster has applied
// all writes that were acknowledged before the call. A test needs it before a
// request that does not wait for the latest revision by itself, such as a
// serializable read or a watch from a revision, if a client of all members may
// send it to a member that lags.
func (s *Server) CatchUp(t testing.TB) {
	t.Helper()
	for _, m := range s.AllMembers() {
		if !m.Exited() {
			m.WaitReady(t)
		}
	}
}

// AllMembers returns the server and the other members of its cluster.
func (s *Server) AllMembers() []*Server { return append([]*Server{s}, s.peers...) }

// Launch starts the process without waiting until it is ready.
func (s *Server) Launch(t testing.TB) {
	t.Helper()
	Fatal(t, s.spawn())
}

// WaitReady waits until the server serves a linearizable read.
func (s *Server) WaitReady(t testing.TB) {
	t.Helper()
	Fatal(t, s.waitReady())
}

// RestartWith is like Restart, and adds flags permanently.
func (s *Server) RestartWith(t testing.TB, flags ...string) {
	t.Helper()
	s.AddFlags(flags...)
	s.Restart(t)
}

// RestartWithout is like Restart, and removes flags permanently.
func (s *Server) RestartWithout(t testing.TB, flags ...string) {
	t.Helper()
	s.extraFlags = slices.DeleteFunc(slices.Clone(s.extraFlags), func(f string) bool { return slices.Contains(flags, f) })
	s.Restart(t)
}

// WaitForLog waits until the server has logged this text.
func (s *Server) WaitForLog(t testing.TB, text string) {
	t.Helper()
	Eventually(t, settleTimeout, s.Name+" logs "+text, func() error {
		if !strings.Contains(s.Log(t), text) {
			return ErrNotYet
		}
		return nil
	})
}

// WaitForExit waits until the process exits by itself and returns its status.
func (s *Server) WaitForExit(t testing.TB) *os.ProcessState {
	t.Helper()
	select {
	case <-s.exited:
	case <-time.After(settleTimeout):
		t.Fatalf("%s does not exit; last lines of its log:\n%s", s.Name, s.logTail())
	}
	return s.cmd.ProcessState
}

// SetFlags replaces the flags that the server was created with.
func (s *Server) SetFlags(flags ...string) { s.extraFlags = flags }

// AddFlags adds flags for the next start.
func (s *Server) AddFlags(flags ...string) { s.extraFlags = slices.Concat(s.extraFlags, flags) }

// SetBootstrapFlags replaces the flags that define the initial cluster.
func (s *Server) SetBootstrapFlags(flags ...string) { s.bootstrapFlags = flags }

// Pause suspends the process with SIGSTOP and waits until all its threads have
// stopped.
func (s *Server) Pause(t testing.TB) {
	t.Helper()
	Fatal(t, s.cmd.Process.Signal(syscall.SIGSTOP))
	Eventually(t, settleTimeout, s.Name+" stops", s.stopped)
}

func (s *Server) stopped() error {
	states, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", s.cmd.Process.Pid))
	if err != nil {
		return err
	}
	for _, path := range states {
		text, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		// The state follows the name, which is in parentheses.
		if _, state, _ := strings.Cut(string(text), ") "); !strings.HasPrefix(state, "T") {
			return fmt.Errorf("a thread is in state %.1s", state)
		}
	}
	return nil
}

// Resume continues a paused process.
func (s *Server) Resume(t testing.TB) {
	t.Helper()
	Fatal(t, s.cmd.Process.Signal(syscall.SIGCONT))
}

// Log returns the server's log.
func (s *Server) Log(t testing.TB) string {
	t.Helper()
	s.waitForLogThreads()
	text, err := os.ReadFile(s.logPath())
	Fatal(t, err)
	return string(text)
}

// Status requests the status of this member, with a short timeout.
func (s *Server) Status() (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()
	status, err := pb.NewMaintenanceClient(s.conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		s.conn.ResetConnectBackoff()
	}
	return status, err
}

// ID returns the id of the member.
func (s *Server) ID(t testing.TB) uint64 {
	t.Helper()
	var id uint64
	Eventually(t, settleTimeout, s.Name+" responds", func() error {
		status, err := s.Status()
		if err == nil {
			id = status.Header.MemberId
		}
		return err
	})
	return id
}

// Reply is an HTTP response.
type Reply struct {
	Code int
	Body string
}

// Get sends an HTTP request to the client listener.
func (s *Server) Get(path string) (Reply, error) {
	return s.Request(http.MethodGet, path, "")
}

// WaitForPage waits until a page has the status code and contains the text.
func (s *Server) WaitForPage(t testing.TB, path string, code int, text string) {
	t.Helper()
	Eventually(t, 90*time.Second, fmt.Sprintf("%s has status %d and %q", path, code, text), func() error {
		if reply, err := s.Get(path); reply.Code != code || !strings.Contains(reply.Body, text) {
			return fmt.Errorf("%v %v", reply, err)
		}
		return nil
	})
}

// Request is like Get, with any method and a body.
func (s *Server) Request(method, path, content string) (Reply, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 15*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, s.URL()+path, strings.NewReader(content))
	if err != nil {
		return Reply{}, err
	}
	if content != "" {
		req.Header.Set("Content-Type", "application/json")
	}
	resp, err := security().HTTPClient().Do(req)
	if err != nil {
		return Reply{}, err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	return Reply{resp.StatusCode, string(body)}, err
}

// Metric returns one sample of the server's metrics, such as a gauge without labels.
func (s *Server) Metric(t testing.TB, sample string) float64 {
	t.Helper()
	reply, err := s.Get("/metrics")
	Fatal(t, err)
	for line := range strings.Lines(reply.Body) {
		if value, found := strings.CutPrefix(line, sample+" "); found {
			n, err := strconv.ParseFloat(strings.TrimSpace(value), 64)
			Fatal(t, err)
			return n
		}
	}
	t.Fatalf("%s has no metric %s", s.Name, sample)
	return 0
}

// WaitForSnapshot waits until the process has received at least one snapshot.
func (s *Server) WaitForSnapshot(t testing.TB, timeout time.Duration) {
	t.Helper()
	Eventually(t, timeout, "the member receives a snapshot", func() error {
		if s.SnapshotsReceived(t) == 0 {
			return ErrNotYet
		}
		return nil
	})
}

// SnapshotsReceived returns the number of snapshots received since the process started.
func (s *Server) SnapshotsReceived(t testing.TB) float64 {
	t.Helper()
	reply, err := s.Get("/metrics")
	Fatal(t, err)
	total := 0.0
	for line := range strings.Lines(reply.Body) {
		if !strings.HasPrefix(line, "etcd_network_snapshot_receive_success{") {
			continue
		}
		_, value, _ := strings.Cut(line, "} ")
		n, err := strconv.ParseFloat(strings.TrimSpace(value), 64)
		Fatal(t, err)
		total += n
	}
	return total
}

// ErrNotYet is for conditions of Eventually without a more specific error.
var ErrNotYet = errors.New("not yet")

// Eventually repeats condition until it returns nil, and fails the test with the
// last error when the limit is exceeded.
func Eventually(t testing.TB, limit time.Duration, what string, condition func() error) {
	t.Helper()
	deadline := time.Now().Add(limit)
	for {
		err := condition()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("not within %s: %s: %v", limit, what, err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}
