package watch

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const textCompacted = "etcdserver: mvcc: required revision has been compacted"

func TestWatchReceivesEventsOfItsKey(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	id := f.mustCreate(keyRequest("a"))
	f.put("a", "1")
	f.put("b", "other")
	f.put("a", "2")
	f.delete("a", "")
	f.put("a", "3")
	harness.Equal(t, "events", f.events(id, 4),
		"PUT a=1 c2 m2 v1; PUT a=2 c2 m4 v2; DELETE a= c0 m5 v0; PUT a=3 c6 m6 v1")
	f.wantNoReply()
}

func TestWatchReceivesEventsOfItsRange(t *testing.T) {
	t.Parallel()
	cases := []struct {
		name string
		req  *pb.WatchCreateRequest
		want string
	}{
		{"one key", keyRequest("k/b"), "k/b"},
		{"prefix", rangeRequest("k/", "k0"), "k/a k/b k/c"},
		{"half open", rangeRequest("k/b", "l"), "k/b k/c"},
		{"from key", rangeRequest("k/c", "\x00"), "k/c l"},
		{"whole keyspace", rangeRequest("\x00", "\x00"), "j k/a k/b k/c l"},
		{"empty key and no end", rangeRequest("", "\x00"), "j k/a k/b k/c l"},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			f := startServer(t)
			f.mustCreate(c.req)
			for _, k := range []string{"j", "k/a", "k/b", "k/c", "l"} {
				f.put(k, "v")
			}
			var got []string
			for len(got) < len(strings.Fields(c.want)) {
				// A response may have several events.
				for _, e := range f.next().Events {
					got = append(got, string(e.Kv.Key))
				}
			}
			harness.Equal(t, "keys", strings.Join(got, " "), c.want)
			f.wantNoReply()
		})
	}
}

func TestCreatedReplyHasIDAndRevision(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.put("a", "1")
	reply := f.create(keyRequest("a"))
	harness.Equal(t, "first", describe(reply), `id=0 created=true canceled=false compact=0 reason="" events=0 rev=2`)
	if reply.Header.ClusterId == 0 || reply.Header.MemberId == 0 || reply.Header.RaftTerm == 0 {
		t.Errorf("header has zero fields: %v", reply.Header)
	}
	harness.Equal(t, "second id", f.mustCreate(keyRequest("a")), 1)
	harness.Equal(t, "third id", f.mustCreate(keyRequest("b")), 2)
	f.put("b", "1")
	event := f.next()
	harness.Equal(t, "header revision of an event", event.Header.Revision, 3)
	harness.Equal(t, "watch id of an event", event.WatchId, 2)
}

func TestWatchStartsAtItsStartRevision(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.put("a", "1") // 2
	f.put("b", "1") // 3
	f.put("a", "2") // 4
	f.delete("a", "")
	from := func(rev int64) *pb.WatchCreateRequest {
		return &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: rev}
	}
	id := f.mustCreate(from(1))
	harness.Equal(t, "from the beginning", f.events(id, 3), "PUT a=1 c2 m2 v1; PUT a=2 c2 m4 v2; DELETE a= c0 m5 v0")
	f.cancel(id)
	f.next()
	id = f.mustCreate(from(3))
	harness.Equal(t, "from the middle", f.events(id, 2), "PUT a=2 c2 m4 v2; DELETE a= c0 m5 v0")
	f.put("a", "3")
	harness.Equal(t, "new events", f.events(id, 1), "PUT a=3 c6 m6 v1")
	f.cancel(id)
	f.next()
	id = f.mustCreate(from(8))
	f.put("a", "not yet") // 7
	f.wantNoReply()
	f.put("a", "now") // 8
	harness.Equal(t, "from the future", f.events(id, 1), "PUT a=now c6 m8 v3")
}

func TestEventsContainPrevKv(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.put("a", "0")
	id := f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), PrevKv: true})
	f.put("a", "1")
	f.delete("a", "")
	f.put("a", "2")
	want := "PUT a=1 c2 m3 v2 was a=0 c2 m2 v1; DELETE a= c0 m4 v0 was a=1 c2 m3 v2; PUT a=2 c5 m5 v1"
	harness.Equal(t, "live", f.events(id, 3), want)
	f.cancel(id)
	f.next()
	id = f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), PrevKv: true, StartRevision: 3})
	harness.Equal(t, "from history", f.events(id, 3), want)
	f.compact(4)
	f.cancel(id)
	f.next()
	id = f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), PrevKv: true, StartRevision: 5})
	harness.Equal(t, "after compaction", f.events(id, 1), "PUT a=2 c5 m5 v1")
}

func TestFilteredEventsAreNotSent(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	write := func() {
		f.put("a", "1")
		f.delete("a", "")
		f.put("a", "2")
	}
	write() // 2 3 4
	filtered := func(start int64, filters ...pb.WatchCreateRequest_FilterType) int64 {
		return f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: start, Filters: filters})
	}
	id := filtered(1, pb.WatchCreateRequest_NOPUT)
	harness.Equal(t, "no puts, history", f.events(id, 1), "DELETE a= c0 m3 v0")
	f.cancel(id)
	f.next()
	id = filtered(1, pb.WatchCreateRequest_NODELETE)
	harness.Equal(t, "no deletes, history", f.events(id, 2), "PUT a=1 c2 m2 v1; PUT a=2 c4 m4 v1")
	f.cancel(id)
	f.next()
	id = filtered(0, pb.WatchCreateRequest_NOPUT)
	write() // 5 6 7
	harness.Equal(t, "no puts, live", f.events(id, 1), "DELETE a= c0 m6 v0")
	f.cancel(id)
	f.next()
	filtered(1, pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE)
	write()
	f.wantNoReply()
}

func TestCanceledWatchReceivesNoEvents(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	first, second := f.mustCreate(keyRequest("a")), f.mustCreate(keyRequest("a"))
	f.cancel(first)
	reply := f.next()
	harness.Equal(t, "reply", describe(reply), fmt.Sprintf(`id=%d created=false canceled=true compact=0 reason="" events=0 rev=1`, first))
	f.put("a", "1")
	harness.Equal(t, "events of the remaining watch", f.events(second, 1), "PUT a=1 c2 m2 v1")
	f.cancel(1234)
	f.cancel(first)
	f.wantNoReply()
	harness.Equal(t, "id of the next watch", f.mustCreate(keyRequest("a")), 2)
}

func TestWatchIDsMayBeChosenByClient(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	create := func(id int64) *pb.WatchResponse {
		return f.create(&pb.WatchCreateRequest{Key: []byte("a"), WatchId: id})
	}
	harness.Equal(t, "chosen id", create(7).WatchId, 7)
	harness.Equal(t, "generated id", create(0).WatchId, 0)
	harness.Equal(t, "second chosen id", create(1).WatchId, 1)
	harness.Equal(t, "generated ids skip chosen ones", create(0).WatchId, 2)
	duplicate := create(7)
	harness.Equal(t, "duplicate", describe(duplicate),
		`id=-1 created=true canceled=true compact=0 reason="mvcc: duplicate watch ID provided on the WatchStream" events=0 rev=1`)
	harness.Equal(t, "large", create(1<<62).WatchId, 1<<62)
	f.put("a", "1")
	seen := map[int64]bool{}
	for range 5 {
		seen[f.next().WatchId] = true
	}
	harness.Equal(t, "every watch receives the event", fmt.Sprint(len(seen), seen[0], seen[1], seen[2], seen[7], seen[1<<62]), "5 true true true true true")
}

func TestWatchOfEmptyRangeIsCanceled(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	want := `id=-1 created=true canceled=true compact=0 reason="mvcc: watcher range is empty" events=0 rev=1`
	harness.Equal(t, "end before key", describe(f.create(rangeRequest("b", "a"))), want)
	harness.Equal(t, "end equals key", describe(f.create(rangeRequest("b", "b"))), want)
	id := f.mustCreate(keyRequest("b"))
	f.put("b", "1")
	harness.Equal(t, "the stream continues", f.events(id, 1), "PUT b=1 c2 m2 v1")
}

func TestNegativeStartRevisionIsCanceled(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.server.RequireVersion(t, "3.6.6")
	reply := f.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: -1})
	harness.Equal(t, "reply", describe(reply), fmt.Sprintf(
		`id=-1 created=true canceled=true compact=0 reason=%q events=0 rev=1`, textCompacted))
}

func TestCompactedStartRevisionIsCanceled(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	for i := range 5 {
		f.put("a", fmt.Sprint(i)) // 2 to 6
	}
	f.compact(5)
	reply := f.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 3})
	revision := 6
	if f.server.IsCastd() {
		revision = 2 // the revision before the start
	}
	harness.Equal(t, "created", describe(reply),
		fmt.Sprintf(`id=0 created=true canceled=false compact=0 reason="" events=0 rev=%d`, revision))
	reply = f.next()
	// As in etcd, reason and header revision are empty.
	harness.Equal(t, "then canceled", describe(reply), `id=0 created=false canceled=true compact=5 reason="" events=0 rev=0`)
	id := f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 5})
	harness.Equal(t, "events from the compacted revision", f.events(id, 2), "PUT a=3 c2 m5 v4; PUT a=4 c2 m6 v5")
	f.put("a", "5")
	harness.Equal(t, "the stream continues", f.events(id, 1), "PUT a=5 c2 m7 v6")
}

// A client would take the progress as proof that the canceled watch has missed nothing.
func TestProgressDoesNotOvertakeTheEndOfAWatch(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	for i := range 5 {
		f.put("a", fmt.Sprint(i)) // 2 to 6
	}
	f.compact(5)
	for range 20 {
		f := newFixture(t, f.server)
		f.mustCreate(keyRequest("b"))
		f.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 3}}})
		f.progress()
		harness.Equal(t, "created", f.next().Created, true)
		harness.Equal(t, "compact revision", f.next().CompactRevision, 5)
	}
}

func TestProgressDoesNotOvertakeTheCancelOfAWatchThatIsBehind(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.put("a", "1") // 2
	for range 20 {
		f := newFixture(t, f.server)
		f.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 2, WatchId: 7}}})
		f.progress()
		f.cancel(7)
		events := 0
		for reply := f.next(); !reply.Canceled; reply = f.next() {
			events += len(reply.Events)
			if isProgress(reply) && events == 0 {
				t.Fatalf("progress before the event and the cancel: %v", reply)
			}
		}
	}
}

// Some clients wait for the answer before they release a watcher.
func TestCancelOfWatchThatCompactionEndedIsAnswered(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	for i := range 5 {
		f.put("a", fmt.Sprint(i)) // 2 to 6
	}
	f.compact(5)
	id := f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: 3})
	harness.Equal(t, "compact revision", f.next().CompactRevision, 5)
	f.cancel(id)
	// The answer to this request would come first if the cancel request had none.
	reply := f.create(keyRequest("a"))
	if reply.Created {
		t.Fatalf("the cancel request has no answer before %s", describe(reply))
	}
	harness.Equal(t, "answer", fmt.Sprint(reply.WatchId, reply.Canceled, reply.CompactRevision), fmt.Sprint(id, true, 0))
	other := f.next().WatchId
	f.cancel(id)
	f.put("a", "5")
	harness.Equal(t, "a second cancel request has no answer", f.events(other, 1), "PUT a=5 c2 m7 v6")
}

// etcd's C++ client shows only the first event of a response in value() and action().
func TestWatchThatKeepsUpReceivesOneResponseForEachRevision(t *testing.T) {
	t.Parallel()
	// etcd merges revisions when 128 responses wait for a stream.
	const writers, writesEach, outstandingMax = 16, 60, 90
	for _, prevKv := range []bool{false, true} {
		t.Run(fmt.Sprint("prev_kv=", prevKv), func(t *testing.T) {
			f := startServer(t)
			f.mustCreate(&pb.WatchCreateRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), PrevKv: prevKv})
			outstanding := make(chan struct{}, outstandingMax)
			ctx, stop := context.WithCancel(f.ctx)
			var all sync.WaitGroup
			defer all.Wait()
			defer stop()
			for writer := range writers {
				txn := &pb.TxnRequest{Success: []*pb.RequestOp{opPut(fmt.Sprint("k/a", writer), "v"), opPut(fmt.Sprint("k/b", writer), "v")}}
				all.Go(func() {
					for range writesEach {
						select {
						case outstanding <- struct{}{}:
						case <-ctx.Done():
							return
						}
						if _, err := f.kv.Txn(ctx, txn); err != nil && ctx.Err() == nil {
							t.Error(err)
						}
					}
				})
			}
			for revision := int64(2); revision < 2+writers*writesEach; revision++ {
				reply := f.next()
				if len(reply.Events) != 2 || reply.Header.Revision != revision {
					t.Fatalf("the response for revision %d is %s", revision, describe(reply))
				}
				for _, e := range reply.Events {
					harness.Equal(t, "revision", e.Kv.ModRevision, revision)
					harness.Equal(t, "has a previous pair", e.PrevKv != nil, prevKv && e.Kv.Version > 1)
				}
				<-outstanding
			}
		})
	}
}

// The events of a transaction have the same revision, and are in one response in the order of its
// operations.
func TestEventsOfTxnAreInOneResponse(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	id := f.mustCreate(rangeRequest("\x00", "\x00"))
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{
		opPut("z", "1"), opPut("a", "1"),
		{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: []*pb.RequestOp{opPut("m", "1")}}}},
		opPut("b", "1"),
	}}
	_, err := f.kv.Txn(f.ctx, txn)
	harness.Fatal(t, err)
	reply := f.next()
	harness.Equal(t, "events in one reply", len(reply.Events), 4)
	want := "PUT z=1 c2 m2 v1; PUT a=1 c2 m2 v1; PUT m=1 c2 m2 v1; PUT b=1 c2 m2 v1"
	harness.Equal(t, "order", printEvents(reply), want)
	_, err = f.kv.Txn(f.ctx, &pb.TxnRequest{Success: []*pb.RequestOp{opDelete("z"), opPut("c", "1"), opDelete("a")}})
	harness.Fatal(t, err)
	harness.Equal(t, "deletes", printEvents(f.next()), "DELETE z= c0 m3 v0; PUT c=1 c3 m3 v1; DELETE a= c0 m3 v0")
	f.delete("b", "n")
	harness.Equal(t, "a range's deletes", printEvents(f.next()), "DELETE b= c0 m4 v0; DELETE c= c0 m4 v0; DELETE m= c0 m4 v0")
	f.cancel(id)
	f.next()
	f.mustCreate(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: 1})
	harness.Equal(t, "from history", f.events(1, 10)[:len(want)], want)
}

// The keys of a revoked lease are deleted in one revision, in order.
func TestEventsOfRevokedLeaseAreInOneResponse(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	leases := pb.NewLeaseClient(f.server.Conn(t))
	_, err := leases.LeaseGrant(f.ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 3600})
	harness.Fatal(t, err)
	for _, k := range []string{"c", "a", "b"} {
		_, err := f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte(k), Value: []byte("1"), Lease: 7})
		harness.Fatal(t, err)
	}
	f.mustCreate(&pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true})
	_, err = leases.LeaseRevoke(f.ctx, &pb.LeaseRevokeRequest{ID: 7})
	harness.Fatal(t, err)
	harness.Equal(t, "deletes", printEvents(f.next()), "DELETE a= c0 m5 v0 was a=1 c3 m3 v1 l7; "+
		"DELETE b= c0 m5 v0 was b=1 c4 m4 v1 l7; DELETE c= c0 m5 v0 was c=1 c2 m2 v1 l7")
	f.wantNoReply()
}

func printEvents(r *pb.WatchResponse) string {
	out := make([]string, len(r.Events))
	for i, e := range r.Events {
		out[i] = harness.FormatEvent(e)
	}
	return strings.Join(out, "; ")
}

func TestProgressRequestReturnsRevision(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.mustCreate(keyRequest("a"))
	f.put("b", "1")
	f.put("b", "2")
	progress := f.requestProgress()
	harness.Equal(t, "progress", describe(progress), `id=-1 created=false canceled=false compact=0 reason="" events=0 rev=3`)
	f.put("a", "1")
	harness.Equal(t, "events after the progress", f.events(0, 1), "PUT a=1 c4 m4 v1")
	harness.Equal(t, "progress", f.requestProgress().Header.Revision, 4)
}

// requestProgress repeats the progress request until there is a response, as etcd does not respond
// while a new watch is not synced. Later responses to the earlier requests are skipped by next.
func (f *fixture) requestProgress() *pb.WatchResponse {
	f.Helper()
	for requests := 0; ; requests++ {
		f.progress()
		select {
		case reply := <-f.replies:
			f.staleProgress += requests
			return reply
		case <-time.After(quiet):
		case <-f.ctx.Done():
			f.Fatal("no progress response")
		}
	}
}

func TestProgressIsSentPeriodically(t *testing.T) {
	t.Parallel()
	f := startServer(t, progressFlag(t, "200ms"))
	f.mustCreate(keyRequest("a")) // without notifications
	idle := f.mustCreate(&pb.WatchCreateRequest{Key: []byte("a"), ProgressNotify: true})
	f.put("b", "1")
	// The first notifications may be older than the put.
	for last, replies := int64(0), 0; replies < 4 || last < 2; replies++ {
		reply := f.next()
		harness.Equal(t, "watch", reply.WatchId, idle)
		harness.Equal(t, "no events", len(reply.Events), 0)
		if reply.Created || reply.Canceled {
			t.Fatalf("not a progress notification: %v", reply)
		}
		if reply.Header.Revision < last || reply.Header.Revision > 2 {
			t.Fatalf("progress at %d after %d", reply.Header.Revision, last)
		}
		last = reply.Header.Revision
	}
}

// A response that exceeds the size limit is split. All fragments except the last one have the
// fragment flag.
func TestLargeResponseIsFragmented(t *testing.T) {
	t.Parallel()
	f := startServer(t, "--max-request-bytes=65536")
	const keys, valueBytes = 60, 60_000
	value := strings.Repeat("v", valueBytes)
	for i := range keys {
		f.put(fmt.Sprintf("k/%02d", i), value)
	}
	f.mustCreate(&pb.WatchCreateRequest{Key: []byte("k/"), RangeEnd: []byte("k0"), PrevKv: true, Fragment: true})
	f.delete("k/", "k0")
	limit := 65536 + 512*1024
	seen, fragments := 0, 0
	for seen < keys {
		reply := f.next()
		if reply.Fragment {
			fragments++
		}
		size := 0
		for _, e := range reply.Events {
			harness.Equal(t, "order", string(e.Kv.Key), fmt.Sprintf("k/%02d", seen))
			harness.Equal(t, "revision", e.Kv.ModRevision, keys+2)
			seen++
			size += len(e.PrevKv.Value)
		}
		if size > limit {
			t.Errorf("a fragment of %d bytes, limit %d", size, limit)
		}
		if reply.Fragment != (seen < keys) {
			t.Errorf("fragment is %v after %d of %d events", reply.Fragment, seen, keys)
		}
	}
	if fragments == 0 {
		t.Error("no reply was fragmented")
	}
	f.wantNoReply()
}

func TestEachWatchOfStreamReceivesItsEvents(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	const watchers, keys, puts = 500, 10, 5
	for i := range watchers {
		id := f.mustCreate(keyRequest(fmt.Sprintf("k%d", i%keys)))
		harness.Equal(t, "id", id, int64(i))
	}
	for p := range puts {
		for k := range keys {
			f.put(fmt.Sprintf("k%d", k), fmt.Sprint(p))
		}
	}
	lastMod := map[int64]int64{}
	count := map[int64]int{}
	for total := 0; total < watchers*puts; {
		reply := f.next()
		for _, e := range reply.Events {
			harness.Equal(t, "key", string(e.Kv.Key), fmt.Sprintf("k%d", reply.WatchId%keys))
			if e.Kv.ModRevision <= lastMod[reply.WatchId] {
				t.Fatalf("watch %d went from revision %d to %d", reply.WatchId, lastMod[reply.WatchId], e.Kv.ModRevision)
			}
			lastMod[reply.WatchId] = e.Kv.ModRevision
			count[reply.WatchId]++
			total++
		}
	}
	for id := range int64(watchers) {
		harness.Equal(t, fmt.Sprintf("events of watch %d", id), count[id], puts)
	}
	f.wantNoReply()
}

// A client that closes its side of the stream still receives events.
func TestWatchContinuesAfterCloseSend(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	id := f.mustCreate(keyRequest("a"))
	harness.Fatal(t, f.stream.CloseSend())
	f.wantNoReply()
	f.put("a", "1")
	harness.Equal(t, "event after the close", f.events(id, 1), "PUT a=1 c2 m2 v1")
}

func TestEmptyRequestIsIgnored(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.send(&pb.WatchRequest{})
	f.wantNoReply()
	id := f.mustCreate(keyRequest("a"))
	f.put("a", "1")
	harness.Equal(t, "the stream continues", f.events(id, 1), "PUT a=1 c2 m2 v1")
}
