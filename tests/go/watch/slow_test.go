package watch

import (
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// putBigValue puts a value of which a few fill the buffers of a connection that is not read.
func putBigValue(n int) []clientv3.Op { return putValue(n, 40_000) }

func putValue(n, bytes int) []clientv3.Op {
	return []clientv3.Op{clientv3.OpPut(fmt.Sprintf("bulky/%02d", n%20), strings.Repeat(fmt.Sprint(n%10), bytes))}
}

// A stream that is not read, and one with a stalled connection, do not block other streams, on the
// same or another connection. When they continue, they receive all their events.
func TestStoppedReaderDoesNotBlockOthers(t *testing.T) {
	t.Parallel()
	s := startWithReliableProgress(t)
	conn := dial(t, s)
	stopped := observeStopped(t, s, conn)
	beside := observeStopped(t, s, conn)
	beside.read()
	apart := observe(t, s)
	proxy := harness.StartProxy(t, s)
	held := observeStopped(t, s, dialTo(t, proxy.Addr))
	held.read()
	for _, o := range []*observer{stopped, beside, apart, held} {
		for i := range 4 {
			o.watch(&pb.WatchCreateRequest{Key: []byte("bulky/"), RangeEnd: []byte("bulky0"), PrevKv: i%2 == 0, StartRevision: int64(i / 2)})
		}
		o.watch(rangeRequest("own/", "own0"))
	}
	beside.waitCreated()
	apart.waitCreated()
	held.waitCreated()
	proxy.Stall()
	writes := startLimitedWriter(t, s.Client(t), "own", 150, putBigValue)
	writes.all.Wait()
	h := stopAndReadHistory(t, s, writes)
	for _, o := range []*observer{beside, apart} {
		o.waitForProgress(h.last())
		o.wantExactly(h)
	}
	stopped.read()
	proxy.Resume()
	for _, o := range []*observer{stopped, held} {
		o.waitForProgress(h.last())
		o.wantExactly(h)
		harness.Equal(t, "watches", len(o.byID), 5)
	}
}

// The history is compacted while a stream is not read. Its watches then receive events without a
// gap, and either all of them, or a cancel response with the compact revision, from which they can
// continue.
func TestStoppedReaderIsCanceledAfterCompaction(t *testing.T) {
	t.Parallel()
	s := startWithReliableProgress(t)
	stopped := observeStopped(t, s, dial(t, s))
	for i := range 3 {
		stopped.watch(&pb.WatchCreateRequest{Key: []byte("bulky/"), RangeEnd: []byte("bulky0"), StartRevision: int64(i)})
	}
	stopped.watch(&pb.WatchCreateRequest{Key: []byte("own/000159"), StartRevision: 1})
	c := s.Client(t)
	// More than any server buffers for slow watches.
	writes := startLimitedWriter(t, c, "own", 160, func(n int) []clientv3.Op { return putValue(n, 150_000) })
	writes.all.Wait()
	// Read the history before the compaction.
	h := stopAndReadHistory(t, s, writes)
	compacted := h.last() - 20
	_, err := c.Compact(harness.Context(t, testTimeout), compacted, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	s.CatchUp(t)

	stopped.read()
	canceled := 0
	for id := range int64(4) {
		var w *watched
		stopped.wait("all available events are received", func() error {
			if w = stopped.byID[id]; w == nil {
				return fmt.Errorf("watch %d is not created", id)
			}
			// The watch without a start revision may have been created after the first writes.
			want := h.of(w.req)
			if due := len(want) - w.firstIndex(want); !w.canceled && len(w.events) < due {
				return fmt.Errorf("watch %d has %d of %d events", id, len(w.events), due)
			}
			return nil
		})
		if w.canceled {
			canceled++
			harness.Equal(t, "compact revision", w.compacted, compacted)
			if w.last >= compacted {
				t.Errorf("watch %d has revision %d, but was canceled by the compaction at %d", id, w.last, compacted)
			}
		}
	}
	stopped.wantExactly(h)
	t.Logf("%d of 4 canceled", canceled)
	rest := observe(t, s)
	rest.watch(&pb.WatchCreateRequest{Key: []byte("bulky/"), RangeEnd: []byte("bulky0"), StartRevision: compacted})
	rest.waitCreated()
	rest.waitForProgress(h.last())
	rest.wantExactly(h)
}

// A watch from a future revision is created immediately, and receives no earlier events.
func TestWatchFromFutureRevisionStartsThere(t *testing.T) {
	t.Parallel()
	s := startWithReliableProgress(t)
	o := observe(t, s)
	var all []*watched
	for _, start := range []int64{2, 10, 60, 61, 200} {
		for range 2 {
			all = append(all, o.watch(&pb.WatchCreateRequest{Key: []byte("hot/"), RangeEnd: []byte("hot0"), StartRevision: start}))
		}
	}
	o.waitCreated()
	o.cancel(all[5])
	writes := startLimitedWriter(t, s.Client(t), "own", 300, putSharedKey)
	writes.all.Wait()
	h := stopAndReadHistory(t, s, writes)
	o.waitForProgress(h.last())
	o.wantExactly(h)
	harness.Equal(t, "events of the canceled watch", len(all[5].events), 0)
	harness.Equal(t, "first event of a watch from 200", all[9].events[0].Kv.ModRevision, 200)
}
