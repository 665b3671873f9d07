package mixedclusters

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const initialCheck = "--feature-gates=InitialCorruptCheck=true"

const quarantined = "castd: this member is quarantined: its data differs from that of a majority"

// diverge sends a transaction that, before 3.7, only the etcd that proposes it refuses.
func diverge(t *testing.T, s *harness.Server) {
	t.Helper()
	_, err := s.SingleClient(t).Txn(ctx(t)).Then(clientv3.OpPut(s.Name, ""), clientv3.OpGet("k", clientv3.WithRev(9999))).Commit()
	harness.WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
}

// startWithDamage returns a cluster of etcds whose first member is stopped, and has a wrong value.
func startWithDamage(t *testing.T, flags ...string) (c *harness.Cluster, wrong, first, second *harness.Server) {
	c = harness.StartEtcds(t, "3.6", 3, flags...)
	wrong, first, second = c.Members[0], c.Members[1], c.Members[2]
	put(t, wrong.SingleClient(t), "damaged", "RIGHT-VALUE")
	wrong.Stop(t)
	wrong.DamageEtcd(t, "RIGHT-VALUE", "WRONG-VALUE")
	return c, wrong, first, second
}

// startQuarantined returns a cluster whose first member runs castd, and differs from both others.
func startQuarantined(t *testing.T, flags ...string) (c *harness.Cluster, ours, first, second *harness.Server) {
	c, ours, first, second = startWithDamage(t, flags...)
	ours.UseBinary(harness.Binary())
	launch(t, ours)
	waitUntil(t, "castd is quarantined", func() bool { return ours.Metric(t, "castd_quarantined") == 1 })
	return c, ours, first, second
}

func wantStatus(t *testing.T, s *harness.Server, path string, code int) {
	t.Helper()
	reply, err := s.Get(path)
	harness.Fatal(t, err)
	harness.Equal(t, path+": "+reply.Body, reply.Code, code)
}

// launch starts a member that may serve no keys, and waits until it accepts clients.
func launch(t *testing.T, s *harness.Server) {
	t.Helper()
	starts := func() int { return strings.Count(s.Log(t), "ready to serve client requests") }
	before := starts()
	s.Launch(t)
	waitUntil(t, s.Name+" accepts clients", func() bool { return starts() > before })
}

func TestMemberThatDiffersFromAMajorityServesNoKeys(t *testing.T) {
	t.Parallel()
	c, ours, etcd, second := startWithDamage(t)
	second.Stop(t)
	ours.UseBinary(harness.Binary())
	ours.Restart(t)
	harness.Equal(t, "differing peers before serving", ours.Metric(t, "castd_peers_diverged"), 1)
	wantStatus(t, ours, "/readyz", 200)
	c.MakeLeader(t, ours)
	watch, err := pb.NewWatchClient(ours.Conn(t)).Watch(ctx(t))
	harness.Fatal(t, err)
	second.Restart(t)
	_, err = watch.Recv()
	harness.WantError(t, err, codes.Unavailable, quarantined)
	waitUntil(t, "an etcd leads", func() bool { return c.Leader(t) != ours })
	wantText(t, ours.Log(t), "data differs from that of remote peer", fmt.Sprintf("replace member %x", ours.ID(t)), "castd join",
		"follow QUARANTINE.md")
	wantText(t, check(t, etcd, 1), "FAIL hashes", quarantined)
	ctl(t, ours, 0, "endpoint hashkv")
	wantText(t, ctl(t, ours, 0, "--endpoints "+etcd.URL()+" get damaged"), "RIGHT-VALUE")
	slow := harness.StartProxy(t, etcd)
	slow.SetSetupTime(time.Second)
	ctl(t, ours, 0, "--endpoints "+strings.Replace(etcd.URL(), etcd.Addr, slow.Addr, 1)+" put elsewhere value")
	harness.Equal(t, "alarms", ctl(t, ours, 0, "alarm list"), "")
	wantText(t, ctl(t, ours, 0, "snapshot save "+t.TempDir()+"/backup"), "Warning: "+quarantined)

	// The state is read from the disk: with one peer, no comparison could find a majority.
	second.Stop(t)
	ours.Kill(t)
	wantText(t, check(t, ours, 1), "FAIL directory     "+quarantined)
	wantText(t, run(t, 0, harness.ToolPath("castutl"), "export", "--data-dir", ours.DataDir(), "--output", t.TempDir()+"/out"), "is quarantined")
	wantText(t, run(t, 1, harness.ToolPath("castutl"), "export", "--data-dir", ours.DataDir(), "--in-place"), "etcd would serve its data")
	ours.SetFlags(initialCheck, "--enable-v2")
	launch(t, ours)
	kv := pb.NewKVClient(ours.Conn(t))
	_, err = kv.Range(ctx(t), &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	harness.WantError(t, err, codes.Unavailable, quarantined)
	_, err = kv.Put(ctx(t), &pb.PutRequest{Key: []byte("k")})
	harness.WantError(t, err, codes.Unavailable, quarantined)
	wantText(t, v2(t, ours, "GET", "k"), quarantined)
	for path, code := range map[string]int{"/readyz": 503, "/health": 503, "/livez": 200, "/health?serializable=true": 200} {
		wantStatus(t, ours, path, code)
	}
	put(t, etcd.SingleClient(t), "castd", "is part of the quorum")

	second.RestartWith(t, initialCheck)
	ours.Stop(t)
	run(t, 0, harness.ToolPath("castutl"), "lift-quarantine", "--data-dir", ours.DataDir())
	ours.Restart(t)
	waitUntil(t, "castd has compared again", func() bool { return ours.Metric(t, "castd_peers_diverged") == 2 })
	wantStatus(t, ours, "/readyz", 200)
	wantText(t, check(t, etcd, 1), fmt.Sprintf("%q differs from a majority", ours.Name))
	wantText(t, ctl(t, etcd, 0, "top --count 1"), "the members have different data")
}

func TestQuarantinedMemberWithTheOnlyWholeLogHandsItOver(t *testing.T) {
	t.Parallel()
	c, ours, first, second := startQuarantined(t)
	second.Stop(t)
	put(t, first.SingleClient(t), "key", "acknowledged")
	first.Kill(t)
	second.Restart(t)
	waitUntil(t, "etcd leads", func() bool { return c.Leader(t) == second })
	wantText(t, ours.Log(t), "data differs from other members: transferring the leadership")
	found := retry(t, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return second.SingleClient(t).Get(ctx, "key")
	})
	harness.Equal(t, "keys", harness.FormatKeys(found.Kvs), "key")
}

func TestLeaderThatDiffersWithoutAMajorityGoesOnLeading(t *testing.T) {
	t.Parallel()
	c, wrong, ours, lagging := startWithDamage(t, shortLog("3.6")...)
	wrong.Restart(t)
	lagging.Stop(t)
	ours.SwapToCastd(t)
	c.MakeLeader(t, ours)
	waitUntil(t, "the difference is counted", func() bool { return ours.Metric(t, "castd_peers_diverged") == 1 })
	wantText(t, ctl(t, ours, 0, "top --count 1"), "\n  the members have different data")
	write(t, ours, 130, 100)
	lagging.Restart(t)
	wantText(t, ours.Log(t), "sending snapshot")
	wantText(t, ctl(t, lagging, 0, "get damaged"), "RIGHT-VALUE")
}

func TestMembersThatAllDifferGoOnServing(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3)
	ours := c.Members[0]
	ours.SwapToCastd(t)
	for diverged, s := range c.Members {
		diverge(t, s)
		waitUntil(t, "the difference is counted", func() bool { return ours.Metric(t, "castd_peers_diverged") == float64(diverged) })
	}
	wantStatus(t, ours, "/readyz", 200)
	wantText(t, check(t, c.Members[1], 1), fmt.Sprintf("%q has no majority", ours.Name))
}

func TestInitialCheckWaitsForAMajorityOrTheOperator(t *testing.T) {
	t.Parallel()
	_, wrong, first, second := startWithDamage(t)
	second.Stop(t)
	// It catches up from etcd's log: a snapshot would repair it.
	wrong.UseBinary(harness.Binary())
	wrong.Restart(t)
	first.SwapToCastd(t)
	wrong.CatchUp(t)
	first.Kill(t)
	wrong.Kill(t)
	for _, s := range []*harness.Server{wrong, first, second} {
		s.UseBinary(harness.Binary())
		s.SetFlags(initialCheck)
	}
	wrong.Launch(t)
	launch(t, first)
	wantStatus(t, first, "/readyz", 503)
	wantText(t, ctl(t, first, 1, "put key value"), "quarantined until a majority agrees")
	first.Stop(t)
	run(t, 0, harness.ToolPath("castutl"), "lift-quarantine", "--data-dir", first.DataDir())
	first.Restart(t)
	waitForLog(t, wrong, "waiting for a majority")

	second.Restart(t)
	harness.Equal(t, "exit code", wrong.WaitForExit(t).ExitCode(), 1)
	wantText(t, wrong.Log(t), "found data inconsistency with peers")
	wantText(t, ctl(t, second, 0, "get damaged"), "RIGHT-VALUE")
}

// startWaiting returns two castds that differ and wait for a majority, and a stopped etcd that needs a snapshot.
func startWaiting(t *testing.T) (wrong, right, lagging *harness.Server) {
	_, wrong, right, lagging = startWithDamage(t)
	lagging.Stop(t)
	wrong.Restart(t)
	put(t, right.SingleClient(t), "missed", "by one member")
	wrong.CatchUp(t)
	// After a clean stop, etcd's database has the missed entry, so castd's log begins behind it.
	for _, s := range []*harness.Server{wrong, right} {
		s.Stop(t)
	}
	for _, s := range []*harness.Server{wrong, right} {
		s.UseBinary(harness.Binary())
		s.SetFlags(initialCheck)
		s.Launch(t)
	}
	waitForLog(t, wrong, "waiting for a majority")
	waitForLog(t, right, "waiting for a majority")
	wantText(t, right.Log(t), "follow 'If no majority agrees' in QUARANTINE.md")
	return wrong, right, lagging
}

func TestLaggingVoterEndsTheWaitForAMajority(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"etcd", "castd"} {
		t.Run(program, func(t *testing.T) {
			t.Parallel()
			wrong, right, lagging := startWaiting(t)
			if program == "castd" {
				lagging.UseBinary(harness.Binary())
			}
			lagging.SetFlags(initialCheck)
			lagging.Launch(t)
			waitForLog(t, right, "the quarantine has ended")
			lagging.WaitReady(t)
			harness.Equal(t, "exit code", wrong.WaitForExit(t).ExitCode(), 1)
			wantText(t, ctl(t, lagging, 0, "get damaged"), "RIGHT-VALUE")
		})
	}
}

func TestWaitingMemberSendsNoSnapshotAfterARestart(t *testing.T) {
	t.Parallel()
	wrong, right, lagging := startWaiting(t)
	right.Kill(t)
	wrong.Kill(t)
	wrong.Launch(t)
	lagging.UseBinary(harness.Binary())
	lagging.Launch(t)
	waitForLog(t, wrong, "not sending a snapshot")
	right.Launch(t)
	lagging.WaitReady(t)
	wantText(t, ctl(t, lagging, 0, "get damaged"), "RIGHT-VALUE")
}

func TestMemberThatIsSwappedLastIsCompared(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3)
	last := c.Members[2]
	diverge(t, last)
	c.Members[0].SwapToCastd(t)
	c.Members[1].SwapToCastd(t)
	last.Stop(t)
	last.UseBinary(harness.Binary())
	launch(t, last)
	waitUntil(t, "the member is quarantined", func() bool { return last.Metric(t, "castd_quarantined") == 1 })
}

func TestQuarantinedMemberSendsNoSnapshotAndRecoversByOne(t *testing.T) {
	t.Parallel()
	c, ours, first, second := startQuarantined(t, shortLog("3.6")...)
	second.Stop(t)
	write(t, first, 130, 100)
	first.Stop(t)
	second.Launch(t)
	waitForLog(t, ours, "data differs from other members: not sending a snapshot")
	ours.Stop(t)
	first.Restart(t)
	second.WaitReady(t)
	harness.Equal(t, "castd has sent a snapshot", strings.Contains(ours.Log(t), "sending snapshot"), false)

	write(t, c.Leader(t), 130, 100)
	// A leader keeps its log for a while after it has sent a snapshot.
	for _, s := range []*harness.Server{first, second} {
		s.Stop(t)
		s.Launch(t)
	}
	c.WaitHealthy(t)
	launch(t, ours)
	waitForLog(t, ours, "the quarantine has ended")
	wantSameState(t, c)
}
