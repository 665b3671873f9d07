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
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// sharedKeyCount is the number of keys that writers share.
const sharedKeyCount = 10

// putSharedKey puts a shared key, and in every fourth call deletes another one.
func putSharedKey(n int) []clientv3.Op {
	ops := []clientv3.Op{clientv3.OpPut(sharedKey(n), fmt.Sprint(n))}
	if n%4 == 3 {
		ops = append(ops, clientv3.OpDelete(sharedKey(n+sharedKeyCount/2)))
	}
	return ops
}

func sharedKey(n int) string { return fmt.Sprintf("hot/%d", n%sharedKeyCount) }

// watchRequests returns watches of all keys, a prefix, ranges and single keys, with various
// options, from the first revision.
func watchRequests() []*pb.WatchCreateRequest {
	all := []*pb.WatchCreateRequest{
		{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true},
		{Key: []byte("hot/"), RangeEnd: []byte("hot0"), Fragment: true},
		{Key: []byte("hot/2"), RangeEnd: []byte("hot/5"), ProgressNotify: true},
		{Key: []byte("hot/7"), RangeEnd: []byte{0}, PrevKv: true, Fragment: true},
		{Key: []byte(sharedKey(3))},
		{Key: []byte(sharedKey(3)), PrevKv: true},
		{Key: []byte("hot/"), RangeEnd: []byte("hot0"), Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}},
		{Key: []byte("hot/"), RangeEnd: []byte("hot0"), Filters: []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NODELETE}},
	}
	for _, req := range all {
		req.StartRevision = 1
	}
	return all
}

// clientOptions converts a request to options of the official client.
func clientOptions(req *pb.WatchCreateRequest) []clientv3.OpOption {
	opts := []clientv3.OpOption{clientv3.WithRev(req.StartRevision)}
	add := func(wanted bool, opt clientv3.OpOption) {
		if wanted {
			opts = append(opts, opt)
		}
	}
	add(len(req.RangeEnd) > 0, clientv3.WithRange(string(req.RangeEnd)))
	add(req.PrevKv, clientv3.WithPrevKV())
	add(req.Fragment, clientv3.WithFragment())
	add(req.ProgressNotify, clientv3.WithProgressNotify())
	for _, f := range req.Filters {
		add(f == pb.WatchCreateRequest_NOPUT, clientv3.WithFilterPut())
		add(f == pb.WatchCreateRequest_NODELETE, clientv3.WithFilterDelete())
	}
	return opts
}

// resumingWatch is a watch of the official client, which resumes it after failures, with its
// received events.
type resumingWatch struct {
	name string
	req  *pb.WatchCreateRequest

	mu     sync.Mutex
	events []*mvccpb.Event
	broken error
}

// startResumingWatches opens all watchRequests on a few streams of a client.
func startResumingWatches(ctx context.Context, c *clientv3.Client, through string) []*resumingWatch {
	var all []*resumingWatch
	for i, req := range watchRequests() {
		r := &resumingWatch{name: fmt.Sprintf("watch %d through %s", i, through), req: req}
		own := context.WithValue(ctx, streamKey(0), i%3)
		watch := c.Watch(own, string(req.Key), clientOptions(req)...)
		go r.read(watch)
		all = append(all, r)
	}
	return all
}

func (r *resumingWatch) read(watch clientv3.WatchChan) {
	last := int64(0)
	for reply := range watch {
		r.mu.Lock()
		if err := reply.Err(); err != nil {
			r.broken = err
		}
		for i, e := range reply.Events {
			if e.Kv.ModRevision < last || i == 0 && e.Kv.ModRevision == last {
				r.broken = fmt.Errorf("%s after revision %d: duplicate, split or out of order", formatEventPosition((*mvccpb.Event)(e)), last)
			}
			last = e.Kv.ModRevision
			r.events = append(r.events, (*mvccpb.Event)(e))
		}
		r.mu.Unlock()
	}
}

// waitForEvent waits until the watch receives another event.
func (r *resumingWatch) waitForEvent(t *testing.T) {
	t.Helper()
	count := func() int {
		r.mu.Lock()
		defer r.mu.Unlock()
		return len(r.events)
	}
	before := count()
	harness.Eventually(t, testTimeout, r.name+" continues", func() error {
		if count() == before {
			return harness.ErrNotYet
		}
		return nil
	})
}

// wantAll waits until the watch has received all its events of a history, and compares them.
func (r *resumingWatch) wantAll(t *testing.T, h history, castd bool) {
	t.Helper()
	want := h.of(r.req)
	harness.Eventually(t, testTimeout, r.name+" has all events", func() error {
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.broken != nil {
			t.Fatalf("%s: %v", r.name, r.broken)
		}
		if len(r.events) < len(want) {
			return sameEvents(r.events, want, r.req.PrevKv, castd)
		}
		return nil
	})
	r.mu.Lock()
	defer r.mu.Unlock()
	if err := sameEvents(r.events, want, r.req.PrevKv, castd); err != nil {
		t.Errorf("%s: %v", r.name, err)
	}
}

// watchThroughAll opens all watchRequests through a client of all members and, if there are
// several, through a client of each member.
func watchThroughAll(ctx context.Context, t *testing.T, s *harness.Server) []*resumingWatch {
	all := startResumingWatches(ctx, s.Client(t), "all")
	if harness.Members() > 1 {
		for _, m := range s.AllMembers() {
			all = append(all, startResumingWatches(ctx, m.SingleClient(t), m.Name)...)
		}
	}
	return all
}

// While all members are killed and stopped in turn under load, open watches receive every
// revision once, complete and in order.
func TestClientWatchesSurviveRestarts(t *testing.T) {
	t.Parallel()
	s := harness.Start(t)
	ctx := harness.Context(t, 2*testTimeout)
	watches := watchThroughAll(ctx, t, s)
	writes := startWriter(t, s.Client(t), "own", putSharedKey)
	for _, m := range s.AllMembers() {
		for _, end := range []func(testing.TB){m.Kill, m.Stop} {
			writes.waitForWrites(40)
			end(t)
			if harness.Members() > 1 {
				writes.waitForWrites(20)
			}
			m.Restart(t)
		}
	}
	writes.waitForWrites(40)
	h := stopAndReadHistory(t, s, writes)
	for _, r := range watches {
		r.wantAll(t, h, s.IsCastd())
	}
	t.Logf("%d events in history", len(h))
}

// The same while connections are closed, stalled and delayed.
func TestClientWatchesSurviveConnectionFailures(t *testing.T) {
	t.Parallel()
	s := harness.Start(t)
	ctx := harness.Context(t, 2*testTimeout)
	var proxies []*harness.Proxy
	for _, m := range s.AllMembers() {
		proxies = append(proxies, harness.StartProxy(t, m))
	}
	watches := startResumingWatches(ctx, harness.ClientThrough(t, proxies...), "proxies")
	writes := startWriter(t, s.Client(t), "own", putSharedKey)
	each := func(do func(*harness.Proxy)) {
		for _, p := range proxies {
			do(p)
		}
		writes.waitForWrites(10)
	}
	for range 3 {
		each((*harness.Proxy).CloseConnections)
		each((*harness.Proxy).Stall)
		each((*harness.Proxy).Resume)
		each(func(p *harness.Proxy) { p.SetDelay(3 * time.Millisecond) })
		each((*harness.Proxy).Stall)
		each((*harness.Proxy).CloseConnections) // loses the stalled data
		each((*harness.Proxy).Resume)
		each(func(p *harness.Proxy) { p.SetDelay(0) })
		watches[0].waitForEvent(t) // the watch has resumed
	}
	h := stopAndReadHistory(t, s, writes)
	for _, r := range watches {
		r.wantAll(t, h, s.IsCastd())
	}
}

// A client that resumes after the revision of the last header, like npm's etcd3, misses nothing,
// whether its stream fails before or after the first events.
func TestResumingAfterHeaderRevisionMissesNoEvents(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	if !f.server.IsCastd() {
		t.Skip("headers of etcd have the revision of the store")
	}
	const puts = 200
	value := strings.Repeat("v", 2000) // large enough for several responses
	for range puts {
		f.put("a", value)
	}
	client := pb.NewWatchClient(f.server.Conn(t))
	start, due := int64(1), int64(2)
	for streams := 0; due < puts+2; streams++ {
		f.open(client)
		reply := f.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: start})
		if streams%2 == 1 {
			reply = f.next()
			for _, e := range reply.Events {
				harness.Equal(t, "revision", e.Kv.ModRevision, due)
				due++
			}
		}
		start = reply.Header.Revision + 1
		if start > due {
			t.Fatalf("resuming at revision %d, but the event at %d is missing", start, due)
		}
	}
}

// Clients resume after the header of the created response. The header must therefore skip no event, and
// must advance while the keys are quiet, or the watch resumes at a compacted revision. etcd names the
// revision of the store.
func TestCreatedHeaderNamesNewestRevisionWithoutEvent(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	isCastd := f.server.IsCastd() || f.server.IsProxiedCastd()
	var current int64
	for _, write := range strings.Fields("a z p/1 z z -a z -p/1 p/2 z a z z") {
		if key, isDelete := strings.CutPrefix(write, "-"); isDelete {
			f.delete(key, "")
		} else {
			current = f.put(key, "v")
		}
	}
	h := readHistory(t, f.server, current)
	noPut, noDelete := pb.WatchCreateRequest_NOPUT, pb.WatchCreateRequest_NODELETE
	for _, keys := range [][2]string{{"a", ""}, {"quiet", ""}, {"p/", "p0"}, {"q/", "q0"}, {"\x00", "\x00"}} {
		for _, filters := range [][]pb.WatchCreateRequest_FilterType{nil, {noPut}, {noDelete}, {noPut, noDelete}} {
			o := observe(t, f.server)
			var watches []*watched
			for start := int64(1); start <= current+1; start++ {
				req := rangeRequest(keys[0], keys[1])
				req.StartRevision, req.Filters = start, filters
				watches = append(watches, o.watch(req))
			}
			o.waitCreated()
			for _, w := range watches {
				want := current
				if events := h.of(w.req); isCastd && len(events) > 0 {
					want = events[0].Kv.ModRevision - 1
				}
				oldest := want
				// A proxy does not wait while it still fetches the events of an earlier watch.
				if f.server.IsProxiedCastd() && len(h.of(watches[0].req)) > 0 {
					oldest = w.req.StartRevision - 1
				}
				if w.from < oldest || w.from > want {
					t.Fatalf("%v: the header names revision %d, want %d to %d", w.req, w.from, oldest, want)
				}
				o.wait("the watch has its events", func() error { return o.compare(w, h) })
			}
			o.end()
		}
	}

	// The events before a compaction are unknown, so the header stays before the start.
	f.compact(current - 1)
	want := map[bool]int64{true: 2, false: current}[isCastd]
	for _, req := range []*pb.WatchCreateRequest{keyRequest("quiet"), rangeRequest("q/", "q0")} {
		req.StartRevision = 3
		harness.Equal(t, "header for a compacted start", f.create(req).Header.Revision, want)
		harness.Equal(t, "compact revision", f.next().CompactRevision, current-1)
	}
}

// A member is paused until the leader has truncated its log. It receives a snapshot, and its open
// watches receive the events they have missed.
func TestWatchesSurviveInstalledSnapshot(t *testing.T) {
	t.Parallel()
	harness.RequireBinaryVersion(t, "3.6") // older versions always keep 5000 entries
	c := harness.StartCluster(t, 3, "--snapshot-count=100", "--snapshot-catchup-entries=50")
	leader, followers := c.Leader(t), c.Followers(t)
	away, next := followers[0], followers[1]
	rest := &harness.Cluster{Members: []*harness.Server{leader, next}}
	o := observe(t, away)
	for _, start := range []int64{0, 1, 5000} {
		for _, req := range watchRequests() {
			req.StartRevision = start
			o.watch(req)
		}
	}
	o.waitCreated()
	writes := startWriter(t, rest.Client(t), "own", putSharedKey)
	writes.waitForWrites(100)
	away.Pause(t)
	// A new leader does not know the progress of the paused member, and keeps no log for it.
	_, err := pb.NewMaintenanceClient(leader.Conn(t)).MoveLeader(o.ctx, &pb.MoveLeaderRequest{TargetID: next.ID(t)})
	harness.Fatal(t, err)
	writes.waitForWrites(400)
	away.Resume(t)
	away.CatchUp(t)
	writes.waitForWrites(100)
	h := stopAndReadHistory(t, next, writes)
	o.wait("the watches have caught up", func() error {
		for _, w := range o.byID {
			if err := o.compare(w, h); err != nil {
				return fmt.Errorf("watch %d: %w", w.id, err)
			}
		}
		return nil
	})
	if n := away.SnapshotsReceived(t); n < 1 {
		t.Errorf("the member received %v snapshots", n)
	}
}
