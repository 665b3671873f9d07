package slowclients

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestConnectionsBeyondTheMemoryWait(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s := start(t, 64<<20)
		writer := s.voter.SingleClient(t)
		put(t, writer, "other", "")
		ctx, cancel := context.WithCancel(harness.Context(t, limit))
		defer cancel()
		created := make(chan pb.Watch_WatchClient, 2500)
		for range cap(created) {
			conn := s.Conn(t)
			go func() {
				create := &pb.WatchCreateRequest{Key: []byte("k")}
				stream, err := pb.NewWatchClient(conn).Watch(ctx)
				if err == nil && stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) == nil {
					if _, err := stream.Recv(); err == nil {
						created <- stream
					}
				}
			}()
		}
		s.WaitForLog(t, "too many connections")
		harness.Matches(t, s.Log(t), `"client-connections-limited-by":"memory".*"limited-by":"memory"`)
		const served = 900
		var streams []pb.Watch_WatchClient
		for range served {
			select {
			case stream := <-created:
				streams = append(streams, stream)
			case <-ctx.Done():
				t.Fatalf("only %d clients are served", len(streams))
			}
		}
		for range 3 {
			put(t, writer, "k", strings.Repeat("v", 2000))
			for _, stream := range streams {
				_, err := stream.Recv()
				harness.Fatal(t, err)
			}
		}
	})
}

func TestCheckNamesTheLimitOfConnections(t *testing.T) {
	t.Parallel()
	output, _ := harness.RunWithin(t, 64<<20, harness.ToolPath("castd"), "check", "--data-dir", t.TempDir())
	harness.Matches(t, output, `at most \d+ clients, limited by memory`)
}

func TestProxyServesCallsBesideMoreWatchesThanAConnectionAllows(t *testing.T) {
	for _, streams := range []int{5, 100} {
		t.Run(fmt.Sprint(streams), func(t *testing.T) {
			t.Parallel()
			member := harness.StartAlone(t, fmt.Sprint("--max-concurrent-streams=", streams))
			c := member.StartOwnProxy(t).SingleClient(t)
			var watches []clientv3.WatchChan
			for n := range 2*streams + 20 {
				watches = append(watches, watch(t, c, fmt.Sprint(n)))
			}
			lease, err := c.Grant(harness.Context(t, limit), 60)
			harness.Fatal(t, err)
			_, err = c.KeepAliveOnce(harness.Context(t, limit), lease.ID)
			harness.Fatal(t, err)
			for n, responses := range watches {
				put(t, c, fmt.Sprint(n), "v")
				harness.Equal(t, "events", len((<-responses).Events), 1)
			}
		})
	}
}

func TestProxyExportsItsMemoryLimit(t *testing.T) {
	t.Parallel()
	s := startWithin(t, "proxy", 128<<20)
	reply, err := s.Get("/proxy/metrics")
	harness.Fatal(t, err)
	harness.Matches(t, reply.Body, `\ncastd_memory_available_bytes \d+.*\ncastd_memory_limit_bytes 134217728`)
}

// Without a leader the watch stays where it is, so it needs no valid token.
func TestProxyKeepsItsWatchWhileNoMemberHasALeader(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 2)
	member := c.Members[0]
	responses := watch(t, member.StartOwnProxy(t).SingleClient(t), "k")
	const refusals = `grpc_server_handled_total{grpc_code="Unavailable",grpc_method="MemberList",grpc_service="etcdserverpb.Cluster",grpc_type="unary"}`
	const opened = `grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`
	before := member.Metric(t, opened)
	c.Members[1].Kill(t)
	harness.Eventually(t, time.Minute, "the proxy has looked for a leader", func() error {
		if member.Metric(t, refusals) < 6 {
			return harness.ErrNotYet
		}
		return nil
	})
	c.Members[1].Restart(t)
	put(t, member.SingleClient(t), "k", "v")
	harness.Equal(t, "events", len((<-responses).Events), 1)
	harness.Equal(t, "watch streams", member.Metric(t, opened), before)
}

// The other endpoint is a store of its own, which stands for the members that still have a leader.
func TestProxysWatchLeavesAMemberWithoutALeader(t *testing.T) {
	t.Parallel()
	members, healthy := harness.StartCluster(t, 2).Members, harness.StartAlone(t)
	relay := harness.StartProxy(t, healthy)
	relay.Block()
	c := harness.StartProxyOf(t, harness.ToolPath("castd"), members[0], &harness.Server{Addr: relay.Addr}).SingleClient(t)
	responses := watch(t, c, "k")
	relay.Resume()
	members[1].Kill(t)
	put(t, healthy.SingleClient(t), "k", "v")
	harness.Equal(t, "events", len((<-responses).Events), 1)
}

// Each stream keeps a few events beyond the budget, and together they exceed the memory.
func TestServerAtItsLimitOutlivesAFleetThatStopsReading(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		f, s, ctx := fleet{1700, 9, 15_000, "overlapping"}, start(t, 128<<20), harness.Context(t, limit)
		for client := range f.clients {
			f.watcher(t, ctx, s.Server, client, 0)
		}
		writer, responses := s.voter.SingleClient(t), watch(t, s.SingleClient(t), "bystander")
		for version := 1; version <= f.versions; version++ {
			put(t, writer, f.key(0), f.value(version))
			put(t, writer, "bystander", "v")
			harness.Equal(t, "events", len((<-responses).Events), 1)
		}
		harness.Equal(t, "the server has exited", s.Exited(), false)
	})
}

// The proxy falls behind, so that each stream has many small events to send at once.
func TestProxyNearItsLimitOutlivesABurstOfSmallEvents(t *testing.T) {
	f, s, ctx := fleet{2500, 80, 900, "shared"}, startWithin(t, "proxy", 128<<20), harness.Context(t, limit)
	writer := s.voter.SingleClient(t)
	var readers group
	for client := range f.clients {
		receive := f.watcher(t, ctx, s.Server, client, 0)
		readers.run(func() error { return receive(f.versions) })
	}
	s.Pause(t)
	for version := 1; version <= f.versions; version++ {
		put(t, writer, f.key(0), f.value(version))
	}
	s.Resume(t)
	readers.wait(t)
	t.Logf("peak: %d MiB", s.PeakMemory(t)>>20)
}

// The events wait for the server, which is no fault of its clients.
func TestBusyServerWithFullMemoryKeepsClientsThatRead(t *testing.T) {
	const memory, socketBytes = 256 << 20, 4 << 10
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		f, s, ctx := fleet{1200, 3, 1000, "shared"}, start(t, memory), harness.Context(t, limit)
		writer, filler := s.voter.SingleClient(t), s.SingleClient(t)
		put(t, writer, "other", "")
		var readers group
		for client := range f.clients {
			receive := f.watcher(t, ctx, s.Server, client, 0)
			readers.run(func() error { return receive(f.versions) })
		}
		for n := 0; s.Memory(t)+int64(f.clients*socketBytes) < memory/100*92; n++ {
			watch(t, filler, fmt.Sprint(n, strings.Repeat("k", 50_000)))
		}
		s.LimitCPU(t, 0.05)
		for version := 1; version <= f.versions; version++ {
			put(t, writer, f.key(0), f.value(version))
		}
		readers.wait(t)
	})
}

func TestIdleProxyReleasesTheMemoryOfAFleetThatHasLeft(t *testing.T) {
	s, full := startFront(t, "proxy", nil), int64(0)
	t.Run("fleet", func(t *testing.T) {
		ctx := harness.Context(t, limit)
		for range 3000 {
			openWatch(t, ctx, s.Server, &pb.WatchCreateRequest{Key: []byte("k")})
		}
		full = s.Memory(t)
	})
	harness.Eventually(t, time.Minute, "half of the memory is free", func() error {
		if now := s.Memory(t); now > full/2 {
			return fmt.Errorf("%d of %d bytes are used", now, full)
		}
		return nil
	})
}
