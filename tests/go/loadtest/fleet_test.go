package loadtest

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

// One after the other, these connections would take longer than the patience of a test.
func TestConnectionsOverASlowLinkOpenTogether(t *testing.T) {
	t.Parallel()
	link := harness.StartProxy(t, harness.StartAlone(t))
	link.SetDelay(150 * time.Millisecond)
	start(t, nil, "watch --watchers 600 --streams 600 --connections 600 --clients 1 --total 1 --endpoints", link.Addr).exit(0)
}

func TestProxyAndTheMembersBehindItHaveTheirOwnRows(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	for _, program := range []string{harness.ToolPath("castd"), harness.Etcd(t, "3.7")} {
		proxy := harness.StartProxyOf(t, program, c.Members[0])
		const run = "run config-push --scale 200 --duration 3s --max-p99 1m --json --endpoints"
		members := decode[report](start(t, nil, run, proxy.Addr, "--metrics-urls", endpoints(c)), 0).Members
		harness.Equal(t, "rows", len(members), 4)
		for i, member := range members {
			harness.Equal(t, "is a proxy", member.Program == "gRPC proxy", i == 0)
			harness.Equal(t, "has the watchers' connections", *member.Series[0]["connections"] >= 200, i == 0)
		}
	}
}

func TestCompactedWatchersAreCountedAndWatchAgain(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		client, ctx := s.Client(t), harness.Context(t, patience)
		link := harness.StartProxy(t, s)
		// Each key changes every 4 s, so most watchers are behind any compaction.
		quiet := profile(t, `name = "a", kind = "watch", scenario = "own-keys", rate = 10, watchers = 40, thresholds = { errors = 1 }`)
		run := start(t, nil, "run --failover --duration 8s --json --endpoints", link.Addr, quiet).measured(1)
		now, err := client.Get(ctx, "a")
		harness.Fatal(t, err)
		_, err = client.Compact(ctx, now.Header.Revision, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		link.CloseConnections()
		events := decode[report](run, 0).Workloads[1]
		harness.Equal(t, "watchers were compacted", events.Compacted > 0, true)
		harness.Equal(t, "their events arrive", events.Latency.Count > 50, true)
	})
}

// The relay withholds events, and its stream ends once a compaction has removed them.
func TestEventsThatACompactionTookAreUndelivered(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		var withheld atomic.Int64
		var isOver atomic.Bool
		link := harness.StartProxyTo(t, startStreamRelay(t, s, func(method string) filter {
			withholds := method == pb.Watch_Watch_FullMethodName && !isOver.Load()
			return func(response proto.Message) []proto.Message {
				if watch := new(pb.WatchResponse); withholds && convert(response, watch) && !watch.Created {
					withheld.Add(int64(len(watch.Events)))
					return nil
				}
				return []proto.Message{response}
			}
		}))
		watched := profile(t, workloads("rate = 10, watchers = 1, thresholds = { errors = 1 }", "put"))
		run := start(t, nil, "run --failover --duration 8s --json --endpoints", link.Addr, watched)
		harness.Eventually(t, patience, "withheld events", func() error {
			if count := withheld.Load(); count < 5 {
				return fmt.Errorf("only %d", count)
			}
			return nil
		})
		client, ctx := s.Client(t), harness.Context(t, patience)
		now, err := client.Get(ctx, "a")
		harness.Fatal(t, err)
		_, err = client.Compact(ctx, now.Header.Revision, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		isOver.Store(true)
		link.CloseConnections()
		result := decode[report](run, 1)
		contains(t, fmt.Sprint(result.Verdict.Reasons), "events compacted before their delivery")
		harness.Equal(t, "violations", len(result.Workloads[1].Violations), 0)
	})
}

func TestCleanUpWaitsForAMemberThatStallsAtTheEnd(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	stalled := c.Followers(t)[0]
	// The only call is due at the start, so the run ends without waiting for the member.
	single := profile(t, `name = "a", kind = "put", rate = 0.01`)
	run := start(t, nil, "run --duration 4s --warmup 0 --json --endpoints", c.Leader(t).Addr+","+stalled.Addr, single).measured(1)
	stalled.Pause(t)
	// The pause outlasts the run and its last reading of the metrics.
	time.Sleep(8 * time.Second)
	stalled.Resume(t)
	harness.Equal(t, "problems", len(decode[report](run, 0).Problems), 0)
}

func TestRunWhoseKeysCannotFitWritesNothing(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		contains(t, start(t, variables(s), "run kubernetes --nodes 2000").exit(2), "do not fit into its quota")
		harness.Equal(t, "puts", s.Metric(t, "etcd_mvcc_put_total"), 0)
	}, "--quota-backend-bytes=200000000")
}

func TestPeerPortGetsAHint(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	for _, command := range []string{"run kubernetes", "record", "clean"} {
		contains(t, start(t, nil, command+" --endpoints "+s.PeerAddr).exit(2), "is a peer URL")
	}
	harness.Matches(t, start(t, nil, "--help").exit(0), `your cluster:\s+run .*servers:\s+put .*own servers:\s+compare`)
}
