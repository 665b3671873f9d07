package cluster

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
)

const (
	textNotFound      = "etcdserver: member not found"
	textExists        = "etcdserver: Peer URLs already exists"
	textBadURLs       = "etcdserver: given member URLs are invalid"
	textNotLearner    = "etcdserver: can only promote a learner member"
	textNotReady      = "etcdserver: can only promote a learner member which is in sync with leader"
	textTooMany       = "etcdserver: too many learner members in cluster"
	textUnhealthy     = "etcdserver: unhealthy cluster"
	textNotStarted    = "etcdserver: re-configuration failed due to not enough started members"
	textForLearner    = "etcdserver: rpc not supported for learner"
	textNotLeader     = "etcdserver: not leader"
	textBadTransferee = "etcdserver: bad leader transferee"
	textStopped       = "etcdserver: server stopped"
	noSuchMember      = 0x1234
)

// retryWhileUnhealthy repeats a change while strict-reconfig-check reports an unhealthy
// cluster, which it does until all members have been connected for 5 seconds.
func retryWhileUnhealthy(t testing.TB, change func() error) error {
	t.Helper()
	var err error
	harness.Eventually(t, settle, "the cluster is healthy", func() error {
		err = change()
		if _, text := harness.ErrorParts(err); text == textUnhealthy {
			return err
		}
		return nil
	})
	return err
}

// addMember calls MemberAdd.
func addMember(ctx context.Context, t testing.TB, through *harness.Server, url string, learner bool) (resp *pb.MemberAddResponse, err error) {
	t.Helper()
	stub := members(t, through)
	return resp, retryWhileUnhealthy(t, func() error {
		resp, err = stub.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{url}, IsLearner: learner})
		return err
	})
}

// removeMember calls MemberRemove.
func removeMember(ctx context.Context, t testing.TB, through *harness.Server, id uint64) (resp *pb.MemberRemoveResponse, err error) {
	t.Helper()
	stub := members(t, through)
	return resp, retryWhileUnhealthy(t, func() error {
		resp, err = stub.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
		return err
	})
}

// addLearner adds a learner, starts it, and waits until it has caught up.
func addLearner(ctx context.Context, t *testing.T, c *harness.Cluster) (*harness.Server, uint64) {
	t.Helper()
	through := c.Leader(t)
	learner := c.Join(t)
	resp, err := addMember(ctx, t, through, learner.PeerURL(), true)
	harness.Fatal(t, err)
	learner.Launch(t)
	waitForRevision(ctx, t, learner, put(ctx, t, through, "seen by "+learner.Name, "v").Header.Revision)
	return learner, resp.Member.ID
}

// waitForRevision waits until a member, which may be a learner, has reached a revision.
func waitForRevision(ctx context.Context, t *testing.T, s *harness.Server, revision int64) {
	t.Helper()
	stub := kv(t, s)
	harness.Eventually(t, settle, s.Name+" has caught up", func() error {
		if s.Exited() {
			t.Fatalf("%s has exited", s.Name)
		}
		resp, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("any"), Serializable: true})
		if err == nil && resp.Header.Revision < revision {
			err = fmt.Errorf("it is at %d of %d", resp.Header.Revision, revision)
		}
		return err
	})
}

// promote waits until a learner is in sync, and promotes it.
func promote(ctx context.Context, t *testing.T, through *harness.Server, id uint64) *pb.MemberPromoteResponse {
	t.Helper()
	var promoted *pb.MemberPromoteResponse
	harness.Eventually(t, settle, "the learner is promoted", func() (err error) {
		promoted, err = members(t, through).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
		return err
	})
	return promoted
}

// A learner is added, started, promoted, and then counts as a voter.
func TestLearnerLifecycle(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	follower := c.Followers(t)[0]
	learner := c.Join(t)
	resp, err := addMember(ctx, t, follower, learner.PeerURL(), true)
	harness.Fatal(t, err)
	harness.Equal(t, "is a learner", resp.Member.IsLearner, true)
	harness.Equal(t, "peer URLs", fmt.Sprint(resp.Member.PeerURLs), fmt.Sprint([]string{learner.PeerURL()}))
	harness.Equal(t, "members in the reply", len(resp.Members), 4)
	id := resp.Member.ID

	checkLearnerErrors(ctx, t, follower, id)
	learner.Launch(t)
	waitForRevision(ctx, t, learner, put(ctx, t, follower, "k", "v").Header.Revision)
	status, err := learner.Status()
	harness.Fatal(t, err)
	harness.Equal(t, "its id", status.Header.MemberId, id)
	harness.Equal(t, "learner in its status", status.IsLearner, true)
	checkCallsOnLearner(ctx, t, learner, follower.IsOlderThan("3.6"))
	_, err = maintenance(t, c.Leader(t)).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: id})
	harness.WantError(t, err, codes.FailedPrecondition, textBadTransferee)

	// Through a follower, which forwards the request to the leader.
	promoted := promote(ctx, t, follower, id)
	for _, m := range promoted.Members {
		harness.Equal(t, fmt.Sprintf("%x is a learner", m.ID), m.IsLearner, false)
	}
	c.WaitHealthy(t)
	harness.Equal(t, "read through the new voter", string(getAll(ctx, t, learner, false).Kvs[0].Value), "v")
	put(ctx, t, learner, "k", "through the new voter")
	wantSameHash(ctx, t, c.Members)
	_, err = members(t, follower).MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
	harness.WantError(t, err, codes.FailedPrecondition, textNotLearner)

	// Three of four voters are a quorum, which needs the new voter.
	c.Leader(t).Kill(t)
	putWithRetry(ctx, t, c.Client(t), "k", "without one")
	getAll(ctx, t, learner, false)
}

func checkLearnerErrors(ctx context.Context, t *testing.T, through *harness.Server, id uint64) {
	t.Helper()
	stub := members(t, through)
	_, err := addMember(ctx, t, through, harness.FreeURL(), true)
	harness.WantError(t, err, codes.FailedPrecondition, textTooMany)
	_, err = stub.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: id})
	harness.WantError(t, err, codes.FailedPrecondition, textNotReady)
	_, err = stub.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: through.ID(t)})
	harness.WantError(t, err, codes.FailedPrecondition, textNotLearner)
	_, err = stub.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: noSuchMember})
	harness.WantError(t, err, codes.NotFound, textNotFound)
}

// checkCallsOnLearner checks the requests that a learner rejects.
func checkCallsOnLearner(ctx context.Context, t *testing.T, learner *harness.Server, old bool) {
	t.Helper()
	refused := codes.FailedPrecondition
	if old {
		refused = codes.Unavailable
	}
	stub := kv(t, learner)
	_, err := stub.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	harness.WantError(t, err, refused, textForLearner)
	_, err = stub.Put(ctx, &pb.PutRequest{Key: []byte("k")})
	harness.WantError(t, err, refused, textForLearner)
	_, err = stub.Txn(ctx, &pb.TxnRequest{})
	harness.WantError(t, err, refused, textForLearner)
	_, err = stub.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("k")})
	harness.WantError(t, err, refused, textForLearner)
	_, err = members(t, learner).MemberList(ctx, &pb.MemberListRequest{})
	harness.WantError(t, err, refused, textForLearner)
	_, err = pb.NewLeaseClient(learner.Conn(t)).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 60})
	harness.WantError(t, err, refused, textForLearner)
	_, err = maintenance(t, learner).HashKV(ctx, &pb.HashKVRequest{})
	harness.WantError(t, err, refused, textForLearner)
	watch, err := pb.NewWatchClient(learner.Conn(t)).Watch(ctx)
	harness.Fatal(t, err)
	_, err = watch.Recv()
	harness.WantError(t, err, refused, textForLearner)
	keepAlive, err := pb.NewLeaseClient(learner.Conn(t)).LeaseKeepAlive(ctx)
	harness.Fatal(t, err)
	_, err = keepAlive.Recv()
	harness.WantError(t, err, refused, textForLearner)
}

func TestMaxLearnersLimitsMemberAdd(t *testing.T) {
	t.Parallel()
	harness.RequireBinaryVersion(t, "3.6")
	c, ctx := startThree(t, "--max-learners=2")
	first, id := addLearner(ctx, t, c)
	second, _ := addLearner(ctx, t, c)
	_, err := addMember(ctx, t, c.Members[0], harness.FreeURL(), true)
	harness.WantError(t, err, codes.FailedPrecondition, textTooMany)
	revision := put(ctx, t, c.Members[0], "k", "v").Header.Revision
	waitForRevision(ctx, t, first, revision)
	waitForRevision(ctx, t, second, revision)
	promote(ctx, t, c.Members[0], id)
	addLearner(ctx, t, c)
}

func TestInvalidMemberChangesAreRejected(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	stub := members(t, c.Members[0])
	for _, learner := range []bool{false, true} {
		_, err := addMember(ctx, t, c.Members[0], "nonsense", learner)
		harness.WantError(t, err, codes.InvalidArgument, textBadURLs)
		_, err = stub.MemberAdd(ctx, &pb.MemberAddRequest{IsLearner: learner})
		harness.WantError(t, err, codes.InvalidArgument, textBadURLs)
		_, err = addMember(ctx, t, c.Members[0], c.Members[1].PeerURL(), learner)
		harness.WantError(t, err, codes.FailedPrecondition, textExists)
	}
	_, err := stub.MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: noSuchMember, PeerURLs: []string{"http://" + harness.FreeAddr()}})
	harness.WantError(t, err, codes.NotFound, textNotFound)
	_, err = stub.MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: c.Members[0].ID(t), PeerURLs: []string{c.Members[1].PeerURL()}})
	harness.WantError(t, err, codes.FailedPrecondition, textExists)
	_, err = stub.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: noSuchMember})
	harness.WantError(t, err, codes.NotFound, textNotFound)
}

// A removed member exits by itself, also after a restart. The others continue.
func TestRemovedMemberExits(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	removed := c.Followers(t)[0]
	through := c.Leader(t)
	revision := put(ctx, t, through, "k", "v").Header.Revision
	waitForRevision(ctx, t, removed, revision)
	id := removed.ID(t)
	resp, err := removeMember(ctx, t, through, id)
	harness.Fatal(t, err)
	harness.Equal(t, "members in the reply", len(resp.Members), 2)
	harness.Equal(t, "exit status", removed.WaitForExit(t).String(), "exit status 0")
	_, err = members(t, through).MemberRemove(ctx, &pb.MemberRemoveRequest{ID: id})
	harness.WantError(t, err, codes.NotFound, textNotFound)
	c.Forget(removed)
	c.WaitHealthy(t)
	put(ctx, t, through, "k", "without it")
	wantSameHash(ctx, t, c.Members)
	// It finds its removal in its own data, or learns it from the others.
	removed.Launch(t)
	if exit := removed.WaitForExit(t); through.IsCastd() {
		harness.Equal(t, "exit status at a restart", exit.ExitCode(), 1)
		harness.Matches(t, removed.Log(t), "the member has been permanently removed from the cluster")
	}
	harness.Equal(t, "pair", string(getAll(ctx, t, through, false).Kvs[0].Value), "without it")
}

// A member can remove itself, as follower and as leader. Whether it responds with success
// depends on what it receives from the others before it exits.
func TestMemberCanRemoveItself(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	for _, choose := range []func() *harness.Server{
		func() *harness.Server { return c.Followers(t)[0] },
		func() *harness.Server { return c.Leader(t) },
	} {
		removed := choose()
		_, err := removeMember(ctx, t, removed, removed.ID(t))
		if _, text := harness.ErrorParts(err); err != nil && text != textStopped {
			t.Errorf("got %v, want success or %q", err, textStopped)
		}
		harness.Equal(t, "exit status", removed.WaitForExit(t).String(), "exit status 0")
		c.Forget(removed)
		c.WaitHealthy(t)
		putWithRetry(ctx, t, c.Client(t), "k", "without it")
	}
}

func TestRemovedLeaderExits(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	leader := c.Leader(t)
	put(ctx, t, leader, "k", "v")
	_, err := removeMember(ctx, t, c.Followers(t)[0], leader.ID(t))
	harness.Fatal(t, err)
	harness.Equal(t, "exit status", leader.WaitForExit(t).String(), "exit status 0")
	c.Forget(leader)
	c.WaitHealthy(t)
	putWithRetry(ctx, t, c.Client(t), "k", "without it")
	wantSameHash(ctx, t, c.Members)
}

// All initial members are replaced, one after another.
func TestAllMembersCanBeReplaced(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	l := startLoad(t, c.Client(t), 2)
	for _, old := range c.Members[:3:3] {
		l.waitForPuts(t, 50)
		_, id := addLearner(ctx, t, c)
		promote(ctx, t, c.Leader(t), id)
		through := c.Members[len(c.Members)-1]
		through.WaitReady(t)
		_, err := removeMember(ctx, t, through, old.ID(t))
		harness.Fatal(t, err)
		old.WaitForExit(t)
		c.Forget(old)
		c.WaitHealthy(t)
		harness.Fatal(t, l.client.Sync(ctx))
	}
	l.waitForPuts(t, 50)
	l.check(ctx, t, c.Members)
	wantSameHash(ctx, t, c.Members)
}

// The new peer URL of a member is set with MemberUpdate, and then the member restarts
// with it.
func TestMemberUpdateChangesPeerURL(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	moving := c.Followers(t)[0]
	id, through := moving.ID(t), c.Leader(t)
	moving.Stop(t)
	moving.PeerAddr = harness.FreeAddr()
	resp, err := members(t, through).MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: id, PeerURLs: []string{moving.PeerURL()}})
	harness.Fatal(t, err)
	harness.Equal(t, "members in the reply", len(resp.Members), 3)
	moving.Restart(t)
	c.WaitHealthy(t)
	put(ctx, t, moving, "k", "v")
	for _, s := range c.Members {
		if list := memberList(ctx, t, s); !strings.Contains(list, fmt.Sprintf("%x %s [%s]", id, moving.Name, moving.PeerURL())) {
			t.Errorf("member list of %s: %s", s.Name, list)
		}
	}
	// It counts for the quorum: with one other member, writes succeed.
	for _, s := range c.Members {
		if s != moving && s != through {
			s.Kill(t)
		}
	}
	putWithRetry(ctx, t, through.SingleClient(t), "k", "with the moved one")
}

// With a member down, changes that could lose the quorum are rejected. The stopped member
// can be removed.
func TestStrictReconfigCheckRejectsChangesWithoutQuorum(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	follower := c.Followers(t)[0]
	down := follower.ID(t)
	follower.Kill(t)
	through := c.Running()[0]
	stub := members(t, through)
	_, err := stub.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://" + harness.FreeAddr()}})
	harness.WantError(t, err, codes.Unavailable, textUnhealthy)
	_, err = stub.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: c.Running()[1].ID(t)})
	harness.WantError(t, err, codes.Unavailable, textUnhealthy)
	_, err = removeMember(ctx, t, through, down)
	harness.Fatal(t, err)
	c.Forget(follower)
	put(ctx, t, through, "k", "v")
}

// With one of five members down, a member can be added. With two down it cannot, and only
// stopped members can be removed.
func TestStrictReconfigCheckWithFiveMembers(t *testing.T) {
	t.Parallel()
	c, ctx := harness.StartCluster(t, 5), harness.Context(t, testTimeout)
	through, followers := c.Leader(t), c.Followers(t)
	down := followers[0].ID(t)
	// The URL is in use, so the request always fails. The error shows whether the cluster
	// check has passed.
	_, err := addMember(ctx, t, through, through.PeerURL(), false)
	harness.WantError(t, err, codes.FailedPrecondition, textExists)
	followers[0].Kill(t)
	_, err = addMember(ctx, t, through, through.PeerURL(), false)
	harness.WantError(t, err, codes.FailedPrecondition, textExists)
	stub := members(t, through)
	followers[1].Kill(t)
	for _, learner := range []bool{false, true} {
		harness.Eventually(t, settle, "the leader detects that two members are down", func() error {
			_, err := stub.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{through.PeerURL()}, IsLearner: learner})
			if _, text := harness.ErrorParts(err); text != textUnhealthy {
				return err
			}
			return nil
		})
	}
	_, err = stub.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: followers[2].ID(t)})
	harness.WantError(t, err, codes.Unavailable, textUnhealthy)
	_, err = stub.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: down})
	harness.Fatal(t, err)
	put(ctx, t, through, "k", "v")
}

func TestDisabledStrictReconfigCheckAllowsChanges(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t, "--strict-reconfig-check=false")
	c.Followers(t)[0].Kill(t)
	resp, err := members(t, c.Leader(t)).MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://" + harness.FreeAddr()}})
	harness.Fatal(t, err)
	harness.Equal(t, "members", len(resp.Members), 4)
}

// A second member is added while the first added one has not started. Two of three members
// would have to be started.
func TestMemberAddNeedsEnoughStartedMembers(t *testing.T) {
	t.Parallel()
	c, ctx := harness.StartCluster(t, 1), harness.Context(t, testTimeout)
	stub := members(t, c.Members[0])
	_, err := stub.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://" + harness.FreeAddr()}})
	harness.Fatal(t, err)
	_, err = stub.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{"http://" + harness.FreeAddr()}})
	// etcd does not map this error to its gRPC code.
	if _, text := harness.ErrorParts(err); text != textNotStarted {
		t.Errorf("got %v, want %q", err, textNotStarted)
	}
}

// Two members are added as voters.
func TestClusterGrowsFromOneToThree(t *testing.T) {
	t.Parallel()
	c, ctx := harness.StartCluster(t, 1), harness.Context(t, testTimeout)
	first := c.Members[0]
	put(ctx, t, first, "k", "v")
	for range 2 {
		joining := c.Join(t)
		_, err := addMember(ctx, t, first, joining.PeerURL(), false)
		harness.Fatal(t, err)
		joining.Launch(t)
		joining.WaitReady(t)
	}
	c.WaitHealthy(t)
	put(ctx, t, c.Members[2], "k", "three of us")
	wantSameHash(ctx, t, c.Members)
	c.Leader(t).Kill(t)
	putWithRetry(ctx, t, c.Client(t), "k", "two of us")
}

func TestMoveLeaderTransfersLeadership(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	leader, next := c.Leader(t), c.Followers(t)[0]
	move := func(through *harness.Server, to uint64) error {
		_, err := maintenance(t, through).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: to})
		return err
	}
	harness.WantError(t, move(next, next.ID(t)), codes.FailedPrecondition, textNotLeader)
	harness.WantError(t, move(leader, noSuchMember), codes.FailedPrecondition, textBadTransferee)
	harness.Fatal(t, move(leader, leader.ID(t)))
	harness.Fatal(t, move(leader, next.ID(t)))
	harness.Equal(t, "new leader", c.Leader(t).Name, next.Name)
	put(ctx, t, leader, "k", "v")
	wantSameHash(ctx, t, c.Members)
}

// A member of another cluster, by its token, is refused on every link.
func TestMemberOfAnotherClusterIsRejected(t *testing.T) {
	t.Parallel()
	c, ctx := startThree(t)
	unknown := c.Join(t)
	c.Forget(unknown)
	all := unknown.Name + "=" + unknown.PeerURL()
	for _, s := range c.Members {
		all += "," + s.Name + "=" + s.PeerURL()
	}
	unknown.SetBootstrapFlags("--initial-cluster="+all, "--initial-cluster-state=new", "--initial-cluster-token=another")
	unknown.Launch(t)
	harness.Eventually(t, settle, "a log says that the cluster is the wrong one", func() error {
		log := unknown.Log(t)
		for _, s := range c.Members {
			log += s.Log(t)
		}
		if !strings.Contains(strings.ToLower(log), "cluster id mismatch") {
			return harness.ErrNotYet
		}
		return nil
	})
	harness.Equal(t, "has exited", unknown.Exited(), false)
	put(ctx, t, c.Leader(t), "k", "v")
	list, err := members(t, c.Members[0]).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	harness.Fatal(t, err)
	harness.Equal(t, "members", len(list.Members), 3)
	if status, err := unknown.Status(); err == nil && status.Leader != 0 {
		t.Errorf("the rejected member follows leader %x", status.Leader)
	}
}
