package loadtest

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

type frontEnd struct {
	member *harness.Server
	// Where clients reach the member's cluster.
	addr      string
	etcdProxy *harness.Server
}

// cancelledStreams counts the watch streams that etcd's proxy has ended because an event waited for 50 ms,
// which happens on a busy machine.
func (f frontEnd) cancelledStreams(t *testing.T) int {
	if f.etcdProxy == nil {
		return 0
	}
	return strings.Count(f.etcdProxy.Log(t), "failed to put a watch response")
}

var fronts = map[string]func(t *testing.T) frontEnd{
	"balancer with a lagging member": func(t *testing.T) frontEnd {
		c, balancer := balanced(t)
		return frontEnd{member: c.Members[0], addr: balancer}
	},
	"nginx": func(t *testing.T) frontEnd {
		s := harness.StartAlone(t)
		return frontEnd{member: s, addr: harness.StartGRPCNginx(t, s)}
	},
	"proxy of etcd": func(t *testing.T) frontEnd {
		s := harness.StartReference(t)
		proxy := s.StartOwnProxy(t)
		return frontEnd{member: s, addr: proxy.Addr, etcdProxy: proxy}
	},
	"proxy of castd": func(t *testing.T) frontEnd {
		s := harness.StartAlone(t)
		return frontEnd{member: s, addr: s.StartOwnProxy(t).Addr}
	},
}

func balanced(t *testing.T) (*harness.Cluster, string) {
	links := &harness.Fronts{Host: "127.0.0.1", LastStartsLate: true, Each: []harness.Front{harness.Relay, harness.Relay, harness.Relay}}
	c := harness.StartBehind(t, harness.ToolPath("castd"), 3, links)
	links.Relays[2].SetDelay(20 * time.Millisecond)
	return c, harness.StartBalancer(t, c).Addr
}

func TestHealthyClusterPassesBehindEachFrontEnd(t *testing.T) {
	t.Parallel()
	for name, startFront := range fronts {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			front := startFront(t)
			defer addData(t, front.member)()
			// Each call has a client, so that all are sent on a busy machine, too.
			busy := profile(t, workloads("keys = 200, clients = 320", "txn, rate = 150, watchers = 3", "get, rate = 150, serializable = true",
				"put, rate = 2, watchers = 150"))
			profiles := []string{"kubernetes --nodes 10", busy}
			if harness.IsFull() {
				profiles = append(profiles, "service-discovery --scale 10", "config-push --scale 50", "leader-election --scale 5")
			}
			for _, load := range profiles {
				command := "run --duration 2s --warmup 0 --max-p99 1m --quota 2GiB --json --endpoints " + front.addr + " " + load
				cancelled := front.cancelledStreams(t)
				run := start(t, nil, command)
				if run.Wait() != nil && front.cancelledStreams(t) > cancelled {
					run = start(t, nil, command)
				}
				result := decode[report](run, 0)
				harness.Equal(t, load+": outages and violations", strings.ReplaceAll(result.events(), "generator_pause", ""), "")
			}
		})
	}
}

func TestFiguresBehindABalancerAreThoseOfOneMember(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	// The members' counts of elections differ from now on.
	for _, s := range c.Followers(t) {
		c.MakeLeader(t, s)
	}
	restarted := c.Followers(t)[0]
	restarted.Stop(t)
	restarted.Restart(t)
	front := harness.StartBalancer(t, c).Addr
	result := decode[report](start(t, nil, "run --duration 6s --json --endpoints", front, profile(t, `name = "a", kind = "get", rate = 5`)), 0)
	harness.Equal(t, "has samples of a member", result.Members[0].ID != "" && len(result.Members[0].Series) > 2, true)
	for _, sample := range result.Members[0].Series {
		harness.Equal(t, "elections", sample["elections"] != nil && *sample["elections"] == 0, true)
	}
}

func TestLimitOfStreamsOpensMoreConnections(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		all := profile(t, workloads("rate = 50", "put, watchers = 25", "leases, keys = 100", "watch, watchers = 50, connections = 1"))
		contains(t, start(t, variables(s), "run --duration 2s", all).exit(0), "allows 10 streams on a connection")
		contains(t, start(t, nil, "watch --watchers 99 --total 9 --endpoints", s.URL()).exit(0), "allows 10 streams on a connection")
	}, "--max-concurrent-streams=10")
}

func TestLeasesLastUntilTheStart(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	leased := profile(t, workloads(`rate = 10, keys = 10, ttl = "6s"`, "leases", "put"))
	start(t, variables(s), fmt.Sprint("run --duration 1s --start-at ", time.Now().Unix()+10), leased).exit(0)
	harness.Equal(t, "grants", s.Metric(t, "etcd_debugging_lease_granted_total"), 11)
}
