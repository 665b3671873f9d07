package badnetworks

import (
	"fmt"
	"os"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// startWithFarReplica turns the far member into a replica. The first member leads.
func startWithFarReplica(t *testing.T, flags ...string) (n *harness.Network, leader, replica *harness.Server) {
	n = harness.StartNetwork(t, harness.Binary(), 3, 1, flags...)
	leader, replica = n.Members[0], n.Members[far]
	n.MakeLeader(t, leader)
	client, id := leader.SingleClient(t), replica.ID(t)
	harness.Eventually(t, time.Minute, "the removal", func() error {
		_, err := client.MemberRemove(t.Context(), id)
		return err
	})
	replica.WaitForExit(t)
	harness.Fatal(t, os.RemoveAll(replica.DataDir()))
	addLearner(t, client, replica.PeerURL())
	replica.RestartWith(t, "--initial-cluster-state=existing", "--serve-as-learner")
	return n, leader, replica
}

func addLearner(t *testing.T, client *clientv3.Client, url string) {
	harness.Eventually(t, time.Minute, "a new learner", func() error {
		_, err := client.MemberAddAsLearner(t.Context(), []string{url})
		return err
	})
}

func TestWatchesWithLoginsOutlastALaggingReplica(t *testing.T) {
	t.Parallel()
	n, leader, replica := startWithFarReplica(t)
	put(t, leader, "key", 1)
	leader.EnableAuth(t)
	replica.WaitReady(t)
	// Calls alternate between the endpoints, so the replica gets either a client's login or its watch.
	clients := make([]*clientv3.Client, 16)
	for i := range clients {
		clients[i] = leader.ClientAs(t, "root")
		clients[i].SetEndpoints(leader.Addr, replica.Addr)
	}
	setFarPaths(t, n, harness.Path{Loss: 1})
	ctx, responses := harness.Context(t, 2*time.Minute), make(chan clientv3.WatchResponse, len(clients))
	for _, client := range clients {
		go func() { responses <- <-client.Watch(ctx, "key", clientv3.WithRev(1)) }()
	}
	// The outage lasts two request timeouts.
	time.Sleep(16 * time.Second)
	setFarPaths(t, n, harness.Path{})
	for range clients {
		if response := <-responses; len(response.Events) == 0 {
			t.Errorf("a watch has ended: %v", response.Err())
		}
	}
}

func TestDistantReplicaOfASmallLeaderLosesNoEntries(t *testing.T) {
	t.Parallel()
	n, leader, replica := startWithFarReplica(t, "--max-learners=8")
	leader.Stop(t)
	leader.LimitMemory(t, 256<<20)
	// From the first packet on: TCP adapts slowly to a longer way.
	setFarPaths(t, n, harness.Path{Delay: 100 * time.Millisecond})
	leader.Restart(t)
	n.MakeLeader(t, leader)
	for range 7 {
		addLearner(t, leader.SingleClient(t), harness.FreeURL())
	}
	replica.WaitReady(t)
	failures := fmt.Sprintf(`etcd_network_peer_sent_failures_total{To="%x"}`, replica.ID(t))
	before := leader.Metric(t, failures)
	for range 12 {
		put(t, leader, "key", 1_000_000)
	}
	replica.WaitReady(t)
	harness.Equal(t, "dropped messages", leader.Metric(t, failures)-before, 0)
}

func TestSnapshotEndsTokensOnlyAfterAChangeOfTheirUser(t *testing.T) {
	t.Parallel()
	n, leader, replica := startWithFarReplica(t, "--snapshot-catchup-entries=10", "--snapshot-count=10")
	leader.EnableAuth(t)
	writer, reader, ctx := leader.ClientAs(t, "root"), replica.ClientAs(t, "root"), harness.Context(t, 3*time.Minute)
	// Later watches use this stream and its token.
	reader.Watch(ctx, "other")
	for _, changesPassword := range []bool{false, true} {
		snapshots := replica.SnapshotsReceived(t)
		setFarPaths(t, n, harness.Path{Rejects: true})
		for i := range 300 {
			_, err := writer.Put(ctx, "key", "v")
			harness.Fatal(t, err)
			if changesPassword && i == 150 {
				_, err = writer.UserChangePassword(ctx, "root", "x")
				harness.Fatal(t, err)
			} else if i == 150 {
				_, err = writer.UserAdd(ctx, "unrelated", "x")
				harness.Fatal(t, err)
			}
		}
		// A leader keeps its log through a short outage of a follower, but not through its own restart.
		for _, voter := range n.Members[:far] {
			voter.Stop(t)
			voter.Restart(t)
		}
		setFarPaths(t, n, harness.Path{})
		harness.Eventually(t, time.Minute, "a read at the replica", func() error {
			_, err := reader.Get(ctx, "key")
			return err
		})
		harness.Equal(t, "has a new snapshot", replica.SnapshotsReceived(t) > snapshots, true)
		harness.Equal(t, "a new watch is refused", (<-reader.Watch(ctx, "key", clientv3.WithRev(1))).Canceled, changesPassword)
	}
}
