package loadtest

import (
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

// counters are the metrics that a replay has to reproduce, as growth in a second.
var counters = map[string]string{
	"reads":    `grpc_server_started_total{grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	"puts":     `grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	"txns":     `grpc_server_started_total{grpc_method="Txn",grpc_service="etcdserverpb.KV",grpc_type="unary"}`,
	"renewals": "etcd_debugging_lease_renewed_total",
	"events":   "etcd_debugging_mvcc_events_total",
	"bytes":    "etcd_debugging_mvcc_total_put_size_in_bytes",
}

const watcherGauge = "etcd_debugging_mvcc_watcher_total"

// Other tests share the machine, so the calls of two seconds may move out of a short recording.
const roughly = 0.5

// observe returns a function that gives the figures of a server for the time since now.
func observe(t *testing.T, s *harness.Server) func() map[string]float64 {
	first, began := map[string]float64{}, map[string]time.Time{}
	for name, metric := range counters {
		first[name] = s.Metric(t, metric)
		began[name] = time.Now()
	}
	return func() map[string]float64 {
		leases, err := s.Client(t).Leases(harness.Context(t, patience))
		harness.Fatal(t, err)
		figures := map[string]float64{"leases": float64(len(leases.Leases)), "watchers": s.Metric(t, watcherGauge)}
		for name, metric := range counters {
			growth := s.Metric(t, metric) - first[name]
			figures[name] = growth / time.Since(began[name]).Seconds()
		}
		return figures
	}
}

// replays records s under a profile, runs the recording on an empty castd, and compares the figures of both.
func replays(t *testing.T, s *harness.Server, source string, seconds int, tolerance float64) {
	path := filepath.Join(t.TempDir(), "mine.toml")
	run := start(t, variables(s), "run --duration 1h "+source).measured(1)
	figures := observe(t, s)
	recorder := start(t, variables(s), fmt.Sprint("record --duration ", seconds), "--output", path)
	// Each client that waits for a lock is a watcher, so their number follows the server's latency.
	var watchers []float64
	harness.Eventually(t, patience, "the recording", func() error {
		watchers = append(watchers, s.Metric(t, watcherGauge))
		if _, err := os.Stat(path); err != nil {
			return fmt.Errorf("%w: %s", err, recorder.stderr())
		}
		return nil
	})
	recorder.exit(0)
	recorded := figures()
	run.interrupt().exit(1)

	empty := harness.StartAlone(t)
	run = start(t, variables(empty), "run --duration 1h "+path).measured(1)
	defer func() { run.interrupt().exit(1) }()
	figures = observe(t, empty)
	run.measured(1 + seconds)
	// The sample of keys is among the reads of the recorded server.
	slack := map[string]float64{"reads": 150 / float64(seconds), "bytes": 0.15 * recorded["bytes"]}
	// A pause of the machine evens out as the replay goes on. The wait ends before the replay is killed.
	harness.Eventually(t, patience/2, "the recorded figures", func() error {
		replayed := figures()
		// Compare with the nearest number in the observed range.
		recorded["watchers"] = min(max(replayed["watchers"], slices.Min(watchers)), slices.Max(watchers))
		for name, want := range recorded {
			if math.Abs(replayed[name]-want) > tolerance*want+slack[name]+1 {
				return fmt.Errorf("%s: replayed %v, recorded %v", name, replayed, recorded)
			}
		}
		return nil
	})
}

func TestRecordingOfEachVersionReplaysItsLoad(t *testing.T) {
	t.Parallel()
	for _, version := range harness.ShortOrFull([]string{"3.4", "castd"}, []string{"3.4", "3.5", "3.6", "3.7", "castd"}) {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			path := harness.ToolPath("castd")
			if version != "castd" {
				path = harness.Etcd(t, version)
			}
			mixed := profile(t, workloads("keys = 40", `txn, rate = 20, watchers = 3, key_size = 90, value_size = "1KB..3KB"`,
				"get, rate = 80", "leases, rate = 20", "watch, rate = 10, watchers = 80"))
			replays(t, harness.StartBinary(t, path), mixed, 5, roughly)
		})
	}
}

func TestRecordingKeepsWatchersForTheBusiestWorkload(t *testing.T) {
	t.Parallel()
	replays(t, harness.StartAlone(t), profile(t, workloads("keys = 300", "put, rate = 40, watchers = 3", "delete, rate = 3")), 5, roughly)
}

func TestRecordingOfEachBuiltInProfileIsClose(t *testing.T) {
	t.Parallel()
	seconds, tolerance, names := 4, roughly, []string{"leader-election"}
	if harness.IsFull() {
		// Their large and their rare writes need this long to even out.
		seconds, tolerance = 30, 0.1
		names = append(names, "kubernetes", "service-discovery", "config-push")
	}
	for _, name := range names {
		t.Run(name, func(t *testing.T) { replays(t, harness.StartReference(t), name, seconds, tolerance) })
	}
}

func TestRecordingReadsShortPagesAndRevealsNothing(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	for _, keys := range []string{"--key-prefix secret/a/ --keys 9000 --value-size 100", "--key-prefix secret/b/ --keys 1000 --value-size 5100"} {
		start(t, nil, "fill --key-size 60 --endpoints "+s.URL()+" "+keys).exit(0)
	}
	// A key that is a prefix of others does not stand for them.
	_, err := s.Client(t).Put(harness.Context(t, patience), "secret/a/", strings.Repeat("x", 600))
	harness.Fatal(t, err)
	var pairs atomic.Int64
	front := startRelay(t, s, func(method string, response proto.Message) proto.Message {
		if read := new(pb.RangeResponse); method == pb.KV_Range_FullMethodName && convert(response, read) {
			pairs.Store(max(pairs.Load(), int64(len(read.Kvs))))
		}
		return response
	})
	const command = "record --duration 1s --endpoints "
	contains(t, start(t, nil, command+front).exit(2), "had no calls")
	harness.Equal(t, "a read has at most 128 keys", pairs.Load() <= 128, true)

	reader := start(t, nil, "get --key-prefix secret/a/ --key-size 60 --keys 9 --rate 50 --duration 1h --max-errors 1000000 --endpoints", s.URL())
	defer func() { reader.interrupt().exit(1) }()
	client, ctx := s.Client(t), harness.Context(t, patience)
	revision := func() int64 {
		response, err := client.Get(ctx, "a", clientv3.WithCountOnly())
		harness.Fatal(t, err)
		return response.Header.Revision
	}
	before := revision()
	path := filepath.Join(t.TempDir(), "mine.toml")
	start(t, nil, "record --duration 3s --endpoints", front, "--output", path).exit(0)
	text, err := os.ReadFile(path)
	harness.Fatal(t, err)
	contains(t, string(text), "keys = 10001\nkey_size = 60\nvalue_size = \"100..1100\"", "Hot keys")
	harness.Equal(t, "has a key", strings.Contains(string(text), "secret"), false)
	harness.Equal(t, "revision", revision(), before)

	restrict(t, s)
	contains(t, start(t, nil, command+s.URL()+" --user tester:wrong").exit(2), "authentication failed")
	contains(t, start(t, nil, command+s.URL()+" --user tester:secret").exit(0), "keys = 10001\n", "no key was read (PermissionDenied")
}

func TestRecordingBehindABalancerAddsAllMembers(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	run := start(t, nil, "run --duration 1h --endpoints", endpoints(c), profile(t, `name = "a", kind = "put", rate = 5, watchers = 30`)).measured(1)
	defer func() { run.interrupt().exit(1) }()
	contains(t, start(t, nil, "record --duration 2s --endpoints", harness.StartBalancer(t, c).Addr).exit(0), "# Members: 3.", "Watchers: 30.")
}

// compared returns the figures of a row in the table that ends a recording.
func compared(t *testing.T, text, row string) (figures [2]float64) {
	t.Helper()
	found := regexp.MustCompile(row + ` +([\d.]+) +([\d.]+)`).FindStringSubmatch(strings.ReplaceAll(text, ",", ""))
	if found == nil {
		t.Fatalf("no row %q in %s", row, text)
	}
	for i := range figures {
		figures[i], _ = strconv.ParseFloat(found[i+1], 64)
	}
	return figures
}

// The load is that of castctl: lists of a store with a few large values among many small values.
func TestRecordingWarnsOfTransactionsThatOnlyRead(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		defer harness.NewShell(t, variables(s)...).Repeat(t, `printf '\nget a\n\n\n' | castctl txn`)()
		harness.Matches(t, start(t, variables(s), "record --duration 3s").exit(0), `keys put/s +0 [^\n]*warning: too much`)
	})
}

func TestRecordingOfAForeignLoadShowsHowCloseItIs(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		client := s.Client(t)
		for tenant := range 40 {
			puts := []clientv3.Op{clientv3.OpPut(fmt.Sprintf("/tenants/%d/config", tenant), strings.Repeat("x", 20_000))}
			for host := range 50 {
				puts = append(puts, clientv3.OpPut(fmt.Sprintf("/tenants/%d/hosts/%d", tenant, host), strings.Repeat("x", 100)))
			}
			_, err := client.Txn(harness.Context(t, patience)).Then(puts...).Commit()
			harness.Fatal(t, err)
		}
		stored := s.Metric(t, counters["bytes"])
		stop := harness.NewShell(t, variables(s)...).Repeat(t, "castctl get / --prefix && castctl member list && sleep 0.1")
		path := filepath.Join(t.TempDir(), "mine.toml")
		table := start(t, variables(s), "record --duration 5s --output", path).exit(0)
		stop()
		text, err := os.ReadFile(path)
		harness.Fatal(t, err)
		harness.Matches(t, string(text), `# MemberList/s [^\n]* 0 +warning: left out`)
		isClose := func(name string, got, want float64) {
			harness.Equal(t, fmt.Sprintf("%s: %v is close to %v in\n%s", name, got, want, text), math.Abs(got-want) < want/4, true)
		}
		isClose("observed", compared(t, table, "bytes stored")[0], stored)
		isClose("planned", compared(t, table, "bytes stored")[1], stored)

		empty := harness.StartAlone(t)
		replay := decode[report](start(t, variables(empty), "run --duration 3s --warmup 0 --max-p99 1m --json", path), 0)
		isClose("replayed", empty.Metric(t, counters["bytes"]), stored)
		lists := float64(replay.Workloads[1].Latency.Count)
		isClose("a list", empty.Metric(t, "etcd_network_client_grpc_sent_bytes_total")/lists, stored)
	})
}
