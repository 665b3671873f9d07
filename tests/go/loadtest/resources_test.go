package loadtest

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"castd.test/conformance/harness"
)

// stopsFor runs a flood of puts until it stops for a resource of a member, which must still take puts.
func stopsFor(t *testing.T, resource string, endpoint, scarce *harness.Server, keys string) string {
	output := start(t, variables(endpoint), "run --duration 1h", profile(t, `name = "a", `+keys)).exit(1)
	contains(t, output, "The limit was the "+resource+" of "+scarce.URL())
	_, err := scarce.SingleClient(t).Put(harness.Context(t, patience), "theirs", "")
	harness.Fatal(t, err)
	return output
}

func TestRunStopsBeforeTheDiskIsFull(t *testing.T) {
	s, _ := harness.StartOnSmallDisk(t, `exec "$@"`)
	stopsFor(t, "disk", s, s, `kind = "put", clients = 8, value_size = "500KB"`)
}

func TestRunStopsBeforeKeysFillTheMemory(t *testing.T) {
	s := harness.StartAlone(t)
	s.Stop(t)
	s.LimitMemory(t, 128<<20)
	s.Restart(t)
	streams := profile(t, `name = "a", kind = "watch", watchers = 5000, streams = 5000`)
	contains(t, start(t, variables(s), "run", streams).exit(2), "memory for its streams")
	stopsFor(t, "memory for keys", s, s, `kind = "put", keys = 1000000, value_size = 8`)
}

func TestRunGuardsMembersOutsideItsEndpointsAndNamesTheUnseen(t *testing.T) {
	c := harness.PrepareCluster(t, 3)
	c.Members[1].SetFlags("--quota-backend-bytes=8000000")
	c.StartAll(t)
	c.MakeLeader(t, c.Members[0])
	c.Members[2].Kill(t)
	contains(t, stopsFor(t, "quota", c.Members[0], c.Members[1], `kind = "put", value_size = "10KB"`), `Not guarded: member "m3"`)
}

func TestRunThatWouldTakeAllConnectionsIsRefused(t *testing.T) {
	s := harness.StartAlone(t)
	s.RestartThrough(t, `ulimit -n 1024; exec "$@"`)
	contains(t, start(t, variables(s), "run config-push").exit(2), "connections, and the member's limits")
}

func TestAlarmAfterTheRunComesFirstAndFailsIt(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		run := start(t, variables(s), "run --duration 5s --json", profile(t, `name = "a", kind = "get", keys = 1, rate = 5`)).measured(1)
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: s.ID(t), Alarm: pb.AlarmType_NOSPACE}
		_, err := pb.NewMaintenanceClient(s.Conn(t)).Alarm(harness.Context(t, patience), alarm)
		harness.Fatal(t, err)
		result := decode[report](run, 1)
		contains(t, result.Verdict.Reasons[0], "NOSPACE", "alarm disarm")
		harness.Equal(t, "the disk is unseen", strings.Contains(fmt.Sprint(result.Notes), "disk"), !s.IsCastd())
	})
}

func TestCleanUpOfSmallKeysStaysBelowTheQuota(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		stopsFor(t, "quota", s, s, `kind = "put", rate = 2000, keys = 1000000, value_size = 8`)
	}, "--quota-backend-bytes=2000000")
}

func TestDeathOfAMemberOutsideTheEndpointsFailsTheRun(t *testing.T) {
	c := harness.StartCluster(t, 3)
	other := c.Followers(t)[0]
	run := start(t, variables(c.Leader(t)), "run --duration 5s", profile(t, `name = "a", kind = "put", rate = 5`)).measured(1)
	other.Kill(t)
	contains(t, run.exit(1), other.URL()+" was down")
}
