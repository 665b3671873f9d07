package loadtest

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// compare runs one round, and returns the metrics by work and server, such as "put-2 castd".
func compare(t *testing.T, options string) map[string]map[string]float64 {
	results := filepath.Join(t.TempDir(), "results.json")
	start(t, nil, "compare --rounds 1 --warmup 0 --seconds 1 "+options+" --json-file", results,
		"--castd", harness.Binary(), "--etcd", harness.Etcd(t, "3.7")).exit(0)
	text, err := os.ReadFile(results)
	harness.Fatal(t, err)
	var comparison struct {
		Medians []struct {
			Work, Server string
			Metrics      map[string]float64
		}
	}
	harness.Fatal(t, json.Unmarshal(text, &comparison))
	rows := map[string]map[string]float64{}
	for _, row := range comparison.Medians {
		rows[row.Work+" "+row.Server] = row.Metrics
	}
	return rows
}

func wantMeasured(t *testing.T, rows map[string]map[string]float64, row string, metrics ...string) {
	t.Helper()
	for _, metric := range metrics {
		if rows[row][metric] <= 0 {
			t.Errorf("%s has no %s: %v", row, metric, rows)
		}
	}
}

func TestComparisonHasThreadsAndBareWrites(t *testing.T) {
	t.Parallel()
	rows := compare(t, "--sigterm --work put-2,watch-sparse-20")
	wantMeasured(t, rows, "put-2 castd", "consensus CPU", "WAL CPU", "Mvcc CPU")
	wantMeasured(t, rows, "watch-sparse-20 bare writes", "server CPU")
}

func TestComparisonRunsEachKindOfCallAndLeavesNoData(t *testing.T) {
	t.Parallel()
	dir, table := t.TempDir(), filepath.Join(t.TempDir(), "table.md")
	rows := compare(t, "--work get-ser-4,get-lin-4,txn-4,mixed-4,pages,fill-2k,count,restart --dir "+dir+" --markdown "+table)
	for _, work := range []string{"get-ser-4", "get-lin-4", "txn-4", "mixed-4", "pages", "fill", "count"} {
		wantMeasured(t, rows, work+" castd", "rate")
	}
	wantMeasured(t, rows, "restart-kill castd", "ready")
	wantMeasured(t, rows, "restart-clean castd", "ready")
	harness.Matches(t, harness.NewShell(t).Run(t, "cat "+table+"; rmdir "+dir).Stdout, `\| txn-4 \| empty call \|`)
}

func TestComparisonResumesWatchersAndRestoresClusters(t *testing.T) {
	t.Parallel()
	rows := compare(t, "--members 3 --tls --auth --work watch-failover-20,restore-500,failover-stop,catch-up-2k")
	for _, server := range []string{"castd", "etcd 3.7.5"} {
		wantMeasured(t, rows, "failover-stop "+server, "write gap")
		wantMeasured(t, rows, "catch-up-2k "+server, "caught up")
		wantMeasured(t, rows, "watch-failover-20 "+server, "resumed", "server CPU")
		wantMeasured(t, rows, "restore-500 "+server, "ready", "restore")
	}
}

func TestComparisonPutsMembersApartAndResetsConnections(t *testing.T) {
	t.Parallel()
	rows := compare(t, "--members 3 --no-empty --round-trip 40ms --work put-1@follower")
	if median := rows["put-1@follower castd"]["p50"]; median < 40 {
		t.Errorf("a put takes %v ms", median)
	}
	rows = compare(t, "--members 3 --no-empty --work resets")
	wantMeasured(t, rows, "resets castd", "write gap")
}

func TestComparisonMeasuresLargeValuesBusyCoresAndCommands(t *testing.T) {
	t.Parallel()
	works := []string{"put-2:value=1MB:calls=5", "pages:value=4500:keys=600:page=500", "put-2:key=70:rate=20:busy=1:compact=100ms"}
	rows := compare(t, "--tls --auth --no-empty --work ctl-put-2,"+strings.Join(works, ","))
	for _, server := range []string{" castd", " etcd 3.7.5"} {
		wantMeasured(t, rows, "ctl-put-2"+server, "command CPU")
		for _, work := range works {
			wantMeasured(t, rows, work+server, "p99.9", "server CPU")
		}
		if written := rows[works[0]+server]["written"]; written < 1e6 {
			t.Errorf("a put of 1 MB to%s writes %v bytes", server, written)
		}
		if rate := rows[works[2]+server]["rate"]; rate > 30 {
			t.Errorf("%v puts a second reach%s, and 20 are due", rate, server)
		}
	}
}

func TestComparisonThatCannotEndIsRefusedAtOnce(t *testing.T) {
	t.Parallel()
	shell := harness.NewShell(t, "CASTD="+harness.Binary(), "LOADTEST="+harness.ToolPath("loadtest"))
	for script, cause := range map[string]string{
		`ulimit -n 300; $LOADTEST compare --castd $CASTD --work put-1,watch-crowd-200`:  "needs 456 file descriptors",
		`ln -s $CASTD alone; $LOADTEST compare --castd ./alone --work put-1,restore-10`: "cannot run ./castutl",
	} {
		output := shell.Try(t, script).Stderr
		contains(t, output, cause)
		harness.Equal(t, "a round has run", strings.Contains(output, "round 1"), false)
	}
}
