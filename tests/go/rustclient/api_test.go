package rustclient

import (
	"os"
	"testing"

	"castd.test/conformance/harness"
)

func TestCallsLocksAndElectionsWorkWithEachRelease(t *testing.T) {
	eachServer(t, []string{"3.4", "3.5", "3.6", "3.7"}, func(t *testing.T, binary string) {
		s := harness.StartBinary(t, binary, "--bcrypt-cost=4")
		addUser(t, s, "/app/")
		env := []string{"ENDPOINTS=" + s.URL(), "LOGIN=ann"}
		drive(t, "keys", env, nil)
		drive(t, "locks", env, nil)
	})
}

// driveBehindRelay runs a scenario that stalls and blocks its connections, and replaces its server by an empty one.
func driveBehindRelay(t *testing.T, binary, scenario string) {
	s := harness.StartBinary(t, binary, harness.FastFlags...)
	relay := harness.StartProxy(t, s)
	drive(t, scenario, []string{"ENDPOINTS=" + relay.Addr, "DIRECT=" + s.Addr}, func(action string) string {
		actions := map[string]func(){"stall": relay.Stall, "block": relay.Block, "resume": relay.Resume, "replace": func() {
			s.Kill(t)
			harness.Fatal(t, os.RemoveAll(s.DataDir()))
			s.Restart(t)
		}}
		actions[action]()
		return ""
	})
}

func TestFollowersReportSilenceCompactionsAndRestores(t *testing.T) {
	eachServer(t, []string{"3.4", "3.7"}, func(t *testing.T, binary string) { driveBehindRelay(t, binary, "history") })
}

func TestLocksAreReleasedAfterAnOutage(t *testing.T) {
	eachServer(t, []string{"3.7"}, func(t *testing.T, binary string) { driveBehindRelay(t, binary, "outages") })
}

func TestClientsSpreadOverTheMembers(t *testing.T) {
	t.Parallel()
	drive(t, "spread", []string{"ENDPOINTS=" + harness.URLs(harness.StartCluster(t, 3).Members...)}, nil)
}
