package differential

import (
	"context"
	"fmt"
	"math/rand"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	watchStepsPerSeed = 120
	// barrierRevision makes a request that is refused, and so changes nothing.
	barrierRevision = -7
)

// watchStream has all responses of one watch stream as text, by watcher.
type watchStream struct {
	*harness.Server
	t        *testing.T
	ctx      context.Context
	kv       pb.KVClient
	stream   pb.Watch_WatchClient
	refusals chan struct{}

	sync.Mutex
	responses map[int64][]string
	// isCpp is whether it has the user agent of the C++ client.
	isCpp bool
	// compacted is the compact revision, and live the watchers that have not ended.
	compacted int64
	live      []int64
	// starts has all start revisions so far.
	starts map[int64]bool
	// toCancel are the compacted watchers that are not cancelled yet.
	toCancel []int64
}

// intendedWatchDifferences removes from a response what differs on purpose: see Watch in DIFFERENCES.md.
var intendedWatchDifferences = map[string]func(w *watchStream, r *pb.WatchResponse){
	"the header of events and cancellations names a revision that was sent": func(_ *watchStream, r *pb.WatchResponse) {
		if !r.Created && (r.Canceled || len(r.Events) > 0) {
			r.Header.Revision = 0
		}
	},
	"the header of a creation is below the first event, except for the C++ client": func(w *watchStream, r *pb.WatchResponse) {
		if r.Created && !r.Canceled && !w.isCpp {
			r.Header.Revision = 0
		}
	},
	"events at the compact revision may have their previous pair": func(w *watchStream, r *pb.WatchResponse) {
		for _, event := range r.Events {
			if event.Kv.ModRevision <= w.compacted {
				event.PrevKv = nil
			}
		}
	},
}

func openWatchStream(t *testing.T, binary string, isCpp bool) *watchStream {
	s := harness.StartBinary(t, binary, harness.FastFlags...)
	conn := s.Conn(t, grpc.WithUserAgent(map[bool]string{true: "grpc-c++/1.60.0"}[isCpp]))
	w := &watchStream{Server: s, t: t, ctx: harness.Context(t, 5*time.Minute), kv: pb.NewKVClient(conn), isCpp: isCpp}
	w.responses, w.refusals = map[int64][]string{}, make(chan struct{}, 1)
	w.starts = map[int64]bool{}
	var err error
	w.stream, err = pb.NewWatchClient(conn).Watch(w.ctx)
	harness.Fatal(t, err)
	go func() {
		for response, err := w.stream.Recv(); err == nil; response, err = w.stream.Recv() {
			w.record(response)
		}
	}()
	return w
}

func (w *watchStream) record(r *pb.WatchResponse) {
	if r.Created && strings.Contains(r.CancelReason, "compacted") {
		w.refusals <- struct{}{}
		return
	}
	w.Lock()
	defer w.Unlock()
	if r.CompactRevision > 0 {
		w.toCancel = append(w.toCancel, r.WatchId)
	}
	for _, remove := range intendedWatchDifferences {
		remove(w, r)
	}
	add := func(text string) { w.responses[r.WatchId] = append(w.responses[r.WatchId], text+";") }
	for _, event := range r.Events {
		add(harness.FormatEvent(event))
	}
	if len(r.Events) == 0 {
		add(fmt.Sprintf("created=%v canceled=%v %q compact=%d at %d", r.Created, r.Canceled, r.CancelReason, r.CompactRevision, r.Header.Revision))
	}
	if r.Created && !r.Canceled {
		w.live = append(w.live, r.WatchId)
	} else if r.Canceled {
		w.live = slices.DeleteFunc(w.live, func(id int64) bool { return id == r.WatchId })
	}
}

func (w *watchStream) create(request *pb.WatchCreateRequest) error {
	return w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}})
}

func (w *watchStream) cancel(request *pb.WatchCancelRequest) error {
	return w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: request}})
}

// barrier waits until the server has handled all requests.
func (w *watchStream) barrier() {
	harness.Fatal(w.t, w.create(&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: barrierRevision}))
	<-w.refusals
}

// settle also waits until no watcher is behind.
func (w *watchStream) settle() {
	w.barrier()
	harness.Eventually(w.t, 30*time.Second, "no watcher is behind", func() error {
		if slow := w.Metric(w.t, "etcd_debugging_mvcc_slow_watcher_total"); slow > 0 {
			return fmt.Errorf("%.0f are", slow)
		}
		return nil
	})
	w.barrier()
}

// cancelCompacted is needed because etcd answers no progress request until a compacted watcher is
// cancelled.
func (w *watchStream) cancelCompacted() {
	w.Lock()
	compacted := w.toCancel
	w.toCancel = nil
	w.Unlock()
	for _, id := range compacted {
		harness.Fatal(w.t, w.cancel(&pb.WatchCancelRequest{WatchId: id}))
	}
	w.barrier()
}

func (w *watchStream) transcript() string {
	w.Lock()
	defer w.Unlock()
	return strings.ReplaceAll(fmt.Sprint(w.responses), "] ", "]\n")
}

// A watchStep describes itself, and makes one request.
type watchStep struct {
	text string
	send func(w *watchStream) error
}

// drawWatchStep draws a step for a store at the given revision, with the watchers of etcd.
func drawWatchStep(random *rand.Rand, etcd *watchStream, revision int64) watchStep {
	etcd.Lock()
	defer etcd.Unlock()
	key, end := []byte(harness.Pick(random, "a", "b", "c")), []byte(harness.Pick(random, "", "", "c", "\x00"))
	ignore := func(_ any, err error) error { return err }
	switch choice := random.Intn(20); {
	// Only castd answers a progress request beside a watcher that starts at the next revision.
	case choice < 5 || choice >= 16 && etcd.starts[revision+1]:
		request := &pb.PutRequest{Key: key, Value: fmt.Append(nil, revision)}
		return watchStep{fmt.Sprint("put ", request), func(w *watchStream) error { return ignore(w.kv.Put(w.ctx, request)) }}
	case choice < 7:
		request := &pb.DeleteRangeRequest{Key: key, RangeEnd: end}
		return watchStep{fmt.Sprint("delete ", request), func(w *watchStream) error { return ignore(w.kv.DeleteRange(w.ctx, request)) }}
	case choice < 8 && revision > etcd.compacted:
		request := &pb.CompactionRequest{Revision: max(etcd.compacted+1, revision-random.Int63n(3)), Physical: true}
		return watchStep{fmt.Sprint("compact ", request), func(w *watchStream) error {
			w.Lock()
			w.compacted = request.Revision
			w.Unlock()
			return ignore(w.kv.Compact(w.ctx, request))
		}}
	case choice < 12:
		request := &pb.WatchCreateRequest{
			Key: key, RangeEnd: end, PrevKv: random.Intn(2) == 0,
			StartRevision: max(0, harness.Pick(random, 0, 0, etcd.compacted, revision, revision+3)+random.Int63n(3)-1),
			WatchId:       harness.Pick(random, append([]int64{0, 0, 1000 + random.Int63n(1e6)}, etcd.live[:min(1, len(etcd.live))]...)...),
			Filters:       harness.Pick(random, nil, nil, []pb.WatchCreateRequest_FilterType{0}, []pb.WatchCreateRequest_FilterType{1}),
		}
		etcd.starts[request.StartRevision] = true
		return watchStep{fmt.Sprint("create ", request), func(w *watchStream) error { return w.create(request) }}
	case choice < 16:
		request := &pb.WatchCancelRequest{WatchId: harness.Pick(random, append([]int64{999}, etcd.live...)...)}
		return watchStep{fmt.Sprint("cancel ", request), func(w *watchStream) error { return w.cancel(request) }}
	}
	return watchStep{"progress", func(w *watchStream) error {
		return w.stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
	}}
}

func TestGeneratedWatchRequestsHaveTheResponsesOfEtcd(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 3), func(t *testing.T, random *rand.Rand) {
		isCpp := random.Intn(2) == 0
		ours, etcd := openWatchStream(t, harness.Binary(), isCpp), openWatchStream(t, harness.Etcd(t, "3.7"), isCpp)
		var steps []string
		for range watchStepsPerSeed {
			current, err := etcd.kv.Range(etcd.ctx, &pb.RangeRequest{Key: []byte("a")})
			harness.Fatal(t, err)
			step := drawWatchStep(random, etcd, current.Header.Revision)
			steps = append(steps, fmt.Sprintf("at %d: %s", current.Header.Revision, step.text))
			for _, w := range []*watchStream{ours, etcd} {
				harness.Fatal(t, step.send(w))
				w.settle()
			}
			harness.Eventually(t, 5*time.Second, "both have the same responses", func() error {
				if got, want := ours.transcript(), etcd.transcript(); got != want {
					return fmt.Errorf("after\n%s\ncastd:\n%s\netcd:\n%s", strings.Join(steps, "\n"), got, want)
				}
				return nil
			})
			ours.cancelCompacted()
			etcd.cancelCompacted()
		}
	})
}
