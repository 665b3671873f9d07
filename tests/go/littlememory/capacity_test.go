package littlememory

import (
	"fmt"
	"math"
	"slices"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// BenchmarkCapacity reports how many puts a follower accepts within a memory limit. Use -benchtime 1x.
func BenchmarkCapacity(b *testing.B) {
	for _, mebibytes := range []int64{256, 1024} {
		b.Run(fmt.Sprintf("%dMiB/changes", mebibytes), func(b *testing.B) { measureCapacity(b, mebibytes<<20, 1000) })
		b.Run(fmt.Sprintf("%dMiB/keys", mebibytes), func(b *testing.B) { measureCapacity(b, mebibytes<<20, math.MaxInt) })
	}
}

// measureCapacity fails unless the full follower survives a snapshot and a deletion of all keys.
func measureCapacity(b *testing.B, bytes int64, distinctKeys int) {
	const putsPerTransaction, retainedEntries = 1000, 50
	c := harness.PrepareCluster(b, 3, slices.Concat(flags, []string{"--quota-backend-bytes=8000000000",
		fmt.Sprint("--snapshot-count=", retainedEntries), fmt.Sprint("--snapshot-catchup-entries=", retainedEntries)})...)
	follower, leader, nextLeader := c.Members[0], c.Members[1], c.Members[2]
	follower.LimitMemory(b, bytes)
	c.StartAll(b)
	c.MakeLeader(b, leader)
	ctx, client, accepted := harness.Context(b, time.Hour), follower.SingleClient(b), 0
	for ; ; accepted += putsPerTransaction {
		var puts []clientv3.Op
		for n := range putsPerTransaction {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("r/%098d", (accepted+n)%distinctKeys), "v"))
		}
		_, err := client.Txn(ctx).Then(puts...).Commit()
		if code, text := harness.ErrorParts(err); code == codes.ResourceExhausted && text == keyMemoryFull {
			break
		}
		harness.Fatal(b, err)
	}

	// A new leader keeps no log for the paused member.
	follower.Pause(b)
	_, err := leader.SingleClient(b).MoveLeader(ctx, nextLeader.ID(b))
	harness.Fatal(b, err)
	writer := nextLeader.SingleClient(b)
	for range 20 * retainedEntries {
		_, err = writer.Put(ctx, "other", "")
		harness.Fatal(b, err)
	}
	follower.Resume(b)
	follower.WaitForSnapshot(b, 10*time.Minute)
	follower.CatchUp(b)
	deleted, err := client.Delete(ctx, "r/", clientv3.WithPrefix())
	harness.Fatal(b, err)
	harness.Equal(b, "deleted keys", deleted.Deleted, int64(min(accepted, distinctKeys)))
	follower.WaitReady(b)
	b.ReportMetric(float64(accepted), "puts")
	b.ReportMetric(0, "ns/op")
}
