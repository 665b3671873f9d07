package loadtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// Tags that run or load something, and the one that the tests put into names.
var foreignMarkup = regexp.MustCompile(`<(script|img|link|iframe|mark)\b|(src|href)=|url\(`)

// render returns the document that Chromium makes of a file.
func render(t *testing.T, path string) string {
	t.Helper()
	flags := strings.Fields(`--headless --window-size=1280,800 --disable-gpu --disable-quic --no-first-run --disable-sync
		--disable-background-networking --disable-component-update --dump-dom`)
	if os.Geteuid() == 0 {
		flags = append(flags, "--no-sandbox")
	}
	flags = append(flags, "--host-resolver-rules=MAP * ~NOTFOUND", "--user-data-dir="+t.TempDir(), "file://"+path)
	output, err := exec.CommandContext(harness.Context(t, patience), "chromium", flags...).Output()
	harness.Fatal(t, err)
	return string(output)
}

// open renders a report, and checks what all reports share.
func open(t *testing.T, path string) string {
	t.Helper()
	document := render(t, path)
	harness.Equal(t, "foreign markup", foreignMarkup.FindString(document), "")
	beforeCharts, _, _ := strings.Cut(document, "<svg")
	harness.Matches(t, beforeCharts, "<h1>(<span>)?<b>PASS</b>")
	contains(t, document, "Rate per second", "Latency by percentile", "<polyline")
	return document
}

func TestPageOfRunShowsNamesAsText(t *testing.T) {
	t.Parallel()
	page := filepath.Join(t.TempDir(), "report.html")
	puts := profile(t, `name = "<mark>\u001b[2J", kind = "put", rate = 20`)
	output := start(t, variables(harness.StartAlone(t)), "run --duration 3s --html", page, puts).exit(0)
	harness.Equal(t, "escape sequence in the output", strings.Contains(output, "\x1b"), false)
	contains(t, open(t, page), "&lt;mark&gt;", "Resident memory", "Mean fsync time", "Elections")
}

func TestTableOfMembersFitsASmallScreen(t *testing.T) {
	t.Parallel()
	page := filepath.Join(t.TempDir(), "report.html")
	s := harness.StartAlone(t)
	start(t, variables(s), "run --duration 3s --html", page, profile(t, `name = "a", kind = "put", rate = 20`)).exit(0)
	text, err := os.ReadFile(page)
	harness.Fatal(t, err)
	// A report forbids scripts.
	measured := strings.Replace(string(text), "Content-Security-Policy", "none", 1) + `<script>
		const table = [...document.querySelectorAll("h2")].find(it => it.textContent == "Members").nextElementSibling;
		table.querySelector("td").textContent = "https://member0.cluster.production.svc.cluster.local:2379";
		document.title = "hidden pixels: " + (table.scrollWidth - table.clientWidth);
	</script>`
	harness.Fatal(t, os.WriteFile(page, []byte(measured), 0o600))
	harness.Equal(t, "title", regexp.MustCompile(`<title>[^<]*`).FindString(render(t, page)), "<title>hidden pixels: 0")
}

func TestPageOfComparisonHasBothServers(t *testing.T) {
	t.Parallel()
	page, results := filepath.Join(t.TempDir(), "report.html"), filepath.Join(t.TempDir(), "results.json")
	command := "compare --rounds 1 --warmup 0 --seconds 1 --work put-2 --no-empty --connections 1 --html"
	start(t, nil, command, page, "--json-file", results,
		"--castd", harness.Binary(), "--etcd", harness.Etcd(t, "3.7")).exit(0)
	contains(t, open(t, page), "</i>castd</li>", "</i>etcd 3.")
	text, err := os.ReadFile(results)
	harness.Fatal(t, err)
	contains(t, string(text), `"medians":`, `"ratios":`, `"rounds":`, `"server CPU":`)

	refused := start(t, nil, command, page, "--castd", harness.Binary(), "--castd-arg", "--no-such-flag")
	contains(t, refused.exit(2), "exited at start")
}

func TestComparisonRunsAProfileFromAFile(t *testing.T) {
	t.Parallel()
	work := profile(t, `name = "a|b", kind = "put", rate = 10`) + "-at-50"
	run := start(t, nil, "compare --rounds 1 --warmup 0 --seconds 2 --auth --max-errors 2 --work", "put-1:rate=5,"+work,
		"--castd", harness.Binary(), "--etcd", harness.Etcd(t, "3.7"))
	contains(t, run.exit(0), work+`: a\|b`, "etcd 3.", "--work put-1:rate=5,profile.toml-at-50")
}

func TestComparisonHasNoFiguresOfAStoppedRun(t *testing.T) {
	t.Parallel()
	work := profile(t, `name = "a", kind = "put", keys = 200, value_size = "500KB"`)
	run := start(t, nil, "compare --rounds 1 --warmup 0 --seconds 2 --no-empty --castd-arg=--quota-backend-bytes=20000000 --work", work,
		"--castd", harness.Binary())
	output := run.exit(1)
	contains(t, output, "1 failures in "+work)
	harness.Equal(t, "has figures", strings.Contains(output, "peak RSS"), false)
}

func TestPageOfChaosHasFaultsOnTimeAxis(t *testing.T) {
	t.Parallel()
	page, dir := filepath.Join(t.TempDir(), "report.html"), t.TempDir()
	command := "chaos --network plain --members 1 --faults pause-short --seed 1 --duration 8s --rate 50 " +
		"--clients 2 --election-timeout 500 --heartbeat-interval 50 --keep --json --html"
	run := start(t, nil, command, page, "--dir", dir, "--server", harness.Binary())
	contains(t, run.exit(0), `"kept":"`+dir, "all guarantees held")
	contains(t, open(t, page), "pause-short\n</text>")
}

func TestPageMarksOnlyTheMissedThreshold(t *testing.T) {
	t.Parallel()
	page := filepath.Join(t.TempDir(), "report.html")
	puts := profile(t, `name = "a", kind = "put", rate = 10, thresholds = { p50 = "0.001ms", p99 = "1m" }`)
	start(t, variables(harness.StartAlone(t)), "run --duration 2s --html", page, puts).exit(1)
	text, err := os.ReadFile(page)
	harness.Fatal(t, err)
	harness.Equal(t, "red cells", strings.Count(string(text), "<td class=fail>"), 1)
	contains(t, string(text), "on castd 0.", "(pale: due)", "(≤ 60 s)", ">sent<", ">received<", "kind = \"put\"", "p99 = 60 s")
	harness.Equal(t, "has a chart of errors", strings.Contains(string(text), "Errors per second"), false)
	beforeCharts, _, _ := strings.Cut(string(text), "<svg")
	contains(t, beforeCharts, "<h2>Workloads</h2>", "<th>calls</th>")
}

func TestPageOfComparisonNamesTheServerThatFailed(t *testing.T) {
	t.Parallel()
	page := filepath.Join(t.TempDir(), "report.html")
	work := profile(t, `name = "<mark>", kind = "put", rate = 50, keys = 10, value_size = "100..20KB", watchers = 1`)
	run := start(t, nil, "compare --rounds 1 --warmup 0 --seconds 3 --max-errors 9 --etcd-arg=--max-request-bytes=15000 --work", work,
		"--castd", harness.Binary(), "--etcd", harness.Etcd(t, "3.7"), "--html", page)
	contains(t, run.exit(1), "PASS: castd\n", "FAIL: etcd 3.")
	document := open(t, page)
	contains(t, document, `<b>PASS</b> castd</span> <span><b class="fail">FAIL</b> etcd 3.`, "p99 of &lt;mark&gt;", "request is too large")
	// Calls, events and members each have a legend.
	harness.Equal(t, "legends with castd", strings.Count(document, "</i>castd</li>"), 3)
	harness.Equal(t, "legends with etcd", strings.Count(document, "</i>etcd 3."), 3)
}
