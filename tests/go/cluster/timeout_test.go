package cluster

import (
	"context"
	"fmt"
	"net/http"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
)

// outcome is the gRPC status of a request that has timed out.
type outcome struct {
	code codes.Code
	text string
}

// The text depends on the leader that the member knows at the timeout: a new one that was
// elected soon after the request (leaderFailed), the same one after a lost connection
// (connectionLost), or else timedOut.
var (
	timedOut       = outcome{codes.Unavailable, "etcdserver: request timed out"}
	leaderFailed   = outcome{codes.Unavailable, "etcdserver: request timed out, possibly due to previous leader failure"}
	connectionLost = outcome{codes.Unavailable, "etcdserver: request timed out, possibly due to connection lost"}
	leaderChanged  = outcome{codes.Unavailable, "etcdserver: leader changed"}
	// neverProposed is the outcome of a write that has waited for a leader all the time.
	neverProposed = outcome{codes.DeadlineExceeded, "context deadline exceeded"}
)

func wantOutcome(t testing.TB, what string, err error, want outcome) {
	t.Helper()
	if code, text := harness.ErrorParts(err); code != want.code || text != want.text {
		t.Errorf("%s: got %s %q, want %s %q", what, code, text, want.code, want.text)
	}
}

// startCall runs a call in the background and returns a channel with its error.
func startCall(call func() error) <-chan error {
	done := make(chan error, 1)
	go func() { done <- call() }()
	return done
}

// connectedKV returns a KV client with an open connection.
func connectedKV(ctx context.Context, t testing.TB, s *harness.Server) pb.KVClient {
	t.Helper()
	stub := kv(t, s)
	_, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	harness.Fatal(t, err)
	return stub
}

func startPut(ctx context.Context, stub pb.KVClient, value []byte) <-chan error {
	return startCall(func() error {
		_, err := stub.Put(ctx, &pb.PutRequest{Key: []byte("lost?"), Value: value})
		return err
	})
}

// startForwardedPut returns when the follower has sent the put to the leader, or has answered it.
// A put that is not yet sent when the leader or the connection fails is sent afterwards, and
// succeeds.
func startForwardedPut(ctx context.Context, t testing.TB, stub pb.KVClient, follower *harness.Server, leaderID uint64) <-chan error {
	t.Helper()
	// Far larger than the responses to heartbeats, which the metric counts too.
	value := make([]byte, 16<<10)
	sent := fmt.Sprintf(`etcd_network_peer_sent_bytes_total{To="%x"}`, leaderID)
	before := follower.Metric(t, sent)
	done := startPut(ctx, stub, value)
	harness.Eventually(t, 10*time.Second, follower.Name+" forwards the put", func() error {
		if got := follower.Metric(t, sent) - before; got < float64(len(value)) && len(done) == 0 {
			return fmt.Errorf("it has sent only %v bytes to the leader", got)
		}
		return nil
	})
	return done
}

// startReceivedGet returns when the member has begun to serve the get.
func startReceivedGet(ctx context.Context, t testing.TB, stub pb.KVClient, s *harness.Server) <-chan error {
	t.Helper()
	const started = `grpc_server_started_total{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}`
	before := s.Metric(t, started)
	done := startGet(ctx, stub)
	waitForMetric(t, s, started, before+1)
	return done
}

func waitForMetric(t testing.TB, s *harness.Server, sample string, least float64) {
	t.Helper()
	harness.Eventually(t, 10*time.Second, sample+" of "+s.Name, func() error {
		if got := s.Metric(t, sample); got < least {
			return fmt.Errorf("it is %v, want at least %v", got, least)
		}
		return nil
	})
}

func startGet(ctx context.Context, stub pb.KVClient) <-chan error {
	return startCall(func() error {
		_, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		return err
	})
}

// A leader without quorum steps down before the timeout, and there is no previous leader
// to blame.
func TestTimeoutOnLeaderWithoutQuorum(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	leader := c.Leader(t)
	stub := connectedKV(ctx, t, leader)
	for _, s := range c.Followers(t) {
		s.Kill(t)
	}
	write, read := startPut(ctx, stub, []byte("v")), startGet(ctx, stub)
	wantOutcome(t, "put", <-write, timedOut)
	wantOutcome(t, "range", <-read, timedOut)
}

// Puts wait for a leader until the request timeout, however many there are.
// This runs alone, because its goroutines can delay those of other tests by seconds.
func TestManyPutsWithoutLeaderAreNotRefused(t *testing.T) {
	const puts = 8000
	c, ctx := startThree(t)
	left := c.Followers(t)[0]
	stub := connectedKV(ctx, t, left)
	for _, s := range c.Members {
		if s != left {
			s.Kill(t)
		}
	}
	outcomes := make([]<-chan error, puts)
	for i := range outcomes {
		outcomes[i] = startPut(ctx, stub, []byte("v"))
	}
	refused := 0
	for _, outcome := range outcomes {
		if _, text := harness.ErrorParts(<-outcome); text == "etcdserver: too many requests" {
			refused++
		}
	}
	harness.Equal(t, "refused puts", refused, 0)
}

// The leader fails while its followers wait for forwarded requests.
func TestTimeoutAfterLeaderFailure(t *testing.T) {
	t.Parallel()
	for range 3 {
		if runWithFailedLeader(t) {
			return
		}
	}
	t.Error("no election was fast enough to blame the old leader")
}

// runWithFailedLeader returns whether the next leader was elected after the requests, and within
// two election timeouts, which the error texts depend on.
func runWithFailedLeader(t *testing.T) bool {
	t.Helper()
	const election = 2 * time.Second
	c, ctx := startThree(t, fmt.Sprintf("--election-timeout=%d", election.Milliseconds()))
	leader, followers := c.Leader(t), c.Followers(t)
	stubs := make([]pb.KVClient, len(followers))
	for i, s := range followers {
		stubs[i] = connectedKV(ctx, t, s)
	}
	leaderID := leader.ID(t)
	leader.Pause(t) // it reads no requests, but is still the leader
	began := time.Now()
	writes, reads := make([]<-chan error, len(followers)), make([]<-chan error, len(followers))
	for i, s := range followers {
		reads[i] = startReceivedGet(ctx, t, stubs[i], s)
		writes[i] = startForwardedPut(ctx, t, stubs[i], s, leaderID)
		if len(writes[i]) > 0 {
			t.Logf("the put through %s came after the election: %v", s.Name, <-writes[i])
			return false
		}
	}
	leader.Kill(t)
	next := c.Leader(t)
	if took := time.Since(began); took > 2*election {
		t.Logf("the election took %s", took)
		return false
	}
	for i, s := range followers {
		what := "through " + s.Name
		wantOutcome(t, "range "+what, <-reads[i], leaderChanged)
		// In etcd only the new leader knows the time of the election; in castd all members do.
		if s == next || s.IsCastd() {
			wantOutcome(t, "put "+what, <-writes[i], leaderFailed)
		} else {
			wantOutcome(t, "put "+what, <-writes[i], timedOut)
		}
	}
	wantSameHash(ctx, t, c.Running())
	return true
}

// A request is lost on its way to the leader, which stays leader.
func TestTimeoutAfterLostConnection(t *testing.T) {
	t.Parallel()
	const election = 3 * time.Second
	// With pre-vote, followers that are all turned away by the leader may elect another one at once.
	c, proxies, ctx := startBehindProxies(t, "--pre-vote=false", fmt.Sprintf("--election-timeout=%d", election.Milliseconds()))
	leader, follower := c.Leader(t), c.Followers(t)[0]
	stub := connectedKV(ctx, t, follower)
	leaderID, followerID := leader.ID(t), follower.ID(t)

	for _, p := range proxies {
		p.Stall()
	}
	write := startForwardedPut(ctx, t, stub, follower, leaderID)
	for _, p := range proxies {
		p.Block()
	}
	follower.WaitForPage(t, "/metrics", http.StatusOK, fmt.Sprintf(`etcd_network_active_peers{Local="%x",Remote="%x"} 0`, followerID, leaderID))
	// castd blames the connection only if it returns in a later Raft tick than the put.
	// This outage lasts several ticks, and is too short for an election.
	time.Sleep(election / 5)
	for _, p := range proxies {
		p.Resume()
	}
	wantOutcome(t, "put", <-write, connectionLost)
	harness.Equal(t, "leader", c.Leader(t).Name, leader.Name)
	wantSameHash(ctx, t, c.Members)
}
