// Package badnetworks runs clusters on bad networks.
package badnetworks

import (
	"context"
	"fmt"
	"maps"
	"math/rand"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestMain(m *testing.M) { harness.MainInOwnNetwork(m) }

// far is the index of the member whose links are bad. The first member leads.
const far = 2

// A condition is drawn once, and applied to each cluster while its members are down.
type condition struct {
	// toFar and fromFar are the paths between the far member and each other one.
	toFar, fromFar harness.Path
	prepare        func(t *testing.T, n *harness.Network)
}

func milliseconds(random *rand.Rand, choices ...time.Duration) time.Duration {
	return harness.Pick(random, choices...) * time.Millisecond
}

var conditions = map[string]func(random *rand.Rand, c *condition){
	"far and lossy": func(random *rand.Rand, c *condition) {
		c.toFar = harness.Path{Delay: milliseconds(random, 25, 100), Loss: harness.Pick(random, 0.0002, 0.001)}
		c.fromFar = c.toFar
	},
	"narrow": func(random *rand.Rand, c *condition) {
		c.toFar.BitsPerSecond = harness.Pick(random, 4, 4, 8, 20) * 1_000_000
		c.fromFar = c.toFar
	},
	"calls to a member are dropped": func(_ *rand.Rand, c *condition) { c.toFar.DropsNewConnections = true },
	"calls of a member are dropped": func(_ *rand.Rand, c *condition) { c.fromFar.DropsNewConnections = true },
	"calls to a member are refused": func(_ *rand.Rand, c *condition) {
		c.prepare = func(_ *testing.T, n *harness.Network) {
			n.Names.SetAddresses(n.Members[far].Name+".test", n.RefusingAddress())
		}
	},
	"silent name server and several addresses": func(_ *rand.Rand, c *condition) {
		c.prepare = func(t *testing.T, n *harness.Network) {
			n.Names.PutBehind(t, n.Address(100))
			for i, s := range n.Members {
				n.Names.SetAddresses(s.Name+".test", n.RefusingAddress(), n.Address(i))
			}
		}
	},
}

// apply restarts the cluster under the condition.
func (c condition) apply(t *testing.T, n *harness.Network) {
	n.KillAll(t)
	for near := range far {
		n.SetPath(t, near, far, c.toFar)
		n.SetPath(t, far, near, c.fromFar)
	}
	if c.prepare != nil {
		c.prepare(t, n)
	}
	n.StartAll(t)
}

func put(t *testing.T, s *harness.Server, key string, valueBytes int) {
	t.Helper()
	kv := pb.NewKVClient(s.Conn(t))
	harness.Eventually(t, time.Minute, "a put at "+s.Name, func() error {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: make([]byte, valueBytes)})
		return err
	})
}

// exercise checks that the far member catches up, serves and counts. It returns the bytes between
// the members, or zero if the judge does not catch up.
func exercise(t *testing.T, n *harness.Network, isJudge bool) int {
	n.MakeLeader(t, n.Members[0])
	// A leader that runs etcd floods a narrow link while it still probes the follower.
	for range 2 {
		put(t, n.Members[far], "first", 1)
		n.WaitHealthy(t)
	}
	before := n.PeerBytes()
	for i, valueBytes := range []int{1_000_000, 4500, 64_000, 1_000_000, 500_000, 500_000, 256} {
		put(t, n.Members[0], fmt.Sprint(i), valueBytes)
	}
	if err := harness.WaitReady(n.Members[far].Addr); err != nil && isJudge {
		t.Logf("etcd does not catch up: %v", err)
		return 0
	} else if err != nil {
		t.Fatalf("the far member does not catch up: %v", err)
	}
	put(t, n.Members[far], "far", 256)
	sent := n.PeerBytes() - before
	n.Members[1].Kill(t)
	put(t, n.Members[0], "with the far member", 256)
	return sent
}

// start returns a cluster that runs castd on the chosen members, and etcd on the others.
func start(t *testing.T, seed int64, isCastd [3]bool, flags ...string) *harness.Network {
	if isCastd == [3]bool{true, true, true} {
		return harness.StartNetwork(t, harness.Binary(), 3, seed, flags...)
	}
	n := harness.StartNetwork(t, harness.Etcd(t, "3.7"), 3, seed, flags...)
	n.WaitForVersion(t, "3.7")
	for i, s := range n.Members {
		if isCastd[i] {
			s.SwapToCastd(t)
		}
	}
	return n
}

// clusters says which members run castd. The cluster "etcd" is the judge.
var clusters = map[string][3]bool{
	"etcd": {}, "castd": {true, true, true}, "castd is far": {far: true}, "etcd is far": {true, true, false},
}

// clustersInTurn returns all clusters for the long variants of tests. Otherwise the two mixed clusters take turns.
func clustersInTurn(turn int) map[string][3]bool {
	chosen := maps.Clone(clusters)
	if !harness.IsFull() {
		delete(chosen, []string{"castd is far", "etcd is far"}[turn%2])
	}
	return chosen
}

// setFarPaths sets both directions between the far member and each other one.
func setFarPaths(t *testing.T, n *harness.Network, path harness.Path) {
	for near := range far {
		n.SetPath(t, near, far, path)
		n.SetPath(t, far, near, path)
	}
}

func TestGeneratedNetworksCarryCastdWhereTheyCarryEtcd(t *testing.T) {
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		seed := random.Int63()
		for name, draw := range conditions {
			random := rand.New(rand.NewSource(seed + int64(len(name))))
			near := harness.Path{Delay: milliseconds(random, 1, 5, 25)}
			c := condition{toFar: near, fromFar: near}
			draw(random, &c)
			t.Run(name, func(t *testing.T) {
				t.Logf("to the far member: %+v", c.toFar)
				sent := make(map[string]*int)
				// Returns when its parallel tests have ended.
				t.Run("cluster", func(t *testing.T) {
					for cluster, isCastd := range clustersInTurn(len(name)) {
						result := new(int)
						sent[cluster] = result
						t.Run(cluster, func(t *testing.T) {
							t.Parallel()
							n := start(t, seed, isCastd)
							c.apply(t, n)
							*result = exercise(t, n, cluster == "etcd")
						})
					}
				})
				for cluster, bytes := range sent {
					t.Logf("%s: %d bytes", cluster, *bytes)
					// The leader decides what is sent again.
					if clusters[cluster][0] && *sent["etcd"] > 0 && *bytes > *sent["etcd"]*3/2 {
						t.Errorf("%s has sent %d bytes, etcd %d", cluster, *bytes, *sent["etcd"])
					}
				}
			})
		}
	})
}

func TestMemberThatCannotBeCalledGetsSnapshotsAndIsReported(t *testing.T) {
	t.Parallel()
	n := start(t, 1, [3]bool{true, true, true}, "--snapshot-count=5", "--snapshot-catchup-entries=2")
	condition{toFar: harness.Path{DropsNewConnections: true}}.apply(t, n)
	n.MakeLeader(t, n.Members[0])
	n.Members[far].Kill(t)
	for i := range 30 {
		put(t, n.Members[0], fmt.Sprint(i), 100_000)
	}
	// A leader keeps its entries through a short outage of a follower, but not through its own restart.
	n.Members[0].Stop(t)
	n.Members[0].Restart(t)
	n.MakeLeader(t, n.Members[0])
	n.Members[far].Restart(t)
	n.Members[far].WaitForSnapshot(t, time.Minute)
	harness.Eventually(t, time.Minute, "top names the link", func() error {
		top := harness.NewShell(t).Exec(t, harness.ToolPath("castctl"), "--endpoints", n.Members[0].URL(), "top", "--count", "1", "-w", "json")
		if !strings.Contains(top.Stdout, "m1: cannot connect to the peer URL of m3") {
			return fmt.Errorf("%+v", top)
		}
		return nil
	})
	if !strings.Contains(n.Members[0].Log(t), "link works in one direction only") {
		t.Error("the link is not logged")
	}
}
