package diagnostics

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"
)

func packaged(t *testing.T, name string) string {
	text, err := os.ReadFile(filepath.Join("../../../packaging/monitoring", name))
	harness.Fatal(t, err)
	return string(text)
}

// prometheus is the address of a Prometheus that scrapes members.
type prometheus string

// startPrometheus loads the packaged rules, but lets them fire at once.
func startPrometheus(t *testing.T, members ...*harness.Server) prometheus {
	var targets []string
	for _, s := range members {
		targets = append(targets, s.MetricsAddr)
	}
	return startScraping(t, packaged(t, "castd-alerts.yml"), targets...)
}

func startScraping(t *testing.T, rules string, targets ...string) prometheus {
	shell, address := harness.NewShell(t), harness.FreeAddr()
	for name, text := range map[string]string{
		"rules.yml": regexp.MustCompile(`for: \d+m`).ReplaceAllString(rules, "for: 0s"),
		"prometheus.yml": fmt.Sprintf(`{global: {scrape_interval: 1s, evaluation_interval: 1s}, rule_files: [rules.yml],
  scrape_configs: [{job_name: castd, static_configs: [{targets: ["%s"]}]}]}`, strings.Join(targets, `", "`)),
	} {
		harness.Fatal(t, os.WriteFile(filepath.Join(shell.Dir, name), []byte(text), 0o600))
	}
	shell.Start(t, "exec "+harness.Reference(t, "prometheus/usr/bin/prometheus")+" --config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address="+address)
	p := prometheus(address)
	p.waitFor(t, fmt.Sprintf("count(sum_over_time(up[1m]) > 1) == %d", len(targets)))
	return p
}

// query returns the labels and values of the result.
func (p prometheus) query(expression string) (string, error) {
	reply, err := http.Get("http://" + string(p) + "/api/v1/query?query=" + url.QueryEscape(expression))
	if err != nil {
		return "", err
	}
	defer reply.Body.Close()
	var response struct {
		Error string
		Data  struct{ Result json.RawMessage }
	}
	if err := json.NewDecoder(reply.Body).Decode(&response); err != nil || response.Error != "" {
		return "", fmt.Errorf("%s %v", response.Error, err)
	}
	return string(response.Data.Result), nil
}

// waitFor waits until the expression has a value that is a number.
func (p prometheus) waitFor(t *testing.T, expression string) {
	t.Helper()
	harness.Eventually(t, limit, expression, func() error {
		result, err := p.query(expression)
		if err != nil {
			return err
		}
		return matches(result, `"value":\[[\d.]+,"\d`)
	})
}

func (p prometheus) waitForAlert(t *testing.T, name string, s *harness.Server) {
	t.Helper()
	p.waitFor(t, fmt.Sprintf(`ALERTS{alertname=%q, alertstate="firing", instance=%q}`, name, s.MetricsAddr))
}

func TestDashboardHasDataAndEachAlertFiresForItsFault(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3, "--quota-backend-bytes=8000000", "--metrics=extensive")
	p, s := startPrometheus(t, c.Members...), c.Members[0]
	client := s.SingleClient(t)
	stopLoad := repeat(t, 50*time.Millisecond, func(ctx context.Context) { _, _ = client.Put(ctx, "/app/state", "fine") })

	c.Shell(t).Run(t, "castctl limit set --for-host 10.0.0.7 --writes 0")
	var dashboard struct {
		Panels []struct{ Targets []struct{ Expr string } }
	}
	harness.Fatal(t, json.Unmarshal([]byte(packaged(t, "castd-dashboard.json")), &dashboard))
	harness.Equal(t, "panels", len(dashboard.Panels) > 10, true)
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			p.waitFor(t, strings.NewReplacer("$job", "castd", "$__rate_interval", "1m").Replace(target.Expr))
		}
	}
	// A busy machine may cause the others, and so may the start and the small quota.
	firing, err := p.query(`ALERTS{alertname!~"CastdSlow.*|CastdMemberDown|CastdNoLeader|CastdMemberLags|CastdCPUThrottled|CastdMemberNotScraped|CastdNoTargets|CastdPeerMessagesLost|CastdStoreGrowsFast"}`)
	harness.Fatal(t, err)
	harness.Equal(t, "alerts of a healthy cluster", firing, "[]")
	p.waitFor(t, `absent(ALERTS{alertname=~"CastdMemberNotScraped|CastdNoTargets"})`)

	tested := []string{"CastdDataDiverged", "CastdMemberLags", "CastdReplicaLags",
		"CastdMemberNotScraped", "CastdNoTargets", "CastdPeerUnreachable", "CastdSlowCheckpoints", "CastdSlowRoundTrips", "CastdSlowDiskStallsWrites", "CastdStoreMostlyUnused"}
	fires := func(names ...string) {
		t.Helper()
		for _, name := range names {
			p.waitForAlert(t, name, s)
		}
		tested = append(tested, names...)
	}
	stallWatcher(t, s)
	stops := []func(){slowDownDisk(t, s), slowDownDisk(t, c.Members[1])}
	fires("CastdSlowDisk", "CastdSlowRequests", "CastdSlowCalls", "CastdWatcherLags")
	for _, stop := range append(stops, stopLoad) {
		stop()
	}

	for range 4 {
		_, err = c.Leader(t).SingleClient(t).MoveLeader(ctx(t), c.Followers(t)[0].ID(t))
		harness.Fatal(t, err)
	}
	fillQuota(t, client)
	var files unix.Rlimit
	harness.Fatal(t, unix.Prlimit(s.Pid(), unix.RLIMIT_NOFILE, nil, &files))
	for range 100 {
		connect(t, s)
	}
	p.waitFor(t, "process_open_fds > 100")
	few := unix.Rlimit{Cur: uint64(s.Metric(t, "process_open_fds") * 1.15), Max: files.Max}
	harness.Fatal(t, unix.Prlimit(s.Pid(), unix.RLIMIT_NOFILE, &few, nil))
	fires("CastdFrequentLeaderChanges", "CastdStoreAlmostFull", "CastdStoreFull", "CastdStoreGrowsFast", "CastdAlarm", "CastdFewFileDescriptors")
	harness.Fatal(t, unix.Prlimit(s.Pid(), unix.RLIMIT_NOFILE, &files, nil))

	stopLoad = repeat(t, 20*time.Millisecond, func(ctx context.Context) { _, _ = client.Put(ctx, "/app/state", "refused") })
	fires("CastdCallsFailing")
	stopLoad()

	c.Members[1].Kill(t)
	p.waitFor(t, `ALERTS{alertname="CastdPeerUnreachable", alertstate="firing"}`)
	c.Members[2].Kill(t)
	abandon(t, 10, putCall(pb.NewKVClient(s.Conn(t))))
	fires("CastdNoLeader", "CastdProposalsFailing", "CastdPeerMessagesLost")
	s.Kill(t)
	fires("CastdMemberDown")
	harness.Equal(t, "alerts", len(tested)+len(slowIncidents), strings.Count(packaged(t, "castd-alerts.yml"), "- alert:"))
}

// These situations need hours, large stores, or targets that vanish.
func TestRulesJudgeWrittenSeries(t *testing.T) {
	t.Parallel()
	series, err := filepath.Abs("testdata/series.yml")
	harness.Fatal(t, err)
	promtool := harness.Reference(t, "prometheus/usr/bin/promtool")
	harness.Fatal(t, harness.NewShell(t).Exec(t, promtool, "test", "rules", series).Err())
}

func TestAlertFiresForDivergedData(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3)
	ours := c.Members[0]
	ours.SwapToCastd(t)
	// Before 3.7, the etcd that proposes this transaction is the only member that refuses it.
	_, err := c.Members[1].SingleClient(t).Txn(ctx(t)).Then(clientv3.OpPut("k", ""), clientv3.OpGet("k", clientv3.WithRev(99))).Commit()
	harness.Fatal(t, matches(fmt.Sprint(err), "future revision"))
	startPrometheus(t, ours).waitForAlert(t, "CastdDataDiverged", ours)
}

func TestMemberThatGetsNoEntriesHasAFindingAndAnAlert(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	leader, stuck := c.Leader(t), c.Followers(t)[0]
	stuck.DelayFsyncs(t, 10*time.Minute)
	for range 3 {
		put(t, leader.SingleClient(t), "k", 1)
	}
	waitForTop(t, leader, "members", stuck.Name+`: lags by \d+ entries`, stuck.Name+`: is not ready`)
	startPrometheus(t, c.Members...).waitForAlert(t, "CastdMemberLags", stuck)
}

func TestAlertNamesALaggingReplica(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	replica := c.Grow(t, 1, "--serve-as-learner")[0]
	replica.DelayFsyncs(t, 10*time.Minute)
	for range 3 {
		put(t, c.Members[0].SingleClient(t), "k", 1)
	}
	startPrometheus(t, c.Members...).waitForAlert(t, "CastdReplicaLags", replica)
}

func TestEachAlertOfTheArchiveFiresForItsFault(t *testing.T) {
	t.Parallel()
	s, address := harness.StartAlone(t), harness.FreeAddr()
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+s.URL())
	shell.Run(t, "castctl put key value")
	stop := shell.Start(t, "exec castctl archive run file://$PWD/archive --listen-metrics-url http://"+address)
	shell.WaitFor(t, "castctl archive status file://$PWD/archive")
	p := startScraping(t, strings.Replace(packaged(t, "castd-archive-alerts.yml"), "> 60", "> 8", 1), address)
	p.waitFor(t, `absent(ALERTS{alertname!="CastdArchiveFailing"})`)
	archiver := &harness.Server{MetricsAddr: address}
	s.Kill(t)
	p.waitForAlert(t, "CastdArchiveLate", archiver)
	p.waitForAlert(t, "CastdArchiveFailing", archiver)
	harness.Fatal(t, os.RemoveAll(s.DataDir()))
	s.Restart(t)
	p.waitForAlert(t, "CastdArchiveGap", archiver)
	stop()
	p.waitForAlert(t, "CastdArchiverDown", archiver)
}
