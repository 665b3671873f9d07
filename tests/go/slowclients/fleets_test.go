package slowclients

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand"
	"strings"
	"sync"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

const smallMemory = 256 << 20

// A fleet's clients each have a connection, and get each version of one key.
type fleet struct {
	clients, versions, valueBytes int
	// "shared", "distinct", or "overlapping": distinct ranges with one shared key.
	keys string
}

func (f fleet) key(client int) string {
	if f.keys == "distinct" {
		return fmt.Sprintf("k/%05d", client)
	}
	return "k/"
}

func (f fleet) value(version int) string {
	return strings.Repeat(fmt.Sprintf("%010d", version), f.valueBytes/10)
}

func (f fleet) check(kv *mvccpb.KeyValue, version int) error {
	if int(kv.Version) != version || string(kv.Value) != f.value(version) {
		return fmt.Errorf("%s has version %d and %d bytes, want version %d", kv.Key, kv.Version, len(kv.Value), version)
	}
	return nil
}

// unreadConn has a fixed window, so that a stream which is not read stops its sender.
func unreadConn(t *testing.T, s *harness.Server) *grpc.ClientConn {
	return s.Conn(t, grpc.WithInitialWindowSize(64<<10), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
}

func openWatch(t *testing.T, ctx context.Context, s *harness.Server, create *pb.WatchCreateRequest) pb.Watch_WatchClient {
	t.Helper()
	stream, err := pb.NewWatchClient(unreadConn(t, s)).Watch(ctx)
	harness.Fatal(t, err)
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	_, err = stream.Recv()
	harness.Fatal(t, err)
	return stream
}

// watcher returns a function that receives the versions up to its argument.
func (f fleet) watcher(t *testing.T, ctx context.Context, s *harness.Server, client int, start int64) func(last int) error {
	create := &pb.WatchCreateRequest{Key: []byte(f.key(client)), StartRevision: start}
	if f.keys == "overlapping" {
		create.RangeEnd = fmt.Appendf(nil, "k/%05d", client)
	}
	stream, next := openWatch(t, ctx, s, create), 1
	return func(last int) error {
		for next <= last {
			response, err := stream.Recv()
			if err != nil || response.Canceled {
				return fmt.Errorf("client %d waits for version %d: %v %v", client, next, response, err)
			}
			for _, event := range response.Events {
				if err := f.check(event.Kv, next); err != nil {
					return err
				}
				next++
			}
		}
		return nil
	}
}

const listedKeys, listedBytes = 100, 15_000

// lister sends a request for a long list, and returns the function that reads it.
func lister(t *testing.T, ctx context.Context, s *harness.Server, isSerializable bool) func() error {
	stream, err := unreadConn(t, s).NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
	harness.Fatal(t, err)
	harness.Fatal(t, stream.SendMsg(&pb.RangeRequest{Key: []byte("list/"), RangeEnd: []byte("list0"), Serializable: isSerializable}))
	return func() error {
		var response pb.RangeResponse
		if err := stream.RecvMsg(&response); err != nil {
			return fmt.Errorf("a list: %w", err)
		}
		if len(response.Kvs) != listedKeys || len(response.Kvs[listedKeys-1].Value) != listedBytes {
			return fmt.Errorf("a list has %d keys", len(response.Kvs))
		}
		return nil
	}
}

// A group runs functions at the same time, and collects their errors.
type group struct {
	running sync.WaitGroup
	mutex   sync.Mutex
	errs    []error
}

func (g *group) run(work func() error) {
	g.running.Go(func() {
		if err := work(); err != nil {
			g.mutex.Lock()
			defer g.mutex.Unlock()
			g.errs = append(g.errs, err)
		}
	})
}

func (g *group) wait(t *testing.T) {
	t.Helper()
	g.running.Wait()
	harness.Fatal(t, errors.Join(g.errs[:min(3, len(g.errs))]...))
}

// run lets most clients freeze or lag, checks that the others are served, and then thaws all.
func (f fleet) run(t *testing.T, s front, random *rand.Rand) {
	t.Logf("%+v", f)
	ctx, writer, bystander := harness.Context(t, limit), s.voter.ClientAs(t, s.user), s.ClientAs(t, s.user)
	// Each call returns a context with another token.
	logIn := func() context.Context {
		if s.user == "" {
			return ctx
		}
		login, err := writer.Authenticate(ctx, s.user, "x")
		harness.Fatal(t, err)
		return metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	}
	for n := range listedKeys {
		put(t, writer, fmt.Sprint("list/", n), strings.Repeat("v", listedBytes))
	}
	lease, err := bystander.Grant(ctx, 20)
	harness.Fatal(t, err)
	_, err = bystander.KeepAlive(ctx, lease.ID)
	harness.Fatal(t, err)
	start := put(t, bystander, "leased", "", clientv3.WithLease(lease.ID)) + 1
	bystanding := watch(t, bystander, "leased")

	var readers, frozen group
	var late []func()
	thaw := make(chan struct{})
	freeze := func(before, after func() error) {
		readers.run(before)
		frozen.run(func() error { <-thaw; return after() })
	}
	nothing := func() error { return nil }
	for client := range f.clients {
		switch role := random.Intn(20); {
		case role == 0:
			receive := f.watcher(t, logIn(), s.Server, client, 0)
			readers.run(func() error { return receive(f.versions) })
		case role < 12:
			receive, last := f.watcher(t, logIn(), s.Server, client, 0), random.Intn(f.versions/2+1)
			freeze(func() error { return receive(last) }, func() error { return receive(f.versions) })
		case role < 17:
			late = append(late, func() {
				receive := f.watcher(t, logIn(), s.Server, client, start)
				freeze(nothing, func() error { return receive(f.versions) })
			})
		default:
			late = append(late, func() { freeze(nothing, lister(t, logIn(), s.Server, client%2 == 0)) })
		}
	}
	for version := 1; version <= f.versions; version++ {
		value := f.value(version)
		for client := 0; client < f.clients; {
			var puts []clientv3.Op
			for ; client < f.clients && len(puts) < min(100, 1+500_000/f.valueBytes); client++ {
				if client == 0 || f.keys == "distinct" {
					puts = append(puts, clientv3.OpPut(f.key(client), value))
				}
			}
			_, err := writer.Txn(ctx).Then(puts...).Commit()
			harness.Fatal(t, err)
			// A replica that fell behind would need memory for a snapshot, and might close frozen clients for it.
			_, err = bystander.Get(ctx, "leased")
			harness.Fatal(t, err)
		}
	}
	for _, connect := range late {
		connect()
	}
	readers.wait(t)
	harness.Fatal(t, lister(t, logIn(), s.Server, false)())
	harness.Fatal(t, f.watcher(t, logIn(), s.Server, 0, start)(f.versions))
	put(t, bystander, "leased", "alive", clientv3.WithLease(lease.ID))
	got := <-bystanding
	if len(got.Events) != 1 || string(got.Events[0].Kv.Value) != "alive" {
		t.Fatalf("the bystander got %v (%v)", got.Events, got.Err())
	}
	close(thaw)
	frozen.wait(t)
	t.Logf("peak: %d MiB", s.PeakMemory(t)>>20)
}

func eachGeneratedFleet(t *testing.T, start func(*testing.T) front) {
	sizes := []fleet{{1500, 600, 100, ""}, {1200, 30, 4500, ""}, {700, 10, 30_000, ""}, {600, 4, 200_000, ""}, {250, 2, 1_000_000, ""}}
	harness.EachSeed(t, harness.ShortOrFull(1, 12), func(t *testing.T, random *rand.Rand) {
		f := harness.Pick(random, sizes...)
		f.keys = harness.Pick(random, "shared", "overlapping", "distinct")
		f.run(t, start(t), random)
	})
}

func TestGeneratedFleetsFitIntoLittleMemory(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		eachGeneratedFleet(t, func(t *testing.T) front { return start(t, smallMemory) })
	})
}

// Each client has its own token, so the proxy has a stream for each.
func TestFleetsOfUsersFitIntoAProxy(t *testing.T) {
	eachGeneratedFleet(t, func(t *testing.T) front {
		s := startWithin(t, "proxy", smallMemory)
		s.voter.EnableAuth(t)
		s.user = "root"
		return s
	})
}

func TestFleetsFitIntoAProxyOfEtcd(t *testing.T) {
	eachGeneratedFleet(t, func(t *testing.T) front { return startWithin(t, "proxy of etcd", smallMemory) })
}

// The hub of a member encodes values of this size itself, and each stream can hold two of them.
func TestFrozenWatchersOfLargeDistinctValuesFitIntoLittleMemory(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		fleet{500, 2, 240_000, "distinct"}.run(t, start(t, harness.ShortOrFull[int64](160<<20, 128<<20)), rand.New(rand.NewSource(1)))
	})
}

func TestThawedWatcherGetsEveryEventOrATrueCompaction(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		t.Parallel()
		f, s, ctx := fleet{1, 40, 30_000, "shared"}, start(t, 0), harness.Context(t, limit)
		writer := s.voter.SingleClient(t)
		synced := f.watcher(t, ctx, s.Server, 0, 0)
		for version := 1; version <= f.versions; version++ {
			put(t, writer, f.key(0), f.value(version))
		}
		revision := compact(t, writer)
		harness.Fatal(t, synced(f.versions))
		_, err := s.SingleClient(t).Get(ctx, "other")
		harness.Fatal(t, err)
		response, err := openWatch(t, ctx, s.Server, &pb.WatchCreateRequest{Key: []byte(f.key(0)), StartRevision: 2}).Recv()
		harness.Fatal(t, err)
		harness.Equal(t, "compact revision for a new watcher", response.CompactRevision, revision)
	})
}

func TestCompactionCancelsNoReadingWatcher(t *testing.T) {
	const watchers, prefixes, keys = 10, 3, 1500
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		t.Parallel()
		s, ctx := start(t, 0), harness.Context(t, limit)
		writer := s.voter.SingleClient(t)
		for first := 0; first < prefixes*keys; first += 100 {
			var puts []clientv3.Op
			for n := first; n < first+100; n++ {
				puts = append(puts, clientv3.OpPut(fmt.Sprintf("r/%d/%d", n/keys, n), strings.Repeat("v", 2000)))
			}
			_, err := writer.Txn(ctx).Then(puts...).Commit()
			harness.Fatal(t, err)
		}
		_, err := s.SingleClient(t).Get(ctx, "other")
		harness.Fatal(t, err)
		var readers group
		for range watchers {
			responses := watch(t, s.SingleClient(t), "r/", clientv3.WithPrefix(), clientv3.WithPrevKV())
			readers.run(func() error {
				for events := 0; events < prefixes*keys; {
					response, isOpen := <-responses
					if !isOpen || response.Canceled || response.Events[0].PrevKv == nil {
						return fmt.Errorf("after %d events: %v", events, response.Err())
					}
					events += len(response.Events)
				}
				return nil
			})
		}
		for n := range prefixes {
			_, err := writer.Delete(ctx, fmt.Sprintf("r/%d/", n), clientv3.WithPrefix())
			harness.Fatal(t, err)
		}
		compact(t, writer)
		readers.wait(t)
	})
}
