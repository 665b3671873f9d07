package watch

import (
	"fmt"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// startWriterOnEachMember starts a writer for each member.
func startWriterOnEachMember(t testing.TB, s *harness.Server) []*writer {
	var all []*writer
	for i, m := range s.AllMembers() {
		all = append(all, startWriter(t, m.SingleClient(t), fmt.Sprintf("own%d", i), func(n int) []clientv3.Op { return putSharedKey(n + 3*i) }))
	}
	return all
}

// watchSharedKeys opens many watches of few keys, with various options.
func watchSharedKeys(o *observer, watches int, change func(*pb.WatchCreateRequest)) {
	for i := range watches {
		req := keyRequest(sharedKey(i))
		switch i % 4 {
		case 1:
			req = rangeRequest("hot/", "hot0")
		case 2:
			req = rangeRequest("own", "owo")
		}
		req.PrevKv, req.StartRevision = i%3 == 0, int64(i%5/4) // one in five from the beginning
		change(req)
		o.watch(req)
	}
}

// On every member, a stream with many watches sends progress requests while all members are
// written to. The observer checks that no event arrives after progress that covers it.
func TestProgressIsCorrectUnderLoad(t *testing.T) {
	t.Parallel()
	s := startWithReliableProgress(t)
	const watches, answers = 100, 40
	var observers []*observer
	for _, m := range s.AllMembers() {
		o := observe(t, m)
		watchSharedKeys(o, watches, func(*pb.WatchCreateRequest) {})
		observers = append(observers, o)
	}
	writers := startWriterOnEachMember(t, s)
	for answered := 0; answered < answers; {
		for _, w := range writers {
			w.waitForWrites(1)
		}
		answered = answers
		for _, o := range observers {
			o.requestProgress()
			o.check()
			o.mu.Lock()
			answered = min(answered, o.answers)
			o.mu.Unlock()
		}
		if observers[0].ctx.Err() != nil {
			t.Fatalf("%d answers", answered)
		}
	}
	h := stopAndReadHistory(t, s, writers...)
	for i, o := range observers {
		o.waitForProgress(h.last())
		o.wantExactly(h)
		t.Logf("member %d: %d answers", i+1, o.answers)
	}
}

// A client that sends progress requests without waiting receives responses continuously, even
// though new events arrive all the time.
func TestFrequentProgressRequestsAreAnswered(t *testing.T) {
	t.Parallel()
	s := startWithReliableProgress(t)
	o := observe(t, s)
	watchSharedKeys(o, 20, func(*pb.WatchCreateRequest) {})
	o.waitCreated()
	writers := startWriterOnEachMember(t, s)
	requests := 0
	for answers := 0; answers < 100; requests++ {
		o.requestProgress()
		o.check()
		o.mu.Lock()
		answers = o.answers
		o.mu.Unlock()
		if o.ctx.Err() != nil {
			t.Fatalf("%d answers to %d requests", answers, requests)
		}
	}
	h := stopAndReadHistory(t, s, writers...)
	o.waitForProgress(h.last())
	o.wantExactly(h)
	t.Logf("100 answers to %d requests", requests)
}

// Progress requests on a stream without watches have no response.
func TestProgressRequestWithoutWatchesIsIgnored(t *testing.T) {
	t.Parallel()
	f := newFixture(t, startWithReliableProgress(t))
	f.put("a", "1")
	f.progress()
	f.wantNoReply()
	id := f.mustCreate(keyRequest("a"))
	f.cancel(id)
	f.next()
	f.progress()
	f.wantNoReply()
	f.mustCreate(keyRequest("a"))
	harness.Equal(t, "with a new watch", describe(f.requestProgress()), `id=-1 created=false canceled=false compact=0 reason="" events=0 rev=2`)
}

// Idle and busy watches receive correct progress notifications. Those of idle watches reach the
// last revision.
func TestProgressNotificationsAreCorrectUnderLoad(t *testing.T) {
	t.Parallel()
	s := startWithReliableProgress(t, progressFlag(t, "100ms"))
	o := observe(t, s)
	const busy, idle = 40, 10
	watchSharedKeys(o, busy, func(req *pb.WatchCreateRequest) { req.ProgressNotify = true })
	var still []*watched
	for i := range idle {
		still = append(still, o.watch(&pb.WatchCreateRequest{Key: []byte(fmt.Sprint("idle/", i)), ProgressNotify: true}))
	}
	o.waitCreated()
	writers := startWriterOnEachMember(t, s)
	waitForAll := func(what string, enough func(*watched) bool) {
		o.wait(what, func() error {
			for _, w := range still {
				if !enough(w) {
					return fmt.Errorf("watch %d has received %d notifications, the last at %d", w.id, w.notifications, w.promised)
				}
			}
			return nil
		})
	}
	waitForAll("idle watches receive several notifications", func(w *watched) bool { return w.notifications >= 5 })
	h := stopAndReadHistory(t, s, writers...)
	waitForAll("idle watches reach the last revision", func(w *watched) bool { return w.promised >= h.last() })
	o.waitForProgress(h.last())
	o.wantExactly(h)
}

// progressFlag returns the flag for the interval of progress notifications. The test is skipped
// if the server has none.
func progressFlag(t testing.TB, interval string) string {
	t.Helper()
	probe := harness.Shared(t)
	if probe.IsOlderThan("3.5") {
		t.Skip("etcd 3.4 has no flag for the interval")
	}
	if probe.IsOlderThan("3.6") {
		return "--experimental-watch-progress-notify-interval=" + interval
	}
	return "--watch-progress-notify-interval=" + interval
}
