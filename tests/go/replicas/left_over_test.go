package replicas

import (
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A leftOver is a member that has joined a cluster, and is unreachable while the founder is restored. The
// restored cluster has the same id, since it has the same founder.
type leftOver struct {
	isReplica, leads, restarts bool
}

func (l leftOver) run(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1, "--max-learners=2")
	founder, flags := c.Members[0], []string(nil)
	if l.isReplica {
		flags = append(flags, serves)
	}
	left := c.Grow(t, 1, flags...)[0]
	if l.leads {
		c.MakeLeader(t, left)
	}
	client := founder.SingleClient(t)
	backup := founder.Backup(t)
	for range 30 {
		put(t, client, "key", "old history")
	}
	left.WaitReady(t)
	kv := pb.NewKVClient(left.Conn(t))
	if l.restarts {
		left.Kill(t)
	} else {
		left.Pause(t)
	}
	c.Forget(left)
	c.Restore(t, backup, []string{harness.ToolPath("castutl")}, harness.BumpFlags...)
	c.StartAll(t)
	revision := put(t, client, "key", "new history")
	if l.restarts {
		left.Launch(t)
	} else {
		left.Resume(t)
	}

	// The passing of time is the scenario: it covers the member's campaigns.
	for returned := time.Now(); time.Since(returned) < 4*time.Second; time.Sleep(10 * time.Millisecond) {
		if read, err := kv.Range(harness.Context(t, 300*time.Millisecond), &pb.RangeRequest{Key: []byte("key")}); err == nil {
			t.Fatalf("a linearizable read gives %s", harness.FormatKVs(read.Kvs))
		}
		_, err := kv.Put(harness.Context(t, 100*time.Millisecond), &pb.PutRequest{Key: []byte("key")})
		harness.Equal(t, "a put at the member fails", err != nil, true)
	}
	harness.Equal(t, "the restored member has exited", founder.Exited(), false)
	harness.Equal(t, "the next revision", put(t, client, "key", "next"), revision+1)
}

// With one vote, the left-over member would lead the restored members, and replace their history.
func TestLeftOverVoterGetsNoVoteWhileARestoredMemberIsDown(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 2)
	first, second := c.Members[0], c.Members[1]
	backup := first.Backup(t)
	left := c.Grow(t, 1)[0]
	c.MakeLeader(t, left)
	c.MakeLeader(t, first)
	c.MakeLeader(t, left)
	put(t, left.SingleClient(t), "key", "old history")
	left.Kill(t)
	c.Forget(left)
	c.Restore(t, backup, []string{harness.ToolPath("castutl")}, harness.BumpFlags...)
	c.StartAll(t)
	revision := put(t, first.SingleClient(t), "key", "new history")
	second.Kill(t)
	left.Launch(t)
	harness.Eventually(t, limit, "the left-over member has campaigned eight times", func() error {
		if strings.Count(first.Log(t), "its sender is not a member") < 8 {
			return harness.ErrNotYet
		}
		return nil
	})
	second.Restart(t)
	harness.Equal(t, "the next revision", put(t, first.SingleClient(t), "key", "next"), revision+1)
}

func TestMemberThatARestoreHasLeftOverServesNothing(t *testing.T) {
	t.Run("paused replica", leftOver{isReplica: true}.run)
	t.Run("restarted replica", leftOver{isReplica: true, restarts: true}.run)
	t.Run("paused follower", leftOver{}.run)
	t.Run("restarted follower", leftOver{restarts: true}.run)
	t.Run("paused leader", leftOver{leads: true}.run)
}
