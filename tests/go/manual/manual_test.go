// Package manual follows the guides of the manual on clusters that have a past and clients, and compares their output.
package manual

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

const (
	operations = "docs/OPERATIONS.md"
	// Other suites keep the machine busy.
	longTimeout = "ETCDCTL_COMMAND_TIMEOUT=30s"
)

func TestMain(m *testing.M) { harness.Main(m) }

// A site is a cluster whose members stand for 10.0.0.1, 10.0.0.2 and so on.
type site struct {
	*harness.Cluster
	t           *testing.T
	shell       *harness.Shell
	stopWriting func()
}

// start returns three members with history, a compaction, a lease and a user, and a client that keeps writing at m2.
func start(t *testing.T, program string, flags ...string) *site {
	t.Parallel()
	c := harness.StartClusterOf(t, program, 3, flags...)
	c.Members[0].WaitForOwnVersion(t, time.Minute)
	s := &site{Cluster: c, t: t, shell: c.Shell(t, longTimeout)}
	s.shell.Run(t, `for i in {1..20}; do castctl put /app/$((i % 8)) $i; done; castctl del /app/0; castctl compact 10
castctl put /app/leased v --lease "$(castctl lease grant 3600 | cut -d' ' -f2)"; castctl user add ann:x; castctl put /app/x RIGHT`)
	s.stopWriting = c.Members[1].KeepWriting(t, 1, 10, 50*time.Millisecond)
	return s
}

func castd() string { return os.Getenv(harness.BinaryEnv) }

// guide returns the steps for the machine of a member.
func (s *site) guide(page, heading string, on *harness.Server, replacements ...string) []harness.Step {
	s.t.Helper()
	replacements = append(replacements, "/var/lib/etcd/default", on.DataDir())
	for i, member := range s.Members {
		host := fmt.Sprint("10.0.0.", i+1)
		replacements = append(replacements, host+":2379", member.Addr, host+":2380", member.PeerAddr)
	}
	return harness.Guide(s.t, page, heading, replacements...)
}

func (s *site) keysAt(member *harness.Server) string {
	s.t.Helper()
	get := "castctl get /app/ --prefix -w fields --endpoints " + member.URL() + " | sed -n '/\"Key\"/,$p'"
	s.shell.WaitFor(s.t, get)
	return s.shell.Run(s.t, get).Stdout
}

func TestMemberMovesFromEtcdAndBack(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	m1, want := s.Members[0], s.keysAt(s.Members[0])
	steps := s.guide("docs/MIGRATION.md", "Replace the members", m1)
	for i := range steps[1:] {
		steps[i+1].Commands = steps[0].Commands + steps[i+1].Commands
	}
	backup, check, startCastd, top := steps[1], steps[2], steps[3], steps[4]
	s.shell.Follow(t, backup, check)
	m1.Stop(t)
	stopCastd := s.shell.FollowStart(t, startCastd)
	// The page shows m3 as the leader. Each attempt moves the leadership, since a busy machine can cause an election.
	top.Commands = fmt.Sprintf("castctl move-leader %x\n", s.Members[2].ID(t)) + top.Commands
	s.shell.FollowCheck(t, top)
	harness.Equal(t, "keys in castd", s.keysAt(m1), want)

	back := s.guide("docs/MIGRATION.md", "Move back to etcd", m1)
	stopCastd()
	s.shell.Follow(t, back[0])
	m1.Restart(t)
	s.shell.FollowCheck(t, back[1])
	harness.Equal(t, "keys in etcd", s.keysAt(m1), want)
}

func TestDowngradedClusterMovesToEtcd36MemberByMember(t *testing.T) {
	s := start(t, castd())
	want := s.keysAt(s.Members[0])
	s.shell.WaitFor(t, "castctl downgrade enable 3.6")
	s.WaitForVersion(t, "3.6")
	for _, member := range s.Members {
		steps := s.guide("docs/MIGRATION.md", "Move back to etcd", member)
		member.Stop(t)
		s.shell.Follow(t, steps[0])
		member.UseBinary(harness.Etcd(t, "3.6"))
		member.Restart(t)
		s.shell.FollowCheck(t, steps[1])
		harness.Equal(t, "keys", s.keysAt(member), want)
	}
}

func TestMemberThatDiffersIsSavedAndReplaced(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	m3, want := s.Members[2], s.keysAt(s.Members[2])
	m3.Stop(t)
	m3.DamageEtcd(t, "RIGHT", "WRONG")
	m3.UseBinary(castd())
	m3.Launch(t)
	steps, replace := s.guide(operations, "Quarantine", m3), s.guide(operations, "Replace a member", m3)
	compare, save := steps[0], steps[1]
	// Prints the number of members for each hash.
	hashes := "{ " + compare.Commands + "} | cut -d, -f2 | sort | uniq -c | sort -n | cut -c7 | xargs"
	m3.WaitForLog(t, "quarantined:")
	compare.Commands += "echo $revision >revision"
	s.shell.FollowCheck(t, compare)
	s.shell.WaitFor(t, hashes+" | grep -x '1 2'")
	s.shell.Follow(t, save)
	ports := []string{"127.0.0.1:12379", harness.FreeAddr(), "127.0.0.1:12380", harness.FreeAddr()}
	keys := s.guide(operations, "Compare the keys of a member", m3, ports...)
	stopCopy := s.shell.FollowStart(t, keys[0])
	// diff fails when it finds a difference.
	keys[1].Commands = "revision=$(<revision)\n" + strings.Replace(keys[1].Commands, "diff", "! diff", 1)
	s.shell.Follow(t, keys[1])
	stopCopy()

	m3.Stop(t)
	s.shell.Follow(t, replace[0])
	s.shell.FollowStart(t, replace[1])
	s.shell.Follow(t, replace[2])
	s.shell.WaitFor(t, hashes+" | grep -x 3")
	harness.Equal(t, "keys", s.keysAt(m3), want)
}

func TestRightMemberOverrulesAWrongMajority(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	right := s.Members[0]
	for _, member := range s.Members[1:] {
		member.WaitReady(t)
		member.Stop(t)
		member.DamageEtcd(t, "RIGHT", "WRONG")
		member.Restart(t)
	}
	right.Stop(t)
	right.UseBinary(castd())
	right.Launch(t)
	right.WaitForLog(t, "quarantined:")

	s.shell.WaitFor(t, "castctl put /app/last v --endpoints "+s.Members[1].URL())
	want := strings.Replace(s.keysAt(s.Members[1]), "WRONG", "RIGHT", 1)
	s.stopWriting()
	s.shell.WaitFor(t, `castctl top --count 1 -w json | grep '"name":"m1"[^{]*"lag":0,'`)
	for _, member := range slices.Backward(s.Members) {
		member.Stop(t)
	}
	s.shell.Follow(t, s.guide(operations, "Keep the data of a quarantined member", right)...)
	right.RestartWith(t, "--force-new-cluster")
	for _, member := range s.Members[1:] {
		s.shell.Follow(t, s.guide(operations, "Replace a member", member)[0])
		member.UseJoin(right.URL())
		member.Restart(t)
		harness.Equal(t, "keys", s.keysAt(member), want)
	}
}

func TestReplicaJoinsAndServes(t *testing.T) {
	s := start(t, castd())
	for _, member := range s.Members {
		member.Stop(t)
		member.RestartWith(t, "--max-learners=2")
	}
	replica := s.Join(t)
	steps := s.guide("docs/FANOUT.md", "Add a replica", replica)
	s.shell.FollowStart(t, steps[0])
	s.shell.FollowCheck(t, steps[1])
	harness.Equal(t, "keys", s.keysAt(replica), s.keysAt(s.Members[0]))
}

func TestFullStoreAcceptsPutsAgain(t *testing.T) {
	s := start(t, castd(), "--quota-backend-bytes=2000000")
	want := s.keysAt(s.Members[0])
	s.shell.Run(t, "while head -c 100000 /dev/zero | castctl put /backups/db; do :; done")
	s.shell.WaitFor(t, "castctl alarm list | grep NOSPACE")
	harness.Matches(t, s.shell.Try(t, "castctl lease grant 60").Stderr, `space exceeded\)\nHint: .*top --view prefixes.*discards`)
	s.shell.Follow(t, s.guide(operations, "Recover from a full store", s.Members[0])...)
	harness.Equal(t, "alarms", s.shell.Run(t, "castctl put key value >&2; castctl alarm list").Stdout, "")
	harness.Equal(t, "keys", s.keysAt(s.Members[0]), want)
}

func TestLostClusterReturnsFromItsBackup(t *testing.T) {
	s := start(t, castd())
	want := s.keysAt(s.Members[0])
	s.shell.Follow(t, s.guide(operations, "Back up", s.Members[0])...)
	s.shell.Run(t, "castctl del /app/ --prefix")
	var steps []harness.Step
	for _, member := range s.Members {
		member.LoseDisk(t)
	}
	for _, member := range s.Members {
		steps = s.guide(operations, "Restore a lost cluster", member)
		own := strings.NewReplacer("--name m1", "--name "+member.Name, "-urls "+s.Members[0].PeerURL(), "-urls "+member.PeerURL(),
			"chown -R etcd:", "ls")
		steps[0].Commands = own.Replace(steps[0].Commands)
		s.shell.Follow(t, steps[0])
	}
	s.StartAll(t)
	s.shell.FollowCheck(t, steps[1])
	harness.Equal(t, "keys", s.keysAt(s.Members[2]), want)
}

func TestMemberGetsTLSAndUsers(t *testing.T) {
	t.Parallel()
	client, peer, shell := harness.FreeAddr(), harness.FreeAddr(), harness.NewShell(t, longTimeout, "ETCD_BCRYPT_COST=4")
	repository, err := filepath.Abs("../../..")
	harness.Fatal(t, err)
	tls := harness.Guide(t, "docs/SECURITY.md", "Set up TLS", "scripts/", repository+"/scripts/", "/var/lib/castd", "data",
		"10.0.0.1:2379", client, "10.0.0.1:2380", peer)
	shell.Follow(t, tls[0])
	shell.FollowStart(t, tls[1])
	shell.FollowCheck(t, tls[2])
	passwords := []string{"add root", "add root:x", "add alice", "add alice:x", "--user alice", "--user alice:x"}
	for _, step := range harness.Guide(t, "docs/SECURITY.md", "Set up users and roles", passwords...) {
		step.Commands = tls[2].Commands + step.Commands
		shell.Follow(t, step)
	}
}
