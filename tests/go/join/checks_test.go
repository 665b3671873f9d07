package join

import (
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

const removed = "removed the old entry of this member"

func addLearner(t *testing.T, shell *harness.Shell) (id string) {
	url := harness.FreeURL()
	shell.WaitFor(t, fmt.Sprintf("castctl member add dead --learner --peer-urls %s || castctl member list | grep %[1]s", url))
	return strings.Split(shell.Run(t, "castctl member list | grep "+url).Stdout, ",")[0]
}

func TestLimitOfTheAnsweringMemberCostsNoVoter(t *testing.T) {
	c, shell := start(t, 3)
	learner := addLearner(t, shell)
	harness.Matches(t, shell.Try(t, "castctl endpoint health --cluster").Stderr, learner+" has not started.*unhealthy cluster")
	s := c.Members[0]
	id := s.ID(t)
	s.Stop(t)
	s.SetFlags("--data-dir="+shell.Dir+"/mistyped", "--max-learners=2")
	s.Launch(t)
	s.WaitForLog(t, "it is 2 at this member, the cluster can take 1, and its learners are ["+learner)
	s.Stop(t)
	s.SetFlags()
	s.Restart(t)
	harness.Equal(t, "id", s.ID(t), id)
}

func TestRemovalRightAfterARestartLeavesNoGap(t *testing.T) {
	c, shell := start(t, 3)
	s := c.Members[0]
	c.KillAll(t)
	s.LoseDisk(t)
	c.StartAll(t)
	wantVoters(t, shell, 3, s)
	_, afterRemoval, _ := strings.Cut(s.Log(t), removed)
	harness.Equal(t, "has waited after the removal", strings.Contains(afterRemoval, "waiting to join"), false)
}

func TestJoinDoesNotWaitForAHangingVoter(t *testing.T) {
	c, _ := start(t, 5)
	followers := c.Followers(t)
	followers[0].Pause(t)
	followers[1].LoseDisk(t)
	followers[1].Launch(t)
	followers[1].WaitForLog(t, joined)
}

func TestOldEtcdWithADeadVoterCostsNoFurtherVoter(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.5.21", 5)
	prepare(t, c)
	followers := c.Followers(t)
	followers[0].Kill(t)
	s := followers[1]
	s.LoseDisk(t)
	s.Launch(t)
	s.WaitForLog(t, "fewer than 4 voters answer")
	harness.Equal(t, "has removed its entry", strings.Contains(s.Log(t), removed), false)
}

func TestPeerURLsOfAnotherClusterChangeNothing(t *testing.T) {
	c, shell := start(t, 1)
	other := harness.StartAlone(t)
	// The cluster still lists an address that the other cluster has taken over.
	shell.Run(t, "castctl member add old --learner --peer-urls "+other.PeerURL())
	before := members(t, c.Members[0])
	s := c.Join(t, "--initial-cluster=other="+other.PeerURL())
	s.UseJoin(c.Members[0].URL())
	wantExit(t, s, "but the peer URLs of --initial-cluster lead to cluster")
	harness.Equal(t, "members", members(t, c.Members[0]), before)
}

func TestForgottenPeerURLAddsNoMember(t *testing.T) {
	c, _ := start(t, 1)
	founder := c.Members[0]
	s := c.Join(t, "--initial-cluster=m1="+founder.PeerURL(), "--initial-advertise-peer-urls=http://localhost:2380",
		"--listen-peer-urls="+strings.Replace(harness.FreeURL(), "127.0.0.1", "127.0.0.2", 1))
	s.UseJoin(founder.URL())
	wantExit(t, s, "set --initial-advertise-peer-urls")
}

func TestEmptiedLearnerAnnouncesThatItWillVote(t *testing.T) {
	c, shell := start(t, 1)
	s := c.Grow(t, 1, "--serve-as-learner")[0]
	s.LoseDisk(t)
	s.SetFlags()
	s.Launch(t)
	wantVoters(t, shell, 2, s)
	harness.Matches(t, s.Log(t), "will become a voter.*"+removed)
}

func TestAddedVoterLogsTheCommandThatStartsIt(t *testing.T) {
	c, shell := start(t, 1)
	s := c.Join(t)
	shell.Run(t, "castctl member add new --peer-urls "+s.PeerURL())
	s.UseJoin(c.Members[0].URL())
	s.Launch(t)
	s.WaitForLog(t, "a voter that has never started")
	s.Stop(t)
	flags := regexp.MustCompile(`as: castd ([^"]*)`).FindStringSubmatch(s.Log(t))[1]
	s.LeaveOutJoin()
	s.SetBootstrapFlags(strings.Fields(flags)...)
	s.Launch(t)
	wantVoters(t, shell, 2, s)
}

func TestEachAddressOfAnEndpointIsTried(t *testing.T) {
	c, shell := start(t, 1)
	names, s := harness.StartNameServer(t), c.Join(t)
	relay := startRelay(t, c.Members[0], func(_ string, forward func() error) error { return forward() })
	port := relay[strings.LastIndex(relay, ":"):]
	// The system puts 127.0.0.1 first, so the working relay gets the second address.
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = silent.Close() })
	silentPort := strings.TrimPrefix(silent.Addr().String(), "127.0.0.1")
	harness.StartProxyAt(t, "127.0.0.2"+silentPort, "127.0.0.1"+port)
	names.SetAddresses("store.test", netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("127.0.0.2"))
	s.UseNameServer(names)
	s.UseJoin("http://store.test" + silentPort)
	s.Launch(t)
	wantVoters(t, shell, 2, s)
}

func TestRegisteringMemberClosesClientConnections(t *testing.T) {
	t.Parallel()
	s := harness.PrepareCluster(t, 2).Members[0]
	s.UseJoin(harness.FreeURL())
	s.Launch(t)
	s.WaitForLog(t, "waiting to join")
	_, err := pb.NewKVClient(harness.Dial(t, s.Addr)).Range(harness.Context(t, limit), &pb.RangeRequest{}, grpc.WaitForReady(false))
	harness.Matches(t, fmt.Sprint(err), "Unavailable.*(EOF|reset|broken pipe)")
}

func TestDirectoryThatReplacesARunningMembersStaysUntouched(t *testing.T) {
	for _, dir := range []string{"data", "data/member/snap", "wal"} {
		t.Run(dir, func(t *testing.T) {
			t.Parallel()
			shell := harness.NewShell(t)
			s := harness.StartAlone(t, "--data-dir="+shell.Dir+"/data", "--wal-dir="+shell.Dir+"/wal", "--snapshot-count=5")
			s.Stop(t)
			shell.Run(t, "cp -a "+dir+" volume")
			s.Restart(t)
			s.RestartThrough(t, `exec unshare -rm "$@"`)
			s.KeepWriting(t, 1, 100_000, time.Millisecond)
			const list = "find volume -type f -exec md5sum {} + -o -print | sort"
			before := shell.Run(t, list).Stdout
			shell.Run(t, fmt.Sprintf("nsenter -t %d -U -m --preserve-credentials mount --bind $PWD/volume $PWD/%s", s.Pid(), dir))
			harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
			s.WaitForLog(t, "is no longer the directory that this member has opened")
			harness.Equal(t, "the volume", shell.Run(t, list).Stdout, before)
		})
	}
}
