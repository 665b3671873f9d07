package mixed

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const quarantined = "castd: this member is quarantined: its data differs from that of a majority"

// diverge sends a transaction that, before 3.7, only the etcd that proposes it refuses.
func diverge(t *testing.T, s *harness.Server) {
	t.Helper()
	_, err := s.SingleClient(t).Txn(ctx(t)).Then(clientv3.OpPut(s.Name, ""), clientv3.OpGet("k", clientv3.WithRev(9999))).Commit()
	harness.WantError(t, err, codes.OutOfRange, "etcdserver: mvcc: required revision is a future revision")
}

// startQuarantined returns a cluster whose first member runs castd, and differs from both others.
func startQuarantined(t *testing.T, flags ...string) (c *harness.Cluster, ours, first, second *harness.Server) {
	c = harness.StartEtcds(t, "3.6", 3, flags...)
	ours, first, second = c.Members[0], c.Members[1], c.Members[2]
	ours.SwapToCastd(t)
	diverge(t, first)
	diverge(t, second)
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
	c := harness.StartEtcds(t, "3.6", 3)
	ours, etcd := c.Members[0], c.Members[1]
	ours.SwapToCastd(t)
	harness.Equal(t, "compared before serving", ours.Metric(t, "castd_peer_hash_comparisons_total") > 0, true)
	c.MakeLeader(t, ours)
	watch, err := pb.NewWatchClient(ours.Conn(t)).Watch(ctx(t))
	harness.Fatal(t, err)
	for diverged, s := range c.Members {
		wantStatus(t, ours, "/readyz", 200)
		diverge(t, s)
		if s == ours {
			wantSameState(t, c)
		}
		waitUntil(t, "the difference is counted", func() bool { return ours.Metric(t, "castd_peers_diverged") == float64(diverged) })
	}
	_, err = watch.Recv()
	harness.WantError(t, err, codes.Unavailable, quarantined)
	waitUntil(t, "an etcd leads", func() bool { return c.Leader(t) != ours })
	wantText(t, ours.Log(t), "data differs from that of remote peer", fmt.Sprintf("castctl member remove %x", ours.ID(t)))
	wantText(t, check(t, etcd, 1), "FAIL hashes")
	harness.Equal(t, "alarms", ctl(t, ours, 0, "alarm list"), "")
	wantText(t, ctl(t, ours, 0, "snapshot save "+t.TempDir()+"/backup"), "Warning: "+quarantined)

	// The state is read from the disk: with one peer, no comparison could find a majority.
	c.Members[2].Stop(t)
	ours.Kill(t)
	wantText(t, run(t, 0, harness.ToolPath("castutl"), "export", "--data-dir", ours.DataDir(), "--output", t.TempDir()+"/out"), "is quarantined")
	ours.SetFlags("--feature-gates=InitialCorruptCheck=true", "--enable-v2")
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

	c.Members[2].Restart(t)
	ours.Stop(t)
	run(t, 0, harness.ToolPath("castutl"), "lift-quarantine", "--data-dir", ours.DataDir())
	ours.Restart(t)
	waitUntil(t, "castd has compared again", func() bool { return ours.Metric(t, "castd_peers_diverged") == 2 })
	wantStatus(t, ours, "/readyz", 200)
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

// With castd's snapshot, the third member would make castd's data the majority's.
func TestMemberThatNoPeerAgreesWithLeavesLeadingToEtcd(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3, shortLog("3.6")...)
	ours, etcd, lagging := c.Members[0], c.Members[1], c.Members[2]
	ours.SwapToCastd(t)
	c.MakeLeader(t, ours)
	lagging.Stop(t)
	diverge(t, etcd)
	waitForLog(t, ours, "data differs from other members: transferring the leadership")
	waitUntil(t, "etcd leads", func() bool { return etcd.Metric(t, "etcd_server_is_leader") == 1 })
	wantStatus(t, ours, "/readyz", 200)

	write(t, etcd, 130, 100)
	etcd.Stop(t)
	lagging.Launch(t)
	waitForLog(t, ours, "not sending a snapshot")
	ours.Stop(t)
	ours.Restart(t)
	put(t, ours.SingleClient(t), "castd", "leads again")
}

func TestMemberThatAMajorityHasAgreedWithGoesOnLeading(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3, "--strict-reconfig-check=false")
	ours, wrong, right := c.Members[0], c.Members[1], c.Members[2]
	ours.SwapToCastd(t)
	diverge(t, wrong)
	waitForComparisons := func(more float64) {
		goal := ours.Metric(t, "castd_peer_hash_comparisons_total") + more
		waitUntil(t, "castd has compared", func() bool { return ours.Metric(t, "castd_peer_hash_comparisons_total") >= goal })
	}
	waitForComparisons(4)
	c.MakeLeader(t, ours)
	_, err := ours.SingleClient(t).MemberRemove(ctx(t), right.ID(t))
	harness.Fatal(t, err)
	right.WaitForExit(t)
	waitForComparisons(2)
	harness.Equal(t, "castd has handed over", strings.Contains(ours.Log(t), "data differs from other members"), false)
}

func TestMemberThatIsSwappedLastIsCompared(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3)
	last := c.Members[2]
	diverge(t, last)
	c.Members[0].SwapToCastd(t)
	c.Members[1].SwapToCastd(t)
	last.Stop(t)
	last.UseBinary(castd())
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
