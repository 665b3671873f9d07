package cluster

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// memoryLimit includes the page cache.
var memoryLimit = harness.ShortOrFull[int64](200<<20, 400<<20)

// largeKeys take 1.5 or 3 times the memoryLimit.
var largeKeys = harness.ShortOrFull(30_000, 120_000)

// diskTimeout lets a disk that other tests share write and read the store several times.
const diskTimeout = 12 * time.Minute

// A member whose store is larger than its memory serves writes, reads of all keys, watches
// from the first revision, and a snapshot to another member at the same time.
func TestStoreLargerThanMemory(t *testing.T) {
	c := harness.PrepareCluster(t, 1, "--snapshot-count=500", "--snapshot-catchup-entries=100")
	c.Members[0].LimitMemory(t, memoryLimit)
	c.StartAll(t)
	server, ctx := c.Members[0], harness.Context(t, diskTimeout)
	client := server.SingleClient(t)
	value := string(make([]byte, 10<<10))
	putAll(ctx, t, client, value)

	var work sync.WaitGroup
	done, stop := context.WithCancel(ctx)
	work.Go(func() { // writes, so few that the log of them fits in memory during the snapshot
		pace := time.NewTicker(10 * time.Millisecond)
		defer pace.Stop()
		for i := 0; done.Err() == nil; i++ {
			<-pace.C
			if _, err := client.Put(ctx, fmt.Sprint("new/", i%100), value[:1<<10]); err != nil {
				t.Error("put: ", err)
				return
			}
		}
	})
	var others sync.WaitGroup
	others.Go(func() { // all keys
		if err := readPages(ctx, client); err != nil {
			t.Error("pages: ", err)
		}
	})
	others.Go(func() { // history
		if err := watchAll(ctx, client); err != nil {
			t.Error("watch: ", err)
		}
	})
	others.Go(func() { // a snapshot
		joined := c.Join(t)
		_, err := client.MemberAddAsLearner(ctx, []string{joined.PeerURL()})
		harness.Fatal(t, err)
		joined.Launch(t)
		harness.Eventually(t, diskTimeout, "the new member has all keys", func() error {
			resp, err := kv(t, joined).Range(ctx, &pb.RangeRequest{
				Key: []byte("large/"), RangeEnd: []byte("large0"), CountOnly: true, Serializable: true,
			})
			if err == nil && resp.Count != int64(largeKeys) {
				err = fmt.Errorf("%d keys", resp.Count)
			}
			return err
		})
	})
	others.Wait()
	stop()
	work.Wait()
}

func putAll(ctx context.Context, t *testing.T, client *clientv3.Client, value string) {
	t.Helper()
	const writers = 32
	var all sync.WaitGroup
	for w := range writers {
		all.Go(func() {
			for i := w; i < largeKeys; i += writers {
				if _, err := client.Put(ctx, fmt.Sprintf("large/%06d", i), value); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	if t.Failed() {
		t.FailNow()
	}
}

func readPages(ctx context.Context, client *clientv3.Client) error {
	key, keys := "large/", 0
	for {
		resp, err := client.Get(ctx, key, clientv3.WithRange("large0"), clientv3.WithLimit(1000))
		if err != nil {
			return err
		}
		keys += len(resp.Kvs)
		if !resp.More {
			break
		}
		key = string(resp.Kvs[len(resp.Kvs)-1].Key) + "\x00"
	}
	if keys != largeKeys {
		return fmt.Errorf("read %d of %d keys", keys, largeKeys)
	}
	return nil
}

func watchAll(ctx context.Context, client *clientv3.Client) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events := 0
	for resp := range client.Watch(ctx, "large/", clientv3.WithPrefix(), clientv3.WithRev(1)) {
		if err := resp.Err(); err != nil {
			return err
		}
		events += len(resp.Events)
		if events == largeKeys {
			return nil
		}
	}
	return fmt.Errorf("received %d of %d events", events, largeKeys)
}
