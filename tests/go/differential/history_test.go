package differential

import (
	"context"
	"fmt"
	"hash/crc32"
	"maps"
	"math"
	"math/rand"
	"regexp"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"
)

// mixed is a history in which some members run castd. It sends steps through all members.
type mixed struct {
	*history
	members []*member
	alarms  int
}

// etcds returns the releases of the members that run etcd.
func (m *mixed) etcds() (releases []string) {
	for _, s := range m.Members {
		if m.releases[s] != ours {
			releases = append(releases, m.releases[s])
		}
	}
	return releases
}

// pick returns a member that runs castd, or one that runs etcd.
func (m *mixed) pick(isOurs bool) *member {
	isOther := func(other *member) bool { return (m.releases[other.Server] == ours) != isOurs }
	return harness.Pick(m.Rand, slices.DeleteFunc(slices.Clone(m.members), isOther)...)
}

// refusesAlike returns whether all members refuse a transaction of etcd whose outer range fails.
func (m *mixed) refusesAlike() bool {
	return len(m.etcds()) == 1 || m.etcds()[0] == "3.7"
}

// connect is called after members have restarted.
func (m *mixed) connect() {
	m.WaitHealthy(m.t)
	m.members = nil
	tokens := map[string]string{}
	for _, s := range m.Members {
		connected := &member{Server: s}
		connected.connect(m.t)
		connected.tokens = tokens
		m.members = append(m.members, connected)
		// This is the safe order of MIGRATION.md.
		harness.Eventually(m.t, patience, s.Name+" follows the rules of its peers", func() error {
			if reply, err := s.Get("/metrics"); err != nil || m.refusesAlike() && strings.Contains(reply.Body, "\ncastd_checks_outer_ranges 0") {
				return harness.ErrNotYet
			}
			return nil
		})
	}
	m.agree("a restart", call("Auth/AuthStatus", &pb.AuthStatusRequest{}))
}

// agree checks that all members answer a read as the first etcd does.
func (m *mixed) agree(after any, read step) {
	m.t.Helper()
	harness.Eventually(m.t, patience/3, fmt.Sprint("the members agree after ", after), func() error {
		judge := m.members[slices.IndexFunc(m.Members, func(s *harness.Server) bool { return m.releases[s] != ours })]
		want := judge.send(read)
		if strings.Contains(want.text, "timed out") || strings.Contains(want.text, "connection") {
			return fmt.Errorf("%v at %s: %v", read, judge.Name, want)
		}
		for _, other := range slices.DeleteFunc(slices.Clone(m.members), func(other *member) bool { return other == judge }) {
			if err := compare(read, other.send(read), want); err != nil {
				return fmt.Errorf("%s (%s): %w", other.Name, m.releases[other.Server], err)
			}
		}
		return nil
	})
}

var v2TTL = regexp.MustCompile(`"ttl":\d+`)

func (m *mixed) agreeOnAll(after any) {
	m.t.Helper()
	for _, read := range append(stateSteps(), call("Cluster/MemberList", &pb.MemberListRequest{}), call("Lease/LeaseLeases", &pb.LeaseLeasesRequest{})) {
		// etcd 3.5 shows the stored permissions of this role, later versions all permissions.
		if role, ok := read.request.(*pb.AuthRoleGetRequest); !ok || role.Role != "root" || m.etcds()[0] >= "3.6" {
			m.agree(after, read)
		}
	}
	if !m.hasV2() {
		return
	}
	states := map[string]string{}
	for _, s := range m.Members {
		for _, path := range []string{"keys/?recursive=true&sorted=true&quorum=true", "keys/none", "auth/users", "auth/roles"} {
			reply, err := s.Get("/v2/" + path)
			harness.Fatal(m.t, err)
			states[s.Name] += v2TTL.ReplaceAllString(reply.Body, "")
		}
		harness.Equal(m.t, fmt.Sprint("v2 state of ", s.Name, " after ", after), states[s.Name], states[m.Members[0].Name])
	}
}

func (m *mixed) hasV2() bool { return m.etcds()[0] < "3.6" }

// isSafeAtEtcd returns whether the etcds stay equal among themselves, and castd supports the step.
func (m *mixed) isSafeAtEtcd(s step) bool {
	release := m.etcds()[0]
	version, isOlder := harness.Minor(release), release != harness.Minor(release)
	if version == "3.5" && m.alarms > 0 && s.user != "root" {
		return false
	}
	if m.refusesAlike() {
		version = "3.7"
	}
	switch request := s.request.(type) {
	case *pb.TxnRequest:
		if isOlder && (s.user != "root" || m.alarms > 0 && depth(request) > 0) {
			return false
		}
	case *pb.MemberUpdateRequest:
		return !isOlder || request.ID != m.learner || m.learner == 0
	}
	return isSafeAtEtcd(version, s, false)
}

// send makes a step through any member that may get it.
func (m *mixed) send(s step) outcome {
	target, user := harness.Pick(m.Rand, m.members...), s.user
	// etcd 3.7 panics when it searches its log for the oldest version, and finds an unknown type.
	grant, _ := s.request.(*pb.AuthRoleGrantPermissionRequest)
	if fillsRole(target, s) || uint32(grant.GetPerm().GetPermType()) > 2 {
		return outcome{}
	}
	if s = target.resolve(s); m.releases[target.Server] == ours || !m.isSafeAtEtcd(s) {
		target, s.user = m.pick(true), user
	}
	got := target.send(s)
	m.agree(fmt.Sprint(s, " at ", target.Name, " (", m.releases[target.Server], "): ", got), call("Auth/AuthStatus", &pb.AuthStatusRequest{}))
	return got
}

// failingRead writes, and reads a revision that may be compacted or in the future.
func (m *mixed) failingRead() {
	read := &pb.RangeRequest{Key: []byte("a"), Revision: harness.Pick[int64](m.Rand, 1, now, now+5)}
	m.send(call("KV/Txn", &pb.TxnRequest{Success: []*pb.RequestOp{op(read), op(&pb.PutRequest{Key: []byte("a")})}}))
}

func (m *mixed) changeMembers() {
	id, urls := harness.Pick(m.Rand, 0, 1, math.MaxUint64, m.learner, m.learner), []string{mostly(m.generator, 3, harness.FreeURL(), m.Members[0].PeerURL())}
	got := m.send(harness.Pick(m.Rand,
		call("Cluster/MemberAdd", &pb.MemberAddRequest{PeerURLs: urls, IsLearner: true}),
		call("Cluster/MemberUpdate", &pb.MemberUpdateRequest{ID: id, PeerURLs: urls}),
		call("Cluster/MemberUpdate", &pb.MemberUpdateRequest{PeerURLs: urls}),
		call("Cluster/MemberPromote", &pb.MemberPromoteRequest{ID: id}),
		call("Cluster/MemberRemove", &pb.MemberRemoveRequest{ID: id})))
	if added, ok := got.response.(*pb.MemberAddResponse); ok {
		m.learner = added.Member.ID
	}
	m.agree("a change of members", call("Cluster/MemberList", &pb.MemberListRequest{}))
}

// raiseAlarms makes steps under alarms that begin and end in any order.
func (m *mixed) raiseAlarms() {
	var alarms []*pb.AlarmRequest
	for _, at := range m.Perm(4)[:1+m.Intn(3)] {
		alarms = append(alarms, &pb.AlarmRequest{MemberID: uint64(at / 2), Alarm: pb.AlarmType(1 + at%2)})
	}
	m.alarms = len(alarms)
	put := op(&pb.PutRequest{Key: []byte("b")})
	for _, action := range []pb.AlarmRequest_AlarmAction{pb.AlarmRequest_ACTIVATE, pb.AlarmRequest_DEACTIVATE} {
		for _, at := range m.Perm(len(alarms)) {
			request := proto.CloneOf(alarms[at])
			request.Action = action
			harness.Eventually(m.t, patience, "the alarm changes", func() error {
				if got := m.send(call("Maintenance/Alarm", request)); got.response == nil {
					return fmt.Errorf("%v", got)
				}
				return nil
			})
			m.send(m.step())
			m.send(call("KV/Txn", &pb.TxnRequest{Success: []*pb.RequestOp{harness.Pick(m.Rand, put, op(&pb.TxnRequest{Success: []*pb.RequestOp{put}}))}}))
			m.send(call("KV/DeleteRange", &pb.DeleteRangeRequest{Key: []byte("past/"), RangeEnd: fmt.Append(nil, "past/", m.Intn(10))}))
		}
	}
	m.alarms = 0
}

func (m *mixed) changeV2() {
	if !m.hasV2() {
		return
	}
	for range 4 {
		path := harness.Pick(m.Rand, "dir", "dir", "dir/key", "key", "_hidden", "")
		options := harness.Pick(m.Rand, "value=1", "dir=true", "dir=true&ttl=900", "dir=true&prevExist=true&ttl=800", "prevExist=true&refresh=true&ttl=700",
			"prevExist=true", "prevExist=false", "prevValue=1&value=2", "recursive=true")
		_, err := harness.Pick(m.Rand, m.Members...).Request(harness.Pick(m.Rand, "PUT", "PUT", "PUT", "POST", "DELETE"), "/v2/keys/"+path+"?"+options, "")
		harness.Fatal(m.t, err)
	}
	if m.oneIn(2) {
		_, err := harness.Pick(m.Rand, m.Members...).Request(harness.Pick(m.Rand, "PUT", "PUT", "DELETE"), "/v2/auth/roles/reader", `{"role":"reader"}`)
		harness.Fatal(m.t, err)
	}
}

func (m *mixed) steps(steps []step) {
	for _, s := range steps {
		mostly(m.generator, 4, func() { m.send(s) }, m.failingRead, m.changeMembers, m.changeV2, func() { m.send(s) })()
		if m.oneIn(30) {
			m.raiseAlarms()
		}
	}
	m.agreeOnAll("the steps")
}

// someSteps makes steps, and then disables auth, because events have no user.
func (m *mixed) someSteps(count int) {
	m.connect()
	for _, s := range m.sequence(0) {
		m.send(s)
	}
	var steps []step
	for range count {
		steps = append(steps, m.step())
	}
	m.steps(steps)
	m.send(call("Auth/AuthDisable", &pb.AuthDisableRequest{}))
}

func (m *mixed) swap(s *harness.Server) {
	s.Stop(m.t)
	m.use(s, ours)
	s.Restart(m.t)
}

// loseVoter checks that castd commits with two of three voters, whatever learners there are.
func (m *mixed) loseVoter() {
	leader := m.pick(true).Server
	m.MakeLeader(m.t, leader)
	lost := m.pick(false)
	lost.Stop(m.t)
	m.write()
	m.write()
	lost.Restart(m.t)
}

// downgradeAndCancel makes steps while the cluster version is below that of the programs.
func (m *mixed) downgradeAndCancel() {
	from := m.version
	if from != "3.7" {
		return
	}
	for _, change := range []struct {
		action  pb.DowngradeRequest_DowngradeAction
		version string
	}{{pb.DowngradeRequest_ENABLE, "3.6"}, {pb.DowngradeRequest_CANCEL, from}} {
		m.removeLearners()
		m.admin("the downgrade", func(ctx context.Context, c *clientv3.Client) error {
			_, err := c.Downgrade(ctx, clientv3.DowngradeAction(change.action), "3.6")
			return err
		})
		m.waitForVersion(change.version)
		m.someSteps(30)
	}
}

// upgradeEtcds leaves the cluster version as it is, because castd holds it.
func (m *mixed) upgradeEtcds() {
	if m.version == "3.6" {
		// etcd 3.7 gives a vote to a learner whose flag an older release has cleared. This learner never
		// starts, so the etcds would have no quorum as soon as another member stops.
		if release := m.etcds()[0]; release != harness.Minor(release) {
			m.removeLearners()
		}
		m.replace("3.7")
	} else {
		m.replace(m.version)
	}
}

// goBack ends with etcd's own work on the exported files.
func (m *mixed) goBack() {
	release := m.etcds()[0]
	for _, s := range m.Members {
		if m.releases[s] == ours {
			m.use(s, release)
			s.SwapToEtcd(m.t, release)
		}
	}
	m.connect()
	m.agreeOnAll("the way back")
	m.write()
	m.compact()
	m.write()
	for _, s := range m.Members {
		_, err := s.SingleClient(m.t).Defragment(harness.Context(m.t, patience), s.Addr)
		harness.Fatal(m.t, err)
	}
	m.replace(release)
	m.connect()
	m.agreeOnAll("etcd's restart")
}

func runHistory(t *testing.T, g generator, release string) {
	m := &mixed{history: newHistory(t, g, release)}
	for _, at := range g.Perm(3)[:mostly(g, 3, 1, 2)] {
		m.happen("swap of "+m.Members[at].Name, func() { m.swap(m.Members[at]) })
	}
	m.connect()
	m.agreeOnAll("the swap")
	m.happen("lost voter", m.loseVoter)
	events := map[string]func(){"downgrade": m.downgradeAndCancel, "upgrade of the etcds": m.upgradeEtcds, "lagging member": m.fallBehind,
		"new leader": func() { m.MakeLeader(t, harness.Pick(g.Rand, m.Members...)) }}
	names := slices.Sorted(maps.Keys(events))
	for _, at := range g.Perm(len(names))[:2] {
		m.happen(names[at], events[names[at]])
		m.someSteps(100)
	}
	m.happen("way back", m.goBack)
}

// After a restore by etcdutl 3.7, only the database names the cluster version.
func TestLearnerThatWasUpdatedAfterARestoreStaysALearner(t *testing.T) {
	t.Parallel()
	h := &history{generator: generator{rand.New(rand.NewSource(1))}, t: t, releases: map[*harness.Server]string{}, snapshotCount: 100_000}
	h.Cluster = harness.PrepareCluster(t, 1)
	s := h.Members[0]
	h.use(s, "3.7")
	h.StartAll(t)
	h.waitForVersion("3.7")
	h.restore()
	h.updateLearner()
	(&mixed{history: h}).swap(s)

	list, err := s.SingleClient(t).MemberList(harness.Context(t, patience))
	harness.Fatal(t, err)
	harness.Equal(t, "members", len(list.Members), 2)
	for _, member := range list.Members {
		harness.Equal(t, "the learner flag", member.IsLearner, member.ID == h.learner)
	}
}

func TestGeneratedHistoryKeepsAllMembersEqual(t *testing.T) {
	t.Parallel()
	for _, release := range slices.Concat(harness.MixedVersions, harness.OlderReleases()) {
		t.Run(release, func(t *testing.T) {
			t.Parallel()
			harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
				// Each release gets another history.
				random.Seed(random.Int63() + int64(crc32.ChecksumIEEE([]byte(release))))
				runHistory(t, generator{random}, release)
			})
		})
	}
}
