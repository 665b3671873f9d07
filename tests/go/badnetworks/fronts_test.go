package badnetworks

import (
	"fmt"
	"math/rand"
	"os/exec"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const linkLocal = "[fe80::1%25lo]"

var addLinkLocal = sync.OnceValue(func() error {
	return exec.Command("ip", "address", "add", "fe80::1/64", "dev", "lo", "nodad").Run()
})

// remove repeats the request until the member has ended: its outcome may be unknown.
func remove(t *testing.T, c *harness.Cluster, gone, through *harness.Server) {
	t.Helper()
	id, members := gone.ID(t), pb.NewClusterClient(through.Conn(t))
	harness.Eventually(t, time.Minute, gone.Name+" is removed", func() error {
		if gone.Exited() {
			return nil
		}
		_, err := members.MemberRemove(harness.Context(t, 10*time.Second), &pb.MemberRemoveRequest{ID: id})
		return fmt.Errorf("it still runs: %v", err)
	})
	c.Forget(gone)
}

// changeMembers checks that each member serves, and under load replaces the leader by a member that needs a snapshot.
func changeMembers(t *testing.T, c *harness.Cluster) {
	leader, follower := c.Leader(t), c.Followers(t)[0]
	for _, s := range c.Members {
		put(t, s, s.Name, 1_200_000)
	}
	client, ctx := c.Members[far].SingleClient(t), harness.Context(t, 2*time.Minute)
	harness.Eventually(t, time.Minute, "a keep-alive", func() error {
		lease, err := client.Grant(ctx, 600)
		if err == nil {
			_, err = client.KeepAliveOnce(ctx, lease.ID)
		}
		return err
	})
	follower.KeepWriting(t, 2, 256, 20*time.Millisecond)
	for _, key := range []string{"more than", "a proxy takes", "in one body"} {
		put(t, leader, key, 500_000)
	}
	joined := c.Join(t)
	harness.Eventually(t, time.Minute, "a member is added", func() error {
		_, err := client.MemberAdd(ctx, []string{joined.PeerURL()})
		return err
	})
	joined.Restart(t)
	put(t, joined, "joined", 256)
	remove(t, c, leader, follower)
	for _, s := range c.Members {
		put(t, s, s.Name, 256)
	}
}

func TestGeneratedFrontsCarryCastdWhereTheyCarryEtcd(t *testing.T) {
	t.Parallel()
	harness.Fatal(t, addLinkLocal())
	const relay, nginx, tunnel = harness.Relay, harness.Nginx, harness.SlowTunnel
	layouts := map[string][]harness.Front{
		"nginx":        {nginx, nginx, nginx, nginx},
		"slow tunnels": {tunnel, tunnel, tunnel, tunnel},
		"mixed":        {relay, nginx, harness.Closing, nginx},
	}
	hosts := []string{"127.0.0.1", "[::1]", linkLocal}
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		seed := random.Int()
		for i, name := range []string{"nginx", "slow tunnels", "mixed"} {
			drawn := harness.Fronts{Host: hosts[(seed+i)%3], IsTLS: (seed/3+i)%2 == 0, Each: layouts[name]}
			for program, path := range map[string]string{"etcd": harness.Etcd(t, "3.7"), "castd": harness.Binary()} {
				t.Run(name+"/"+program, func(t *testing.T) {
					t.Parallel()
					fronts := drawn
					t.Logf("%+v", fronts)
					flags := []string{"--strict-reconfig-check=false"}
					if program == "etcd" {
						// A new etcd needs a snapshot only once the leader has taken one, and gets it in a single body.
						flags = append(flags, "--snapshot-count=5")
						fronts.AcceptsLargeBodies = true
						// As the leader, an etcd behind the closing front would post each message, and fall behind on a busy machine.
						fronts.LastStartsLate = name == "mixed"
					}
					if name == "mixed" {
						// Only the first member can exchange large messages with all others, so it must go on leading.
						flags = append(flags, "--election-timeout=3000")
					}
					c := harness.StartBehind(t, path, 3, &fronts, flags...)
					c.MakeLeader(t, c.Members[0])
					changeMembers(t, c)
				})
			}
		}
	})
}

// A new connection would lose the writes that a follower has forwarded on the old one.
func TestConnectionsSurviveAShortOutage(t *testing.T) {
	t.Parallel()
	fronts := harness.Fronts{Host: "127.0.0.1", Each: []harness.Front{harness.Relay, harness.Relay, harness.Relay}}
	c := harness.StartBehind(t, harness.Binary(), 3, &fronts)
	follower := c.Followers(t)[0]
	c.WaitHealthy(t)
	disconnects := fmt.Sprintf(`etcd_network_disconnected_peers_total{Local="%x",Remote="%x"}`, follower.ID(t), c.Leader(t).ID(t))
	before := follower.Metric(t, disconnects)
	for _, relay := range fronts.Relays {
		relay.Stall()
		time.AfterFunc(3*time.Second, relay.Resume)
	}
	put(t, follower, "during the outage", 1)
	harness.Equal(t, "lost connections", follower.Metric(t, disconnects), before)
}

func TestRemainingMemberGoesOnWhenTheLeaderOfTwoIsRemovedBehindWrites(t *testing.T) {
	t.Parallel()
	n := harness.StartNetwork(t, harness.Binary(), 2, 1, "--strict-reconfig-check=false")
	leader, follower := n.Members[0], n.Members[1]
	n.MakeLeader(t, leader)
	n.SetPath(t, 0, 1, harness.Path{BitsPerSecond: 8_000_000})
	stop := leader.KeepWriting(t, 6, 200_000, time.Millisecond)
	put(t, leader, "behind the load", 200_000)
	remove(t, n.Cluster, leader, follower)
	stop()
	put(t, follower, "alone", 1)
}

func TestMemberBehindAWrongMTUHasNoLeaderUntilItsRepair(t *testing.T) {
	t.Parallel()
	for name, leader := range map[string]int{"leader": far, "follower": 0} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := start(t, 1, [3]bool{true, true, true})
			n.MakeLeader(t, n.Members[leader])
			setFarPaths(t, n, harness.Path{PacketBytesMax: 1400})
			// Each leader must have large entries, also the next one.
			for _, s := range []*harness.Server{n.Members[leader], n.Members[1]} {
				s.KeepWriting(t, 2, 4000, 100*time.Millisecond)
			}
			harness.Eventually(t, time.Minute, "the far member has no leader", func() error {
				if n.Members[far].Metric(t, "etcd_server_has_leader") == 1 {
					return harness.ErrNotYet
				}
				return nil
			})
			put(t, n.Members[0], "without the far member", 4000)
			setFarPaths(t, n, harness.Path{})
			put(t, n.Members[far], "repaired", 4000)
		})
	}
}
