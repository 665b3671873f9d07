package loadtest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

func TestUnsentLoadAndMissedThresholdsFail(t *testing.T) {
	t.Parallel()
	env := variables(harness.StartAlone(t))
	for keys, reason := range map[string]string{
		`rate = 1e6, clients = 1`:                      "could not be sent",
		`clients = 1, thresholds = { min_rate = 1e6 }`: "below 1,000,000/s",
	} {
		run := start(t, env, "run --duration 300ms", profile(t, `name = "a", kind = "put", `+keys))
		contains(t, run.exit(1), "FAIL", reason, " was the limit")
	}
	contains(t, start(t, env, "run", profile(t, `name = "a", knd = "put"`)).exit(2), "line 1", "knd")
}

func TestMistakenThresholdsGiveNoWrongVerdict(t *testing.T) {
	t.Parallel()
	env := variables(harness.StartAlone(t))
	run := func(keys string) *process {
		return start(t, env, "run --duration 300ms", profile(t, `name = "a", kind = "put", rate = 1, `+keys))
	}
	contains(t, run(`thresholds = { min_rate = 99 }`).exit(1), "only 1/s were due")
	contains(t, run(`thresholds = { p99 = 50 }`).exit(2), "line 1", "needs a unit")
	contains(t, run(`value_size = "2MB", thresholds = { errors = 1 }`).exit(1), "no call succeeded")
}

func TestCallsAreThoseOfTheProfile(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	var lastPages atomic.Int64
	front := startRelay(t, s, func(method string, response proto.Message) proto.Message {
		if page := new(pb.RangeResponse); method == pb.KV_Range_FullMethodName && convert(response, page) && len(page.Kvs) == 2 {
			lastPages.Add(1)
		}
		return response
	})
	calls := profile(t, workloads("clients = 64", "pages, rate = 5, keys = 9, page_size = 7", "txn, keys = 1"))
	result := decode[report](start(t, nil, "run --duration 2s --json --endpoints", front, calls), 0)
	harness.Equal(t, "a last page was read", lastPages.Load() > 0, true)
	harness.Equal(t, "has conflicts", result.Workloads[1].Conflicts > 0, true)
}

func TestSearchEndsAtKnownLimit(t *testing.T) {
	t.Parallel()
	// From scale 2 on a second call is due while the only client still holds its lock.
	held := profile(t, `name = "a", kind = "locks", rate = "2 * scale", clients = 1, hold = "1s"`)
	run := start(t, variables(harness.StartAlone(t)), "run --find-limit --scale 1 --duration 500ms", held)
	contains(t, run.exit(0), "this cluster carries at least 1 units\n", "With 2 units", "`clients`", "of the quota is in use")
}

// One client sends one call during the pause. All calls that were due have to show it.
func TestPausedServerShowsInLatencies(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		reads := profile(t, `name = "a", kind = "get", keys = 1, rate = 100, clients = 1`)
		run := start(t, variables(s), "run --duration 1h --json", reads).measured(1)
		s.Pause(t)
		paused := time.Now()
		run.measured(2)
		pauseMs := float64(time.Since(paused).Milliseconds())
		s.Resume(t)
		result := decode[report](run.measured(4).interrupt(), 1)
		if latency := result.Workloads[0].Latency; latency.Max < pauseMs-100 || latency.P99 < pauseMs-300 {
			t.Errorf("paused for %v ms: %+v", pauseMs, latency)
		}
		for _, metric := range []string{"cpu_cores", "memory_bytes", "size_bytes", "elections"} {
			harness.Equal(t, "has "+metric, result.Members[0].Series[0][metric] != nil, true)
		}
	})
}

func TestMemoryDoesNotGrowWithTime(t *testing.T) {
	t.Parallel()
	reads := profile(t, `name = "a", kind = "get", keys = 10, rate = 3000`)
	// Huge pages would round the size to 2 MiB.
	env := append(variables(harness.StartAlone(t)), "MIMALLOC_ALLOW_THP=0")
	run := start(t, env, "run --duration 1h", reads)
	heapKiB := func(seconds int) (size int) {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", run.measured(seconds).Process.Pid))
		harness.Fatal(t, err)
		_, rest, _ := strings.Cut(string(status), "RssAnon:")
		_, err = fmt.Sscan(rest, &size)
		harness.Fatal(t, err)
		return size
	}
	early, late := heapKiB(1), heapKiB(10)
	t.Logf("%d KiB, and %d KiB after ten times as long", early, late)
	harness.Equal(t, "grown by 3 MiB", late > early+3072, false)
	run.interrupt().exit(1)
}

func TestCheckFindsSplitBrain(t *testing.T) {
	t.Parallel()
	// Equal flags give both the same cluster id.
	twin := func() string {
		const peer = "http://127.0.0.1:1"
		return harness.StartAlone(t, "--name=twin", "--initial-advertise-peer-urls="+peer, "--initial-cluster=twin="+peer).URL()
	}
	puts := profile(t, `name = "a", kind = "put", rate = 10`)
	run := start(t, nil, "run --check --duration 2s --json --endpoints", twin()+","+twin(), puts)
	contains(t, strings.Join(decode[report](run, 1).Problems, "\n"), "linearizable")
}

func TestRunsThatStartTogetherAreMergedAndCompared(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	defer addData(t, s)()
	a, b := filepath.Join(t.TempDir(), "a.json"), filepath.Join(t.TempDir(), "b.json")
	puts := profile(t, `name = "a", kind = "put", rate = "scale"`)
	command := fmt.Sprintf("run --duration 1s --start-at %d --scale", time.Now().Unix()+6)
	first := start(t, variables(s), command, "10", "--json-file", a, puts)
	start(t, variables(s), command, "20", "--json-file", b, puts).exit(0)
	first.exit(0)
	sum := decode[report](start(t, nil, "merge --json", a, b), 0)
	harness.Equal(t, "scale", sum.Scale, 30)
	harness.Equal(t, "calls", sum.Workloads[0].Latency.Count, 30)
	text, err := os.ReadFile(b)
	harness.Fatal(t, err)
	harness.Fatal(t, os.WriteFile(b, append([]byte("\ufeff"), text...), 0o600))
	contains(t, start(t, nil, "diff", a, b).exit(0), "different scales")
	contains(t, start(t, nil, "diff", b, b).exit(0), "too few samples")
	contains(t, start(t, nil, "diff --html", a, a, b).exit(2), "overwrite a report")
	contains(t, start(t, nil, "diff", a, puts).exit(2), "is not a report")
	contains(t, start(t, nil, "diff", a+","+a, b).exit(2), "given twice")
	contains(t, start(t, nil, "run --json-file", puts, puts).exit(2), "overwrite the profile")
	contains(t, start(t, nil, "run --endpoints unix:x.sock,", puts).exit(2), "Unix sockets are not supported")
	contains(t, start(t, []string{"ETCDCTL_INSECURE_SKIP_TLS_VERIFY=yes"}, "run", puts).exit(2), "true or false")
}

func TestDiskGivesVerdictAndLeavesNothing(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	contains(t, start(t, nil, "disk --size 23000 --max-p99 1m --json", dir).exit(0), `"count":10,`)
	contains(t, start(t, nil, "disk --size 23000 --max-p99 0", dir).exit(1), "FAIL")
	harness.Fatal(t, os.Remove(dir))
	contains(t, start(t, nil, "disk", dir).exit(2), "cannot write in")
}

func TestDiffComparesDisks(t *testing.T) {
	t.Parallel()
	shell := harness.NewShell(t, "LOADTEST="+harness.ToolPath("loadtest"))
	result := shell.Try(t, `for ms in 30 150; do
			strace -o /dev/null -e inject=fdatasync:delay_exit=${ms}000 $LOADTEST disk --size 57500 --max-p99 1m --json . >$ms
		done
		$LOADTEST diff --fail-if-worse 30 150 || echo "status $?"`)
	contains(t, strings.Join(strings.Fields(result.Stdout), " "), "fdatasync p50 WORSE", "status 1")
}

func TestOnePauseAmongFewCallsMissesTheThreshold(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	var puts atomic.Int64
	front := startRelay(t, s, func(method string, response proto.Message) proto.Message {
		// The first put is the run's marker.
		if method == pb.KV_Put_FullMethodName && puts.Add(1) == 3 {
			time.Sleep(1500 * time.Millisecond)
		}
		return response
	})
	rare := profile(t, `name = "a", kind = "put", rate = 5, thresholds = { p99 = "1s" }`)
	contains(t, start(t, nil, "run --duration 4s --endpoints", front, rare).exit(1), "above 1 s")
}

func TestRateOfZeroHoldsKeysLeasesAndWatchersWithoutACall(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		held := profile(t, workloads(`rate = 0, keys = 10, thresholds = { min_rate = 5 }`,
			"put, watchers = 3", "get", `leases, ttl = "1s"`, "watch, watchers = 20"))
		run := start(t, variables(s), "run --duration 6s --json", held).measured(1)
		puts := s.Metric(t, "etcd_mvcc_put_total")
		run.measured(3)
		harness.Equal(t, "keys with the marker", s.Metric(t, "etcd_debugging_mvcc_keys_total"), 41)
		harness.Equal(t, "watchers", s.Metric(t, watcherGauge), 23)
		harness.Equal(t, "puts", s.Metric(t, "etcd_mvcc_put_total"), puts)
		result := decode[report](run, 0)
		contains(t, result.Verdict.Summary, "all thresholds hold")
		for _, row := range result.Workloads {
			harness.Equal(t, row.Name, row.Result, "held")
		}
	})
}

func TestRareWorkloadIsMeasuredOnceAfterTheWarmUp(t *testing.T) {
	t.Parallel()
	rare := profile(t, `name = "a", kind = "put", rate = 0.01`)
	result := decode[report](start(t, variables(harness.StartAlone(t)), "run --warmup 1s --duration 2s --json", rare), 0)
	harness.Equal(t, "calls", result.Workloads[0].Latency.Count, 1)
}
