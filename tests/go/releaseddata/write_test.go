//go:build fixtures

package releaseddata

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// release is the commit of the binary that writes the fixtures.
var release = os.Getenv("CASTD_RELEASE")

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func peerURLs(number int) []string { return []string{"http://" + peerAddr(number)} }

// writeEveryOperation returns a learner that it has added. It uses three peer addresses from firstPeer on.
func writeEveryOperation(t *testing.T, s *harness.Server, name string, firstPeer int) uint64 {
	c, ctx := s.SingleClient(t), harness.Context(t, timeout)
	kept, revoked := must(c.Grant(ctx, 1_000_000)).ID, must(c.Grant(ctx, 1000)).ID
	must(c.Put(ctx, "k", name))
	must(c.Put(ctx, "deleted", name))
	deleted := must(c.Delete(ctx, "deleted")).Header.Revision
	must(c.Put(ctx, name, "leased", clientv3.WithLease(kept)))
	must(c.Put(ctx, "revoked", name, clientv3.WithLease(revoked)))
	must(c.Revoke(ctx, revoked))
	must(c.Txn(ctx).If(clientv3.Compare(clientv3.Value("k"), "=", name)).Then(clientv3.OpPut("k", "txn")).Commit())
	// The second compaction leaves history that is in the checkpoint.
	must(c.Compact(ctx, min(deleted, 6), clientv3.WithCompactPhysical()))

	alarms := pb.NewMaintenanceClient(s.Conn(t))
	must(alarms.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}))
	if _, err := c.Put(ctx, "refused", name); err == nil {
		t.Fatal("the alarm has no effect")
	}
	must(alarms.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 1, Alarm: pb.AlarmType_NOSPACE}))
	if release != format1 {
		must(c.UserAdd(ctx, name, "x"))
	}

	must(c.MemberRemove(ctx, must(c.MemberAddAsLearner(ctx, peerURLs(firstPeer))).Member.ID))
	learner := must(c.MemberAddAsLearner(ctx, peerURLs(firstPeer+1))).Member.ID
	if _, err := c.MemberAddAsLearner(ctx, peerURLs(firstPeer+2)); err == nil {
		t.Fatal("a second learner was accepted")
	}
	must(c.MemberUpdate(ctx, learner, peerURLs(firstPeer+2)))
	return learner
}

// writeCheckpoint writes every operation, and then large entries without effect until a checkpoint is due.
func writeCheckpoint(t *testing.T, s *harness.Server) {
	c, ctx := s.SingleClient(t), harness.Context(t, timeout)
	learner := writeEveryOperation(t, s, "checkpoint", 10)
	manifest := filepath.Join(s.DataDir(), "member/snap/manifest")
	before := string(must(os.ReadFile(manifest)))
	harness.Eventually(t, timeout, "a checkpoint is written", func() error {
		must(c.Txn(ctx).Else(clientv3.OpPut("never", string(make([]byte, 1<<20)))).Commit())
		if string(must(os.ReadFile(manifest))) == before {
			return errors.New("the manifest is the same")
		}
		return nil
	})
	must(c.MemberRemove(ctx, learner))
}

func pack(t *testing.T, s *harness.Server, fixture string) {
	run(t, "tar", "-czf", "testdata/"+fixture+".tar.gz", "--exclude=*.spare", "-C", s.DataDir(), "member")
}

func record(t *testing.T, s *harness.Server, fixture string) {
	harness.Fatal(t, os.WriteFile("testdata/"+fixture+".txt", []byte(state(t, s, release)), 0o644))
}

func TestWriteOneMember(t *testing.T) {
	s := prepare(t, 1).Members[0]
	s.Restart(t)
	writeCheckpoint(t, s)
	writeEveryOperation(t, s, "log", 20)
	record(t, s, release)
	s.Kill(t)
	pack(t, s, release)
}

func TestWriteThreeMembers(t *testing.T) {
	t.Run("data", writeThreeMembers)
	for name, order := range startOrders {
		t.Run(name, func(t *testing.T) { record(t, startThree(t, release, order).Members[0], release+"-"+name) })
	}
}

func writeThreeMembers(t *testing.T) {
	members := prepare(t, 3).Members
	leader, follower, late := members[0], members[1], members[2]
	follower.Launch(t)
	leader.Restart(t)
	c, ctx := leader.SingleClient(t), harness.Context(t, timeout)
	writeCheckpoint(t, leader)
	id := must(c.MemberAddAsLearner(ctx, []string{late.PeerURL()})).Member.ID
	late.Launch(t)
	harness.Eventually(t, timeout, "the learner is promoted", func() error {
		_, err := c.MemberPromote(ctx, id)
		return err
	})
	late.WaitReady(t)
	late.Kill(t)
	if must(leader.Status()).Leader != leader.ID(t) {
		must(follower.SingleClient(t).MoveLeader(ctx, leader.ID(t)))
	}
	learner := writeEveryOperation(t, leader, "log", 20)
	follower.Kill(t)
	// These reach the leader's log before it steps down, and get no answer.
	briefly := func() context.Context { return harness.Context(t, 200*time.Millisecond) }
	_, _ = c.Put(briefly(), "uncommitted", "v")
	_, _ = c.MemberUpdate(briefly(), learner, peerURLs(30))
	_, _ = c.MemberRemove(briefly(), learner)
	leader.Kill(t)
	for _, s := range members {
		pack(t, s, release+"-"+s.Name)
	}
}
