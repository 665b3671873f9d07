package littlememory

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const keyMemoryFull = "castd: the keys and their history fill this member's memory: delete keys and compact, or raise its memory limit"

func TestHistoryOfALongKeyMayBeLargerThanTheMemory(t *testing.T) {
	s := startLimited(t)
	c, ctx, long := s.Client(t), harness.Context(t, 5*time.Minute), strings.Repeat("k", 1_000_000)
	const puts = limitBytes/1_000_000 + 50
	for range puts {
		_, err := c.Put(ctx, long, "")
		harness.Fatal(t, err)
	}
	s.Kill(t)
	s.Restart(t)
	found, err := s.Client(t).Get(ctx, long, clientv3.WithRev(puts/2))
	harness.Fatal(t, err)
	harness.Equal(t, "version", found.Kvs[0].Version, puts/2-1)
}

func TestKeysBeyondTheMemoryAreRefusedUntilOthersAreCompacted(t *testing.T) {
	s := startLimited(t)
	c, ctx := s.Client(t), harness.Context(t, 5*time.Minute)
	var err error
	for n := 0; err == nil; n++ {
		_, err = c.Put(ctx, fmt.Sprint("k", n, strings.Repeat("-", 500_000)), "")
	}
	harness.WantError(t, err, codes.ResourceExhausted, keyMemoryFull)
	s.Kill(t)
	s.Restart(t)
	c = s.Client(t)
	alarms, err := c.AlarmList(ctx)
	harness.Fatal(t, err)
	harness.Equal(t, "alarms", len(alarms.Alarms), 0)
	deleted, err := c.Delete(ctx, "k", clientv3.WithPrefix())
	harness.Fatal(t, err)
	_, err = c.Compact(ctx, deleted.Header.Revision, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	_, err = c.Put(ctx, "k", "")
	harness.Fatal(t, err)
}

func TestLogOfSmallTransactionsIsReplayedInLittleMemory(t *testing.T) {
	s := startLimited(t)
	c, ctx := s.Client(t), harness.Context(t, 10*time.Minute)
	var puts []clientv3.Op
	for n := range 128 {
		puts = append(puts, clientv3.OpPut(fmt.Sprint(n), ""))
	}
	const transactions = 12_000
	for n := range transactions {
		done, err := c.Txn(ctx).Then(puts...).Commit()
		harness.Fatal(t, err)
		if n%100 == 0 {
			_, err = c.Compact(ctx, done.Header.Revision)
			harness.Fatal(t, err)
		}
	}
	s.Kill(t)
	s.Restart(t)
	found, err := s.Client(t).Get(ctx, "0")
	harness.Fatal(t, err)
	harness.Equal(t, "version", found.Kvs[0].Version, transactions)
}

func TestLargerReplicaRefusesKeysThatWouldFillAVoter(t *testing.T) {
	c := harness.PrepareCluster(t, 1, "--max-learners=2")
	voter, ctx := c.Members[0], harness.Context(t, 5*time.Minute)
	voter.LimitMemory(t, 128<<20)
	c.StartAll(t)
	replica := c.Grow(t, 1, "--serve-as-learner")[0]
	client := replica.SingleClient(t)
	var err error
	for n := 0; err == nil; n++ {
		_, err = client.Put(ctx, fmt.Sprint("k", n, strings.Repeat("-", 500_000)), "")
	}
	harness.WantError(t, err, codes.ResourceExhausted, keyMemoryFull)
	const limit = "castd_key_memory_max_bytes"
	harness.Equal(t, limit, replica.Metric(t, limit), voter.Metric(t, limit))

	replica.Kill(t)
	replica.Restart(t)
	_, err = replica.SingleClient(t).Put(ctx, "k", "")
	harness.WantError(t, err, codes.ResourceExhausted, keyMemoryFull)
	alarms, err := voter.SingleClient(t).AlarmList(ctx)
	harness.Fatal(t, err)
	harness.Equal(t, "alarms", len(alarms.Alarms), 0)
	_, err = voter.SingleClient(t).Delete(ctx, "k", clientv3.WithPrefix())
	harness.Fatal(t, err)
}
