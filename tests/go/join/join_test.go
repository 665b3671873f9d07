// Package join tests `castd join`.
package join

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	limit  = 2 * time.Minute
	joined = "joined the cluster as a voter"
)

func TestMain(m *testing.M) { harness.Main(m) }

// start founds a cluster with one key, whose members run `castd join` from their next start.
func start(t *testing.T, size int, flags ...string) (*harness.Cluster, *harness.Shell) {
	t.Parallel()
	c := harness.StartCluster(t, size, flags...)
	return c, prepare(t, c)
}

func prepare(t testing.TB, c *harness.Cluster, env ...string) *harness.Shell {
	for _, s := range c.Members {
		s.UseJoin(harness.URLs(c.Members...), env...)
	}
	shell := c.Shell(t, env...)
	shell.WaitFor(t, "castctl put key value")
	return shell
}

// members is the list of one member, which needs no quorum.
func members(t *testing.T, s *harness.Server) string {
	list, err := pb.NewClusterClient(s.Conn(t)).MemberList(harness.Context(t, limit), &pb.MemberListRequest{})
	harness.Fatal(t, err)
	return fmt.Sprint(list.Members)
}

func wantVoters(t *testing.T, shell *harness.Shell, count int, returned ...*harness.Server) {
	t.Helper()
	for _, s := range returned {
		s.WaitReady(t)
		shell.WaitFor(t, "ETCDCTL_ENDPOINTS="+s.URL()+" castctl get key | grep value")
	}
	harness.Matches(t, shell.Run(t, "castctl member list").Stdout, fmt.Sprintf(`^(\w+, started, [^\n]*, false\n){%d}$`, count))
}

func wantExit(t *testing.T, s *harness.Server, text string) {
	t.Helper()
	s.Launch(t)
	harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
	s.WaitForLog(t, text)
}

func TestEmptiedFollowerAndLeaderReturnWithNewIDs(t *testing.T) {
	c, shell := start(t, 3)
	s := c.Followers(t)[0]
	ids := map[uint64]bool{s.ID(t): true}
	for range 2 {
		s.LoseDisk(t)
		s.Launch(t)
		wantVoters(t, shell, 3, s)
		ids[s.ID(t)] = true
		c.MakeLeader(t, s)
	}
	harness.Equal(t, "different ids", len(ids), 3)
}

func TestJoinContinuesAfterAKillAtEachStep(t *testing.T) {
	c, shell := start(t, 3)
	s := c.Followers(t)[0]
	steps := [][2]string{{"joining", "openat"}, {"joining", "write"}, {"snap", "mkdir"}, {"snap", "fsync"}, {"wal", "mkdir"}, {"wal", "fsync"}, {"joining", "unlink"}}
	for _, step := range steps {
		s.LoseDisk(t)
		path := filepath.Join(s.DataDir(), "member", step[0])
		killed := shell.Try(t, fmt.Sprintf("strace -f -o trace -P %s -e inject=/^%s:signal=KILL timeout 100 etcd %s; true", path, step[1], strings.Join(s.Flags(), " ")))
		harness.Equal(t, fmt.Sprint("exit code at ", step), killed.Code, 128+9)
		s.Launch(t)
		wantVoters(t, shell, 3, s)
	}
}

func TestTwoOfThreeEmptiedChangeNothing(t *testing.T) {
	c, _ := start(t, 3)
	survivor := c.Members[0]
	survivor.WaitReady(t)
	before := members(t, survivor)
	for range 2 {
		c.Members[1].LoseDisk(t)
		c.Members[2].LoseDisk(t)
		c.Members[1].Launch(t)
		c.Members[2].Launch(t)
		for _, s := range c.Members[1:] {
			s.WaitForLog(t, "no endpoint lists the members")
			_, err := os.Stat(filepath.Join(s.DataDir(), "member/snap"))
			harness.Equal(t, "there is no store", os.IsNotExist(err), true)
		}
		if !survivor.Exited() {
			harness.Equal(t, "members", members(t, survivor), before)
			survivor.Kill(t)
		}
	}
}

func TestTwoMembersJoinAndReturnTogether(t *testing.T) {
	c, shell := start(t, 3)
	wantVoters(t, shell, 5, c.Grow(t, 2)...)
	c.Members[0].LoseDisk(t)
	c.Members[1].LoseDisk(t)
	c.Members[0].Launch(t)
	c.Members[1].Launch(t)
	wantVoters(t, shell, 5, c.Members[:2]...)
}

func TestCredentialsAreNeededOnlyWithoutData(t *testing.T) {
	c, _ := start(t, 3)
	c.Members[0].EnableAuth(t)
	c.KillAll(t)
	for _, s := range c.Members {
		s.UseJoin(harness.URLs(c.Members...), "ETCDCTL_USER=root:wrong")
	}
	c.StartAll(t)
	s := c.Members[2]
	s.LoseDisk(t)
	s.Launch(t)
	s.WaitForLog(t, "authentication failed")
	s.Stop(t)
	shell := prepare(t, c, "ETCDCTL_USER=root:x")
	s.Launch(t)
	s.WaitForLog(t, joined)
	wantVoters(t, shell, 3, s)
}

func TestMistakesRemoveNothing(t *testing.T) {
	c, shell := start(t, 3)
	s, witness := c.Members[0], c.Members[1]
	witness.WaitReady(t)
	before := members(t, witness)
	twin := c.Join(t, "--name=m1", "--initial-advertise-peer-urls="+s.PeerURL())
	twin.UseJoin(witness.URL())
	twin.Launch(t)
	twin.WaitForLog(t, "another member answers at")
	twin.Stop(t)

	s.Stop(t)
	for dir, text := range map[string]string{"wal": "snap has files of a member", "snap": "there is no checkpoint"} {
		shell.Run(t, fmt.Sprintf("mv %s/member/%s lost", s.DataDir(), dir))
		wantExit(t, s, text)
		shell.Run(t, fmt.Sprintf("rm -rf %s/member/%s; mv lost %[1]s/member/%s", s.DataDir(), dir))
	}
	s.SetFlags("--data-dir=" + s.DataDir() + "/below")
	wantExit(t, s, "data has files of a member")
	for flag, text := range map[string]string{
		"--name=other": "match this member only in part",
		"--initial-advertise-peer-urls=" + harness.FreeURL(): "missing from --initial-advertise-peer-urls",
		"--serve-as-learner":                         "is a voter",
		"--force-new-cluster":                        "never founds",
		"--initial-cluster=m1=" + s.PeerURL():        "needs another member",
		"--endpoints=":                               "needs --endpoints",
		"--endpoints=" + harness.StartAlone(t).URL(): "the endpoints belong to cluster",
	} {
		s.LoseDisk(t)
		s.SetFlags(flag)
		wantExit(t, s, text)
	}
	harness.Equal(t, "members", members(t, witness), before)
}

func TestReturnedVolumeExplainsItsOldID(t *testing.T) {
	c, shell := start(t, 3)
	s := c.Members[0]
	s.Stop(t)
	shell.Run(t, "mv "+s.DataDir()+" volume")
	s.Restart(t)
	s.LoseDisk(t)
	shell.Run(t, "mv volume "+s.DataDir())
	wantExit(t, s, "to return with a new id")
}

func TestJoinWaitsForTheLearnerLimitUnderAnAlarm(t *testing.T) {
	c, shell := start(t, 3)
	replica, s := c.Grow(t, 1, "--serve-as-learner")[0], c.Members[0]
	replica.WaitForLog(t, "or no voter can join")
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: s.ID(t), Alarm: pb.AlarmType_NOSPACE}
	_, err := pb.NewMaintenanceClient(s.Conn(t)).Alarm(harness.Context(t, limit), alarm)
	harness.Fatal(t, err)
	s.LoseDisk(t)
	s.Launch(t)
	s.WaitForLog(t, "--max-learners allows no more learners: it is 1 at this member")
	s.WaitForLog(t, fmt.Sprintf("%x at %s", replica.ID(t), replica.PeerURL()))
	shell.WaitFor(t, fmt.Sprintf("ETCDCTL_ENDPOINTS=%s castctl member remove %x", c.Members[1].URL(), replica.ID(t)))
	wantVoters(t, shell, 3, s)
}

func TestJoinWithAConfigurationFileUnderEtcd(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.5", 3)
	s := c.Members[0]
	var file strings.Builder
	sections := map[string][]string{}
	for _, flag := range s.Flags() {
		name, value, _ := strings.Cut(flag[2:], "=")
		if own, isPeer := strings.CutPrefix(name, "peer-"); strings.HasSuffix(name, "-file") {
			section := map[bool]string{true: "peer", false: "client"}[isPeer]
			sections[section] = append(sections[section], own+": "+value)
		} else if value != "" {
			fmt.Fprintf(&file, "%s: %s\n", name, value)
		}
	}
	for section, fields := range sections {
		fmt.Fprintf(&file, "%s-transport-security: {%s}\n", section, strings.Join(fields, ", "))
	}
	shell := prepare(t, c)
	harness.Fatal(t, os.WriteFile(shell.Dir+"/config", []byte(file.String()), 0o600))
	s.LoseDisk(t)
	s.SetFlags("--config-file=" + shell.Dir + "/config")
	s.Launch(t)
	wantVoters(t, shell, 3, s)
}

// BenchmarkEmptiedFollower measures the return of a member with 100 MB, under writes. Use it with -benchtime 1x.
func BenchmarkEmptiedFollower(b *testing.B) {
	c := harness.StartCluster(b, 3)
	prepare(b, c)
	followers, ctx := c.Followers(b), harness.Context(b, limit)
	kv := pb.NewKVClient(followers[1].Conn(b))
	for key := range 10_000 {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: fmt.Append(nil, key), Value: make([]byte, 10_000)})
		harness.Fatal(b, err)
	}
	followers[0].LoseDisk(b)
	b.ResetTimer()
	followers[0].Launch(b)
	for !strings.Contains(followers[0].Log(b), joined) {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("during")})
		harness.Fatal(b, err)
	}
	b.StopTimer()
}
