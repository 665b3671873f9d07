package rustclient

import (
	"testing"
	"time"

	"castd.test/conformance/harness"
)

func TestQuietWatchesSurviveACompactionAndARollingRestart(t *testing.T) {
	eachFront(t, func(t *testing.T, startFront front) {
		eachServer(t, harness.ShortOrFull(nil, []string{"3.7"}), func(t *testing.T, binary string) {
			n := harness.StartNetwork(t, binary, 3, 1)
			env := []string{"ENDPOINTS=" + startFront(t, n.Cluster), "DIRECT=" + harness.URLs(n.Members...)}
			drive(t, "quiet", env, func(string) string {
				if !n.Members[0].IsCastd() {
					// Unlike castd, etcd sends no progress notification after a compaction. The client's cache
					// requests progress once a minute, and its API does not tell when the answer has come.
					time.Sleep(70 * time.Second)
				}
				for _, s := range n.Members {
					s.Stop(t)
					s.Restart(t)
				}
				return ""
			})
		})
	})
}

func TestMemberThatLagsJudgesNoFence(t *testing.T) {
	eachServer(t, []string{"3.7"}, func(t *testing.T, binary string) {
		n := harness.StartNetwork(t, binary, 3, 1)
		n.MakeLeader(t, n.Members[1])
		drive(t, "lagging", []string{"ENDPOINTS=" + n.Members[0].URL(), "DIRECT=" + harness.URLs(n.Members[1:]...)}, func(string) string {
			n.Isolate(t, 0, harness.Path{Loss: 1})
			return ""
		})
	})
}

func TestCacheWithoutPermissionEnds(t *testing.T) {
	eachFront(t, func(t *testing.T, startFront front) {
		c := harness.StartCluster(t, 1, "--bcrypt-cost=4")
		s := c.Members[0]
		addUser(t, s, "/app/")
		drive(t, "forbidden", []string{"ENDPOINTS=" + startFront(t, c), "LOGIN=ann"}, func(string) string {
			_, err := s.ClientAs(t, "root").UserRevokeRole(harness.Context(t, time.Minute), "ann", "app")
			harness.Fatal(t, err)
			s.Stop(t)
			s.Restart(t)
			return ""
		})
	})
}
