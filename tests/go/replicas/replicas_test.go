// Package replicas tests read replicas, and members that a restore has left over.
package replicas

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	limit  = 5 * time.Minute
	serves = "--serve-as-learner"
)

func TestMain(m *testing.M) { harness.Main(m) }

func startWithReplica(t *testing.T, voters int, flags ...string) (*harness.Cluster, *harness.Server) {
	t.Parallel()
	c := harness.StartCluster(t, voters, "--max-learners=2", "--snapshot-catchup-entries=10", "--snapshot-count=10")
	return c, c.Grow(t, 1, append(flags, serves)...)[0]
}

// put repeats a put that fails in an election, and returns its revision.
func put(t testing.TB, client *clientv3.Client, key, value string) (revision int64) {
	t.Helper()
	harness.Eventually(t, time.Minute, "a put", func() error {
		response, err := client.Put(harness.Context(t, 10*time.Second), key, value)
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision
}

func TestReplicaOutlastsAnElectionAndNoticesALostQuorum(t *testing.T) {
	c, replica := startWithReplica(t, 3)
	client, ctx := replica.SingleClient(t), clientv3.WithRequireLeader(harness.Context(t, limit))
	events := client.Watch(ctx, "key")
	lease, err := client.Grant(ctx, 30)
	harness.Fatal(t, err)
	c.Leader(t).Kill(t)
	c.Leader(t)
	put(t, client, "key", "v")
	harness.Equal(t, "events after the election", len((<-events).Events), 1)
	_, err = client.KeepAliveOnce(ctx, lease.ID)
	harness.Fatal(t, err)
	ready, _ := replica.Get("/readyz")
	harness.Equal(t, "ready", ready.Code, http.StatusOK)

	leader := c.Leader(t)
	leader.Pause(t)
	for response := range events {
		err = response.Err()
	}
	harness.Equal(t, "the end of the watch", err, rpctypes.ErrNoLeader)
	leader.Resume(t)
	replica.WaitReady(t)
}

func TestWatcherOfAReplicaMissesNothingAcrossASnapshot(t *testing.T) {
	c, replica := startWithReplica(t, 1)
	c.Members[0].EnableAuth(t)
	writer, reader := c.Members[0].ClientAs(t, "root"), replica.ClientAs(t, "root")
	events := reader.Watch(harness.Context(t, limit), "key", clientv3.WithRev(2))
	replica.Kill(t)
	for range 300 {
		put(t, writer, "key", "v")
	}
	// The leader keeps its log through a short outage of a follower, but not through its own restart.
	c.Members[0].Stop(t)
	c.Members[0].Restart(t)
	replica.Restart(t)
	wantRevisions(t, events, 301)
	replica.WaitForSnapshot(t, time.Minute)
}

func TestFullReplicaStopsOnlyItsOwnPuts(t *testing.T) {
	c, replica := startWithReplica(t, 1, "--quota-backend-bytes=2000000")
	voter, shell := c.Members[0].SingleClient(t), c.Shell(t)
	for range 8 {
		put(t, voter, "key", strings.Repeat("v", 500_000))
		replica.WaitReady(t)
	}
	_, err := replica.SingleClient(t).Put(harness.Context(t, limit), "key", "v")
	harness.Equal(t, "a put at the replica", err, rpctypes.ErrNoSpace)
	replica.WaitForLog(t, "this replica exceeds its quota")
	harness.Equal(t, "alarms", shell.Run(t, "castctl alarm list").Stdout, "")

	// The procedure must also work beside a learner that is no replica.
	shell.WaitFor(t, "castctl member add plain --learner --peer-urls "+c.Join(t).PeerURL())
	c.Members[2].Launch(t)
	c.Members[2].WaitForLog(t, "ready to serve client requests")
	shell.Run(t, harness.Guide(t, "docs/OPERATIONS.md", "Recover from a full store")[1].Commands)
	put(t, replica.SingleClient(t), "key", "v")
	c.Members[0].Stop(t)
	harness.Matches(t, shell.Run(t, "castutl export --output exported --data-dir "+c.Members[0].DataDir()).Stdout, "--max-learners=2")
}

func TestReplicaChangesItsRoleOnlyOnRequest(t *testing.T) {
	c, replica := startWithReplica(t, 1)
	shell := c.Shell(t)
	harness.Matches(t, shell.Run(t, "castctl top --count 1").Stdout, `LAG.*WATCHERS.*joined1[^\n]*replica`)
	replica.Stop(t)
	replica.SetFlags()
	replica.Launch(t)
	shell.WaitFor(t, "{ ETCDCTL_ENDPOINTS="+replica.URL()+" castctl put key v 2>&1 || true; } | grep 'not supported for learner'")
	replica.Stop(t)
	replica.RestartWith(t, serves)
	events := replica.SingleClient(t).Watch(harness.Context(t, limit), "key")
	shell.WaitFor(t, fmt.Sprintf("castctl member promote %x", replica.ID(t)))
	c.MakeLeader(t, replica)
	put(t, replica.SingleClient(t), "key", "v")
	harness.Equal(t, "events", len((<-events).Events), 1)
	harness.Equal(t, "castd_is_replica", replica.Metric(t, "castd_is_replica"), 0)
}

func TestSmallLeaderSurvivesEightStalledReplicas(t *testing.T) {
	c := harness.PrepareCluster(t, 3, "--max-learners=9", "--unsafe-no-fsync", "--election-timeout=3000")
	leader, puts := c.Members[0], 6
	if harness.IsFull() {
		puts = 60
	}
	leader.LimitMemory(t, 256<<20)
	c.StartAll(t)
	replicas, client := c.Grow(t, 8, serves), leader.SingleClient(t)
	c.MakeLeader(t, leader)
	// At the end, a voter needs a snapshot together with the replicas.
	c.Members[1].Kill(t)
	pace := time.Tick(200 * time.Millisecond)
	for _, replica := range replicas {
		replica.Pause(t)
		for range puts {
			<-pace
			put(t, client, "key", strings.Repeat("v", 1_000_000))
		}
		_, err := client.Compact(harness.Context(t, limit), put(t, client, "small", "v"))
		harness.Fatal(t, err)
	}
	c.Members[1].Launch(t)
	for _, replica := range replicas {
		replica.Resume(t)
	}
	for _, s := range c.Members {
		s.WaitReady(t)
	}
	t.Logf("the leader's peak RSS is %d MiB", leader.PeakMemory(t)>>20)
}

// wantRevisions reads a watch from revision 2 up to the last revision, and fails at a gap or a repetition.
func wantRevisions(t *testing.T, events clientv3.WatchChan, last int64) {
	t.Helper()
	for next := int64(2); next <= last; {
		response, isOpen := <-events
		if !isOpen || response.Canceled {
			t.Fatalf("the watch has ended before revision %d: %v", next, response.Err())
		}
		for _, event := range response.Events {
			harness.Equal(t, "revision", event.Kv.ModRevision, next)
			next++
		}
	}
}

func TestShortOutageEndsNoStreamOrLeaseOfAReplica(t *testing.T) {
	c, replica := startWithReplica(t, 1)
	client, ctx := replica.SingleClient(t), clientv3.WithRequireLeader(harness.Context(t, limit))
	events := client.Watch(ctx, "key")
	lease, err := client.Grant(ctx, 6)
	harness.Fatal(t, err)
	renewals, err := client.KeepAlive(ctx, lease.ID)
	harness.Fatal(t, err)
	for _, s := range c.Members {
		s.Pause(t)
		time.Sleep(time.Second)
		s.Resume(t)
		replica.WaitReady(t)
	}
	// Five renewals outlast the first TTL.
	for range 5 {
		harness.Equal(t, "the lease is renewed", <-renewals != nil, true)
	}
	wantRevisions(t, events, put(t, client, "key", "v"))
}

func TestWatcherOfARemovedReplicaMovesOnUnderLoad(t *testing.T) {
	c, replica := startWithReplica(t, 1)
	voter, client, ctx := c.Members[0], replica.SingleClient(t), harness.Context(t, limit)
	events := client.Watch(ctx, "load")
	client.SetEndpoints(replica.Addr, voter.Addr)
	voter.KeepWriting(t, 1, 1, 10*time.Millisecond)
	_, err := voter.SingleClient(t).MemberRemove(ctx, replica.ID(t))
	harness.Fatal(t, err)
	replica.WaitForExit(t)
	wantRevisions(t, events, put(t, client, "load", "v"))
}

func TestFullDiskOfAReplicaStopsNoVoter(t *testing.T) {
	c, replica := startWithReplica(t, 1)
	replica.RestartThrough(t, fmt.Sprintf(`exec unshare -rm sh -ec 'cd "$0"; mount -t tmpfs -o size=400m,mode=700 none "$0"; cp -a . "$0"; exec "$@"' %q "$@"`, replica.DataDir()))
	shell, voter := c.Shell(t, "ETCDCTL_ENDPOINTS="+c.Members[0].URL()), c.Members[0].SingleClient(t)
	harness.Matches(t, shell.Try(t, fmt.Sprintf("cat /dev/zero >/proc/%d/root%s/filler", replica.Pid(), replica.DataDir())).Stderr, "No space")
	for n := 0; n < 200 && !replica.Exited(); n++ {
		put(t, voter, "key", strings.Repeat("v", 1_000_000))
	}
	replica.WaitForLog(t, "no space left")
	put(t, voter, "key", "v")
	harness.Equal(t, "alarms", shell.Run(t, "castctl alarm list").Stdout, "")
}
