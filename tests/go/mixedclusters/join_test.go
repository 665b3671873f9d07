package mixedclusters

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

// addLearner adds a member that is not started yet.
func addLearner(t *testing.T, c *harness.Cluster, binary string) *harness.Server {
	t.Helper()
	s, admin := c.Join(t), c.Leader(t).SingleClient(t)
	s.UseBinary(binary)
	retry(t, func(ctx context.Context) (any, error) { return admin.MemberAddAsLearner(ctx, []string{s.PeerURL()}) })
	// The new member compares its flags with the list of any other member.
	c.WaitHealthy(t)
	return s
}

// promote asks a member to promote a learner, with the token of a user if auth is enabled.
func promote(t *testing.T, through *harness.Server, user string, id uint64) error {
	conn := through.Conn(t)
	defer conn.Close()
	call := harness.Context(t, 15*time.Second)
	if login, err := pb.NewAuthClient(conn).Authenticate(call, &pb.AuthenticateRequest{Name: user, Password: "x"}); err == nil {
		through.CatchUp(t)
		call = metadata.AppendToOutgoingContext(call, "token", login.Token)
	}
	_, err := pb.NewClusterClient(conn).MemberPromote(call, &pb.MemberPromoteRequest{ID: id})
	return err
}

// start launches a learner, and promotes it through a follower if there is one.
func start(t *testing.T, c *harness.Cluster, s *harness.Server) {
	t.Helper()
	through := append(c.Followers(t), c.Leader(t))[0]
	s.Launch(t)
	// A gigabyte can take minutes beside other suites.
	harness.Eventually(t, 4*limit, s.Name+" has caught up", func() error {
		if !strings.Contains(s.Log(t), "ready to serve client requests") {
			return harness.ErrNotYet
		}
		return nil
	})
	id := s.ID(t)
	harness.Eventually(t, limit, "the learner is promoted", func() error { return promote(t, through, "root", id) })
	s.WaitReady(t)
}

func join(t *testing.T, c *harness.Cluster, binary string) *harness.Server {
	t.Helper()
	s := addLearner(t, c, binary)
	start(t, c, s)
	return s
}

// shortLog has the flags with which a member keeps few entries for its followers.
func shortLog(version string) []string {
	prefix := map[string]string{"3.5": "experimental-"}[version]
	return []string{"--snapshot-count=10", "--" + prefix + "snapshot-catchup-entries=5", "--strict-reconfig-check=false"}
}

// write makes more entries than a short log keeps, with history, a compaction and a lease.
func write(t *testing.T, s *harness.Server, count, valueBytes int) {
	t.Helper()
	c := s.SingleClient(t)
	useLease(t, c)
	deleted, err := c.Delete(ctx(t), "leased")
	harness.Fatal(t, err)
	_, err = c.Compact(ctx(t), deleted.Header.Revision, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	for i := range count {
		put(t, c, fmt.Sprint("key", i/2), strings.Repeat("v", valueBytes))
	}
}

func TestCastdJoinsWithTheWholeLogOfEtcd(t *testing.T) {
	eachVersion(t, func(t *testing.T, version string) {
		c := harness.StartEtcds(t, version, 1, "--strict-reconfig-check=false")
		enableAuth(t, c.Members[0])
		// Several messages of the log come before the entry that adds the leader.
		write(t, c.Members[0], 20, 200_000)
		c.MakeLeader(t, join(t, c, harness.Etcd(t, version)))
		ours := addLearner(t, c, harness.Binary())
		wantText(t, ctl(t, c.Members[0], 1, "member add second --learner --peer-urls=https://"+harness.FreeAddr()), "too many learner")
		start(t, c, ours)
		harness.Equal(t, "snapshots", ours.SnapshotsReceived(t), 0)
		wantSameState(t, c)
		ours.Kill(t)
		ours.Restart(t)
		wantSameState(t, c)

		ctl(t, c.Members[1], 0, fmt.Sprintf("member remove %x", ours.ID(t)))
		harness.Equal(t, "exit status after the removal", ours.WaitForExit(t).ExitCode(), 0)
	})
}

func TestEachProgramJoinsAndCatchesUpBySnapshot(t *testing.T) {
	eachVersion(t, func(t *testing.T, version string) {
		c := harness.StartEtcds(t, version, 1, shortLog(version)...)
		first := c.Members[0]
		enableAuth(t, first)
		write(t, first, 130, 5000)
		ours := join(t, c, harness.Binary())
		harness.Equal(t, "castd has joined by a snapshot", ours.SnapshotsReceived(t) > 0, true)
		c.MakeLeader(t, ours)
		etcd := join(t, c, harness.Etcd(t, version))
		harness.Equal(t, "etcd has joined by a snapshot", etcd.SnapshotsReceived(t) > 0, true)
		wantSameState(t, c)

		for _, pair := range [][2]*harness.Server{{ours, first}, {etcd, ours}} {
			leader, behind := pair[0], pair[1]
			c.MakeLeader(t, leader)
			behind.Kill(t)
			write(t, leader, 130, 100)
			behind.Restart(t)
			waitUntil(t, behind.Name+" has got a snapshot", func() bool { return behind.SnapshotsReceived(t) > 0 })
			wantSameState(t, c)
			// The leader's verdict on a promotion reaches the client of the other program.
			wantText(t, fmt.Sprint(promote(t, behind, "root", leader.ID(t))), "can only promote a learner member")
			wantText(t, fmt.Sprint(promote(t, behind, "ann", leader.ID(t))), "permission denied")
		}
		// The data of a snapshot is enough for a swap.
		first.SwapToCastd(t)
		ours.SwapToEtcd(t, version)
		wantSameState(t, c)

		c.MakeLeader(t, first)
		ctl(t, first, 0, fmt.Sprintf("member remove %x", etcd.ID(t)))
		etcd.WaitForExit(t)
	})
}

func TestLargeSnapshotsTakeLittleMemory(t *testing.T) {
	megabytes := 80
	if harness.IsFull() {
		megabytes = 1000
	}
	c := harness.StartEtcds(t, "3.7", 1, shortLog("3.7")...)
	write(t, c.Members[0], 2*megabytes, 500_000)
	ours := addLearner(t, c, harness.Binary())
	ours.LimitMemory(t, 400<<20)
	start(t, c, ours)
	c.MakeLeader(t, ours)
	etcd := join(t, c, harness.Etcd(t, "3.7"))
	harness.Equal(t, "both have got a snapshot", ours.SnapshotsReceived(t)*etcd.SnapshotsReceived(t) > 0, true)
	wantSameState(t, c)
}

func TestProgramsDoNotFoundAClusterTogether(t *testing.T) {
	t.Parallel()
	const refusal = "etcd and castd cannot found a cluster together"
	c := harness.PrepareCluster(t, 3)
	early, etcd, late := c.Members[0], c.Members[1], c.Members[2]
	early.Launch(t)
	waitForLog(t, early, "started member")
	etcd.UseBinary(harness.Etcd(t, "3.7"))
	etcd.Launch(t)
	waitForLog(t, early, refusal)
	waitForLog(t, etcd, "serving peer traffic")
	late.Launch(t)
	harness.Equal(t, "exit status", late.WaitForExit(t).ExitCode(), 1)
	wantText(t, late.Log(t), refusal)
}
