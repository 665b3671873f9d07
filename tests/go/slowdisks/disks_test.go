package slowdisks

import (
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const writeInterval = 200 * time.Millisecond

func TestHungDiskFailsReadinessButNotLiveness(t *testing.T) {
	t.Parallel()
	s := start(t, 1).Members[0]
	harness.SetFsyncTime(harness.Hung, s)
	startWrites(t, writeInterval, s)
	s.WaitForPage(t, "/health", http.StatusServiceUnavailable, "DISK STALLED")
	s.WaitForPage(t, "/readyz", http.StatusServiceUnavailable, "the disk is stalled")
	s.WaitForPage(t, "/livez", http.StatusOK, "ok")
	s.WaitForPage(t, "/health?serializable=true", http.StatusOK, "true")
	status, err := s.Status()
	harness.Fatal(t, err)
	harness.Equal(t, "errors", fmt.Sprint(status.Errors), "[the disk is stalled]")

	harness.SetFsyncTime(0, s)
	s.WaitForPage(t, "/health", http.StatusOK, "true")
	s.WaitForPage(t, "/readyz", http.StatusOK, "ok")
}

func TestHungFollowerSendsWatchersAwayButRenewsLeases(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	hung := c.Followers(t)[0]
	watch := watchWithLeader(t, hung, "quiet")
	lease := grant(t, hung, 300)
	openKeepAlives := func() pb.Lease_LeaseKeepAliveClient {
		stream, err := pb.NewLeaseClient(hung.Conn(t)).LeaseKeepAlive(clientv3.WithRequireLeader(ctx(t)))
		harness.Fatal(t, err)
		return stream
	}
	earlyKeepAlives := openKeepAlives()
	harness.SetFsyncTime(harness.Hung, hung)
	term(t, c.Leader(t))
	response := <-watch
	harness.WantError(t, response.Err(), codes.Unavailable, "etcdserver: no leader")
	kv := pb.NewKVClient(hung.Conn(t))
	read := &pb.RangeRequest{Key: []byte("quiet"), Serializable: true}
	_, err := kv.Range(clientv3.WithRequireLeader(ctx(t)), read)
	harness.WantError(t, err, codes.Unavailable, "etcdserver: no leader")
	_, err = kv.Range(ctx(t), read)
	harness.Fatal(t, err)
	for _, stream := range []pb.Lease_LeaseKeepAliveClient{earlyKeepAlives, openKeepAlives()} {
		harness.Fatal(t, stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(lease)}))
		renewal, err := stream.Recv()
		harness.Fatal(t, err)
		harness.Equal(t, "TTL", renewal.TTL, 300)
	}

	harness.SetFsyncTime(0, hung)
	term(t, hung)
	watchWithLeader(t, hung, "quiet")
}

func TestStallOfAllDisksKeepsLeaderWatchesRenewalsAndReads(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	follower := c.Followers(t)[0]
	lease := grant(t, follower, 5)
	before := term(t, follower)
	var watches []clientv3.WatchChan
	for _, s := range c.Members {
		s.WaitForOwnVersion(t, limit)
		s.WaitReady(t)
		watches = append(watches, watchWithLeader(t, s, "term"))
	}
	harness.SetFsyncTime(harness.Hung, c.Members...)
	startWrites(t, writeInterval, c.Members...)
	renewFor(t, follower, lease, 11*time.Second)
	for _, s := range c.Members {
		_, err := s.SingleClient(t).Get(clientv3.WithRequireLeader(ctx(t)), "term")
		harness.Fatal(t, err)
	}

	harness.SetFsyncTime(0, c.Members...)
	harness.Equal(t, "term", term(t, follower), before)
	for _, watch := range watches {
		harness.Equal(t, "events", len((<-watch).Events), 1)
	}
}

func TestLeaseThatExpiresDuringAStallIsNeverRenewed(t *testing.T) {
	t.Parallel()
	s := start(t, 1).Members[0]
	client := s.SingleClient(t)
	kept := grant(t, s, 5)
	expiring := grant(t, s, 3)
	harness.SetFsyncTime(harness.Hung, s)
	renewFor(t, s, kept, 5*time.Second)
	renewal, call := make(chan error, 1), ctx(t)
	go func() {
		err := rpctypes.ErrTimeout
		for err == rpctypes.ErrTimeout {
			_, err = client.KeepAliveOnce(call, expiring)
		}
		renewal <- err
	}()
	// The stall outlasts the timeout of the revocation.
	renewFor(t, s, kept, requestTimeout+2*time.Second)

	harness.SetFsyncTime(0, s)
	harness.Equal(t, "error", <-renewal, error(rpctypes.ErrLeaseNotFound))
	renewFor(t, s, kept, time.Second)
}

func TestSlowLeaderDoesNotRenewALeaseThatAFollowerHasRevoked(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	leader := c.Leader(t)
	follower := c.Followers(t)[0]
	harness.SetFsyncTime(300*time.Millisecond, leader)
	for range 3 {
		for _, s := range []*harness.Server{leader, follower} {
			lease := grant(t, leader, 60)
			_, err := follower.SingleClient(t).Revoke(ctx(t), lease)
			harness.Fatal(t, err)
			_, err = s.SingleClient(t).KeepAliveOnce(ctx(t), lease)
			harness.Equal(t, "error at "+s.Name, err, error(rpctypes.ErrLeaseNotFound))
		}
	}
}

func TestHungFollowerBesideADeadOneKeepsLeaderAndRenewals(t *testing.T) {
	t.Parallel()
	c := start(t, 4)
	leader := c.Leader(t)
	followers := c.Followers(t)
	before := term(t, leader)
	lease := grant(t, leader, 5)
	followers[0].Kill(t)
	harness.SetFsyncTime(harness.Hung, followers[1])
	startWrites(t, writeInterval, leader)
	renewFor(t, followers[2], lease, requestTimeout)
	followers[1].WaitForPage(t, "/readyz", http.StatusServiceUnavailable, "the disk is stalled")
	renewFor(t, followers[2], lease, 5*time.Second)

	harness.SetFsyncTime(0, followers[1])
	harness.Equal(t, "term", term(t, leader), before)
}

func TestSlowDisksKeepLeaderAndRenewals(t *testing.T) {
	t.Parallel()
	for name, disks := range map[string]struct{ leader, followers, writeInterval time.Duration }{
		"alike":         {4 * time.Second, 4 * time.Second, writeInterval},
		"slower leader": {2900 * time.Millisecond, 1600 * time.Millisecond, writeInterval},
		"sparse writes": {2900 * time.Millisecond, 1600 * time.Millisecond, 5 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := start(t, 3)
			leader := c.Leader(t)
			followers := c.Followers(t)
			before := term(t, leader)
			lease := grant(t, leader, 5)
			harness.SetFsyncTime(disks.followers, followers...)
			harness.SetFsyncTime(disks.leader, leader)
			startWrites(t, disks.writeInterval, leader)
			renewFor(t, followers[0], lease, 15*time.Second)
			harness.SetFsyncTime(0, c.Members...)
			harness.Equal(t, "term", term(t, leader), before)
		})
	}
}

func TestLeaderIsElectedBesideASlowFollower(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	followers := c.Followers(t)
	harness.SetFsyncTime(2500*time.Millisecond, followers[1])
	startWrites(t, writeInterval, followers[0])
	before := term(t, followers[1])
	c.Leader(t).Kill(t)
	harness.Equal(t, "a put succeeds in a new term", term(t, followers[0]) > before, true)
}

func TestLargeValuesShareTheFsyncsOfASlowDisk(t *testing.T) {
	t.Parallel()
	const puts = 12
	const fsyncs = "etcd_disk_wal_fsync_duration_seconds_count"
	s := start(t, 1).Members[0]
	kv := pb.NewKVClient(s.Conn(t))
	term(t, s)
	before := s.Metric(t, fsyncs)
	harness.SetFsyncTime(1500*time.Millisecond, s)
	var group sync.WaitGroup
	for range puts {
		// On a busy machine a put can time out, and is stored nevertheless.
		group.Go(func() { _, _ = kv.Put(ctx(t), &pb.PutRequest{Key: []byte("large"), Value: make([]byte, 1<<20)}) })
		// Puts that arrive together share an fsync anyway.
		time.Sleep(100 * time.Millisecond)
	}
	group.Wait()
	s.WaitForPage(t, "/metrics", http.StatusOK, fmt.Sprintf("\netcd_mvcc_put_total %d\n", puts+1))
	if count := s.Metric(t, fsyncs) - before; count > puts/2 {
		t.Errorf("%d puts took %v fsyncs", puts, count)
	}
}

func TestMoveLeaderSucceedsOnSlowDisks(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	leader := c.Leader(t)
	target := c.Followers(t)[0]
	harness.SetFsyncTime(600*time.Millisecond, c.Members...)
	startWrites(t, writeInterval, leader)
	term(t, target)
	_, err := pb.NewMaintenanceClient(leader.Conn(t)).MoveLeader(ctx(t), &pb.MoveLeaderRequest{TargetID: target.ID(t)})
	harness.Fatal(t, err)
	harness.Equal(t, "leader", c.Leader(t).Name, target.Name)
}

func TestSlowLeaderOfEtcdsStaysUntilItIsCutOff(t *testing.T) {
	t.Parallel()
	c := harness.PrepareCluster(t, 3)
	c.UseBinary(harness.Etcd(t, "3.7"))
	c.StartOnSlowDisks(t)
	c.WaitForVersion(t, "3.7")
	leader := c.Members[0]
	leader.SwapToCastd(t)
	c.MakeLeader(t, leader)
	lease := grant(t, leader, 60)
	changes := leader.Metric(t, "etcd_server_leader_changes_seen_total")
	harness.SetFsyncTime(2200*time.Millisecond, c.Members...)
	startWrites(t, writeInterval, leader)
	renewFor(t, leader, lease, 12*time.Second)
	harness.Equal(t, "leader changes", leader.Metric(t, "etcd_server_leader_changes_seen_total"), changes)

	for _, s := range c.Members[1:] {
		s.Pause(t)
	}
	// The last confirmation of the leader is valid for half an election timeout.
	time.Sleep(time.Second)
	if _, err := leader.SingleClient(t).KeepAliveOnce(harness.Context(t, requestTimeout), lease); err == nil {
		t.Error("a leader without a majority has renewed a lease")
	}
	leader.WaitForPage(t, "/metrics", http.StatusOK, "\netcd_server_is_leader 0")
}

func TestEtcdLeaderCountsTheHeartbeatResponsesOfAStalledFollower(t *testing.T) {
	t.Parallel()
	for _, version := range []string{"3.5", "3.7"} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			c := harness.PrepareCluster(t, 3)
			c.UseBinary(harness.Etcd(t, version))
			c.StartOnSlowDisks(t)
			c.WaitForVersion(t, version)
			leader := c.Members[0]
			hung := c.Members[1]
			hung.SwapToCastd(t)
			c.MakeLeader(t, leader)
			harness.SetFsyncTime(harness.Hung, hung)
			term(t, leader)
			hung.WaitForPage(t, "/readyz", http.StatusServiceUnavailable, "the disk is stalled")
			c.Members[2].Kill(t)
			_, err := leader.SingleClient(t).Get(ctx(t), "term")
			harness.Fatal(t, err)

			harness.SetFsyncTime(0, hung)
			term(t, hung)
		})
	}
}
