package loadtest

import (
	"fmt"
	"os"
	"os/signal"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

const endless = "run leader-election --scale 5 --warmup 0 --duration 1h --json"

// restrict enables authentication for a user who may only use the default prefix. It returns a
// function that disables it.
func restrict(t *testing.T, s *harness.Server) func() {
	admin, ctx := s.Client(t), harness.Context(t, 5*patience)
	must := func(_ any, err error) { harness.Fatal(t, err) }
	must(admin.UserAdd(ctx, "tester", "secret"))
	must(admin.RoleAdd(ctx, "tester"))
	must(admin.RoleGrantPermission(ctx, "tester", "/loadtest/", "/loadtest0", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(admin.UserGrantRole(ctx, "tester", "tester"))
	// The name in the certificate of the harness.
	must(admin.UserAdd(ctx, "client", "x"))
	must(admin.UserGrantRole(ctx, "client", "root"))
	s.EnableAuth(t)
	return func() { must(admin.AuthDisable(ctx)) }
}

// With TLS this test also uses authentication.
func TestProfilesPassAndLeaveNothing(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		defer addData(t, s)()
		// A server without authentication ignores the user.
		env := append(variables(s), "ETCDCTL_USER=tester", "ETCDCTL_PASSWORD=secret")
		if harness.CurrentSecurity().Scheme == "https" {
			defer restrict(t, s)()
			contains(t, start(t, env, "run kubernetes --prefix /other/").exit(2), "permission denied", "--prefix")
			contains(t, start(t, env, "run kubernetes --compact").exit(2), "permission denied", "--compact needs")
		}
		for _, name := range []string{
			"kubernetes --nodes 10", "service-discovery --scale 50", "config-push --scale 50",
			"leader-election --scale 5", "testdata/all.toml --check",
		} {
			result := decode[report](start(t, env, "run --duration 1s --warmup 0 --max-p99 1m --json "+name), 0)
			for _, workload := range result.Workloads {
				// Few instances restart within a second.
				if workload.Latency.Count == 0 && workload.Name != "instances (watch)" {
					t.Errorf("%s: %s did nothing", name, workload.Name)
				}
			}
		}
	})
}

func TestInterruptedRunReportsAndCleansUp(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	defer addData(t, s)()
	result := decode[report](start(t, variables(s), endless).measured(2).interrupt(), 1)
	harness.Equal(t, "stopped", result.Stopped, "interrupted")
	harness.Equal(t, "has calls", result.Workloads[0].Latency.Count > 0, true)
}

func TestHangupCleansUp(t *testing.T) {
	t.Parallel()
	// Under nohup, loadtest would inherit that the signal is ignored.
	hangups := make(chan os.Signal, 1)
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	s := harness.StartAlone(t)
	defer addData(t, s)()
	run := start(t, variables(s), endless).measured(1)
	harness.Fatal(t, run.Process.Signal(syscall.SIGHUP))
	harness.Equal(t, "stopped", decode[report](run, 1).Stopped, "interrupted")
}

func TestInterruptDuringDrainStillReports(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	stuck := profile(t, `name = "a", kind = "locks", keys = 1, clients = 2, hold = "1h"`)
	run := start(t, variables(s), "run --duration 2s --json", stuck).measured(1)
	// Nothing shows the start of the drain, which takes 10 s. An earlier signal passes too.
	defer time.AfterFunc(2*time.Second, func() { _ = run.Process.Signal(os.Interrupt) }).Stop()
	harness.Equal(t, "stopped", decode[report](run, 1).Stopped, "interrupted")
}

func TestGeneratorsShareQuotaAndRefuseUsedPrefix(t *testing.T) {
	t.Parallel()
	s := harness.StartReference(t, "--quota-backend-bytes=16000000")
	defer addData(t, s)()
	flood := profile(t, `name = "flood", kind = "put", value_size = "100KB"`)
	command := fmt.Sprintf("run --duration 1h --json --start-at %d", time.Now().Unix()+6)
	var runs []*process
	for range 4 {
		runs = append(runs, start(t, variables(s), command, flood))
	}
	contains(t, start(t, variables(s), command, "--prefix=watch/", flood).exit(2), "is not empty")
	for _, run := range runs {
		harness.Equal(t, "stopped", decode[report](run, 1).Stopped, "quota")
	}
	status, err := s.Client(t).Status(harness.Context(t, patience), s.URL())
	harness.Fatal(t, err)
	harness.Equal(t, "below the quota", status.DbSize < status.DbSizeQuota, true)
}

func TestCleanRemovesOnlyWhatKilledRunLeft(t *testing.T) {
	t.Parallel()
	s := harness.StartReference(t)
	defer addData(t, s)()
	killed := start(t, variables(s), "run testdata/all.toml --duration 1h").measured(1)
	harness.Fatal(t, killed.Process.Kill())
	killed.exit(-1)
	contains(t, start(t, variables(s), endless).exit(2), "is not empty", "loadtest clean")

	const similar = "/loadtest/run-0000000000000001/"
	client, ctx := s.Client(t), harness.Context(t, patience)
	_, err := client.Put(ctx, similar, "theirs")
	harness.Fatal(t, err)
	contains(t, start(t, variables(s), "clean --prefix watch/").exit(0), "removed 0 runs")
	contains(t, start(t, variables(s), "clean").exit(0), "removed 1 runs")
	deleted, err := client.Delete(ctx, similar)
	harness.Fatal(t, err)
	harness.Equal(t, "keys kept", deleted.Deleted, 1)
}

func TestRunStopsBelowQuota(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		defer addData(t, s)()
		flood := profile(t, `name = "flood", kind = "put", value_size = "10KB"`)
		result := decode[report](start(t, variables(s), "run --duration 1h --json", flood), 1)
		harness.Equal(t, "stopped", result.Stopped, "quota")
		alarms, err := s.Client(t).AlarmList(harness.Context(t, patience))
		harness.Fatal(t, err)
		harness.Equal(t, "alarms", len(alarms.Alarms), 0)
	}, "--quota-backend-bytes=16000000")
}

func TestRunCompactsOnRequest(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	start(t, variables(s), "run --duration 100ms --compact", profile(t, `name = "a", kind = "put"`)).exit(0)
	_, err := s.Client(t).Get(harness.Context(t, patience), "a", clientv3.WithRev(1))
	harness.Equal(t, "compacted", err != nil && strings.Contains(err.Error(), "compacted"), true)
}

func TestDeadServerEndsRunWithReport(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	run := start(t, variables(s), endless).measured(2)
	s.Kill(t)
	result := decode[report](run, 1)
	harness.Equal(t, "stopped", result.Stopped, "unreachable")
	harness.Equal(t, "has calls", result.Workloads[0].Latency.Count > 0, true)
	harness.Equal(t, "has errors", result.Workloads[0].Errors > 0, true)
	contains(t, strings.Join(result.Problems, ""), "loadtest clean")
}

func TestRunThatCouldNotCleanUpOrStayBelowQuotaWritesNothing(t *testing.T) {
	t.Parallel()
	s, other := harness.StartAlone(t), harness.StartAlone(t)
	silent := startRelay(t, s, func(method string, response proto.Message) proto.Message {
		if status := new(pb.StatusResponse); method == pb.Maintenance_Status_FullMethodName && convert(response, status) {
			status.DbSizeQuota = 0
			return status
		}
		return response
	})
	puts := profile(t, `name = "a", kind = "put", rate = 10`)
	for endpoints, cause := range map[string]string{
		silent:                      "give --quota",
		s.URL() + "," + other.URL(): "different clusters",
		s.URL() + " --metrics-urls " + other.URL(): "belongs to another cluster",
		s.URL() + "," + harness.FreeURL():          "every member in --endpoints",
	} {
		contains(t, start(t, nil, "run --endpoints "+endpoints, puts).exit(2), cause)
	}
	status, err := s.Status()
	harness.Fatal(t, err)
	harness.Equal(t, "revision", status.Header.Revision, 1)
	start(t, nil, "run --duration 300ms --quota 1GB --endpoints", silent, puts).exit(0)
}

func TestCheckLogsInBeforeTheWindow(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	restrict(t, s)
	var logins atomic.Int64
	counted := startRelay(t, s, func(method string, response proto.Message) proto.Message {
		if method == pb.Auth_Authenticate_FullMethodName {
			logins.Add(1)
		}
		return response
	})
	puts := profile(t, `name = "a", kind = "put", rate = 10, watchers = 2`)
	start(t, nil, "run --check --duration 2s --user tester:secret --metrics-urls", s.URL(), "--endpoints", counted, puts).exit(0)
	harness.Equal(t, "logins", logins.Load(), 1)
}

func TestLoginThatALearnerRefusesIsReported(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	voter, learner := c.Members[0], c.Join(t)
	_, err := voter.Client(t).MemberAddAsLearner(harness.Context(t, patience), []string{learner.PeerURL()})
	harness.Fatal(t, err)
	restrict(t, voter)
	learner.Launch(t)
	learner.WaitForLog(t, "ready to serve client requests")
	const get = "get --serializable --total 1 --user tester:secret --endpoints"
	contains(t, start(t, nil, get, learner.URL()).exit(2), "not supported for learner")
}

func TestLateWritesOfAStalledMemberCanBeCleaned(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	stalled := c.Followers(t)[0]
	members := " --endpoints " + c.Leader(t).URL() + "," + stalled.URL()
	run := start(t, nil, "run --duration 5s"+members, profile(t, `name = "a", kind = "put", rate = 30`)).measured(1)
	stalled.Pause(t)
	contains(t, run.exit(1), "use `loadtest clean` when it answers")
	stalled.Resume(t)
	contains(t, start(t, nil, "clean"+members).exit(0), "removed 1 run")
}
