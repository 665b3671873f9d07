package cluster

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// Leaders are killed and restarted under load, one after another. Writes continue
// within a few election timeouts, and no acknowledged write is lost.
func TestWritesContinueAfterLeaderIsKilled(t *testing.T) {
	t.Parallel()
	const election = time.Second // the default
	c, ctx := startThree(t)
	l := startLoad(t, c.Client(t), 8)
	var pauses []time.Duration
	for range 3 {
		l.waitForPuts(t, 200)
		leader := c.Leader(t)
		l.longestPause()
		leader.Kill(t)
		l.waitForPuts(t, 200)
		pauses = append(pauses, l.longestPause())
		leader.Restart(t)
	}
	checkPauses(t, pauses, 5*election)
	l.check(ctx, t, c.Members)
	wantSameHash(ctx, t, c.Members)
}

// All members are restarted under load, one after another.
func TestRollingRestartLosesNoWrites(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	l := startLoad(t, c.Client(t), 8)
	for _, s := range c.Members {
		l.waitForPuts(t, 100)
		s.Stop(t)
		l.waitForPuts(t, 100)
		s.Restart(t)
	}
	l.check(ctx, t, c.Members)
	wantSameHash(ctx, t, c.Members)
}

// A leader that is stopped transfers leadership, so writes are interrupted for much
// less than an election timeout, which is long here to show the difference.
func TestStoppedLeaderTransfersLeadership(t *testing.T) {
	t.Parallel()
	const election = 8 * time.Second
	c, ctx := startThree(t, "--heartbeat-interval=100", fmt.Sprintf("--election-timeout=%d", election.Milliseconds()))
	l := startLoad(t, c.Client(t), 8)
	var pauses []time.Duration
	for range 5 {
		l.waitForPuts(t, 200)
		leader := c.Leader(t)
		l.longestPause()
		leader.Stop(t)
		l.waitForPuts(t, 200)
		pauses = append(pauses, l.longestPause())
		harness.Equal(t, "exit status", leader.WaitForExit(t).String(), "signal: terminated")
		leader.Restart(t)
	}
	checkPauses(t, pauses, time.Second)
	l.check(ctx, t, c.Members)
	wantSameHash(ctx, t, c.Members)
}

// Two of three members are down. The third reports etcd's errors and serves serializable
// reads. When the others are back, everything works again.
func TestMinorityServesOnlySerializableReads(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	put(ctx, t, c.Members[0], "k", "v")
	left := c.Followers(t)[0]
	getAll(ctx, t, left, false)
	watch := left.SingleClient(t).Watch(clientv3.WithRequireLeader(ctx), "k", clientv3.WithCreatedNotify())
	<-watch
	var down []*harness.Server
	for _, s := range c.Members {
		if s != left {
			s.Kill(t)
			down = append(down, s)
		}
	}
	harness.Eventually(t, settle, "the member has no leader", func() error {
		status, err := left.Status()
		if err == nil && status.Leader != 0 {
			err = fmt.Errorf("leader %x", status.Leader)
		}
		return err
	})
	checkMinority(ctx, t, left)
	wantNoLeader(t, watch)
	for _, s := range down {
		s.Launch(t)
	}
	c.WaitHealthy(t)
	put(ctx, t, left, "k", "again")
	for _, s := range c.Members {
		harness.Equal(t, "pair", harness.FormatKVs(getAll(ctx, t, s, false).Kvs[:1]), harness.FormatKVs(getAll(ctx, t, left, false).Kvs[:1]))
	}
	wantSameHash(ctx, t, c.Members)
}

// wantNoLeader checks that a watch that requires a leader is canceled without one.
func wantNoLeader(t testing.TB, watch clientv3.WatchChan) {
	t.Helper()
	select {
	case reply := <-watch:
		code, text := harness.ErrorParts(reply.Err())
		if code != codes.Unavailable || text != textNoLeader {
			t.Errorf("the watch: got %v, want %q", reply, textNoLeader)
		}
	case <-time.After(settle):
		t.Error("a watch that requires a leader continues without one")
	}
}

func checkMinority(ctx context.Context, t *testing.T, left *harness.Server) {
	t.Helper()
	stub := kv(t, left)
	_, err := stub.Put(requireLeader(ctx), &pb.PutRequest{Key: []byte("k")})
	harness.WantError(t, err, codes.Unavailable, textNoLeader)
	_, err = stub.Range(requireLeader(ctx), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	harness.WantError(t, err, codes.Unavailable, textNoLeader)
	harness.Equal(t, "serializable", harness.FormatKVs(getAll(ctx, t, left, true).Kvs), "k=v c2 m2 v1")
	list, err := members(t, left).MemberList(ctx, &pb.MemberListRequest{})
	harness.Fatal(t, err)
	harness.Equal(t, "members", len(list.Members), 3)
	status, err := left.Status()
	harness.Fatal(t, err)
	harness.Equal(t, "errors in the status", fmt.Sprint(status.Errors), "["+textNoLeader+"]")

	// Requests that need a quorum wait until the request timeout. Writes fail with another
	// error than reads, as they were never proposed.
	calls := map[string]struct {
		call func() error
		want outcome
	}{
		"put": {func() error {
			_, err := stub.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("lost?")})
			return err
		}, neverProposed},
		"linearizable range": {func() error {
			_, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
			return err
		}, timedOut},
		"transaction that only compares": {func() error {
			_, err := stub.Txn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("k")}}})
			return err
		}, timedOut},
		"linearizable member list": {func() error {
			_, err := members(t, left).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			return err
		}, timedOut},
		"lease grant": {func() error {
			_, err := pb.NewLeaseClient(left.Conn(t)).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})
			return err
		}, neverProposed},
	}
	var all sync.WaitGroup
	for what, test := range calls {
		all.Go(func() { wantOutcome(t, what, test.call(), test.want) })
	}
	all.Go(func() { wantUnhealthy(t, left) })
	all.Wait()
}

func wantUnhealthy(t *testing.T, s *harness.Server) {
	t.Helper()
	health, err := s.Get("/health")
	harness.Equal(t, "/health", fmt.Sprint(health.Code, " ", strings.TrimSpace(health.Body), " ", err),
		`503 {"health":"false","reason":"RAFT NO LEADER"} <nil>`)
	if s.IsOlderThan("3.6") {
		return
	}
	ready, err := s.Get("/readyz")
	harness.Equal(t, "/readyz", fmt.Sprint(ready.Code, " ", err), "503 <nil>")
	live, err := s.Get("/livez")
	harness.Equal(t, "/livez", fmt.Sprint(live.Code, " ", err), "200 <nil>")
}

// All members are killed at once under load, and restarted.
func TestWritesSurviveKillOfAllMembers(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	l := startLoad(t, c.Client(t), 8)
	for range 2 {
		l.waitForPuts(t, 200)
		c.KillAll(t)
		c.StartAll(t)
	}
	l.waitForPuts(t, 50)
	l.check(ctx, t, c.Members)
	wantSameHash(ctx, t, c.Members)
}

// A leader that was paused is deposed without knowing it when it resumes. It must not
// serve stale reads.
func TestPausedLeaderServesNoStaleReads(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	leader := c.Leader(t)
	put(ctx, t, leader, "k", "old")
	grant(ctx, t, leader, 1, 4, "kept")
	others := c.Followers(t)
	stub := kv(t, leader)
	_, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k")}) // opens the connection
	harness.Fatal(t, err)
	leader.Pause(t)

	rest := harness.Cluster{Members: others}
	client := rest.Client(t)
	putWithRetry(ctx, t, client, "k", "new")
	_, err = client.KeepAlive(ctx, 1)
	harness.Fatal(t, err)
	asked := make(chan error, 1)
	go func() { // waits in the socket of the paused member
		resp, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		if err == nil && string(resp.Kvs[0].Value) != "new" {
			err = fmt.Errorf("a stale read: %s", harness.FormatKVs(resp.Kvs))
		}
		asked <- err
	}()
	// Longer than the TTL of the lease, which is renewed through the others.
	putRepeatedly(ctx, t, client, 5*time.Second)
	leader.Resume(t)
	if err := <-asked; err != nil {
		if code, _ := harness.ErrorParts(err); code != codes.Unavailable {
			t.Error(err)
		}
	}
	c.WaitHealthy(t)
	harness.Equal(t, "kept", keyExists(ctx, t, client, "kept"), true)
	wantSameHash(ctx, t, c.Members)
}

// putRepeatedly writes for a duration.
func putRepeatedly(ctx context.Context, t testing.TB, c *clientv3.Client, duration time.Duration) {
	t.Helper()
	for until := time.Now().Add(duration); time.Now().Before(until); {
		putWithRetry(ctx, t, c, "meanwhile", "v")
	}
}

func TestPeerURLsMayHaveHostNames(t *testing.T) {
	t.Parallel()
	c, ctx := harness.PrepareCluster(t, 3), harness.Context(t, testTimeout)
	url := func(s *harness.Server) string { return strings.Replace(s.PeerURL(), "127.0.0.1", "localhost", 1) }
	var all []string
	for _, s := range c.Members {
		all = append(all, s.Name+"="+url(s))
	}
	for _, s := range c.Members {
		s.SetBootstrapFlags("--initial-advertise-peer-urls="+url(s), "--initial-cluster="+strings.Join(all, ","))
	}
	c.StartAll(t)
	c.WaitHealthy(t)
	put(ctx, t, c.Members[0], "k", "v")
	c.Leader(t).Kill(t)
	putWithRetry(ctx, t, c.Client(t), "k", "v")
}
