// Package manual follows the guides of the manual on clusters that have a past and clients, and compares their output.
package manual

import (
	"fmt"
	"path/filepath"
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

// restore replaces all members with castds that have the data of a backup. The arguments are its file and further flags.
func (s *site) restore(arguments string) {
	s.t.Helper()
	for _, member := range s.Members {
		member.LoseDisk(s.t)
		member.UseBinary(harness.Binary())
	}
	chosen := s.shell.Run(s.t, s.guide(operations, "Restore a lost cluster", s.Members[0])[0].Commands).Stdout
	var steps []harness.Step
	for _, member := range s.Members {
		steps = s.guide(operations, "Restore a lost cluster", member, "restore backup.db", "restore "+arguments,
			"backup.db", strings.Fields(arguments)[0], "--name m1", "--name "+member.Name,
			"-urls http://10.0.0.1:2380", "-urls "+member.PeerURL(), "chown -R etcd:", "ls")
		steps[1].Commands = chosen + steps[1].Commands
		s.shell.Follow(s.t, steps[1])
	}
	s.StartAll(s.t)
	s.shell.FollowCheck(s.t, steps[2])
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
	s := start(t, harness.Binary())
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

func TestReplicaJoinsAndServes(t *testing.T) {
	s := start(t, harness.Binary())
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
	s := start(t, harness.Binary(), "--quota-backend-bytes=2000000")
	want := s.keysAt(s.Members[0])
	s.shell.Run(t, "while head -c 100000 /dev/zero | castctl put /backups/db; do :; done")
	s.shell.WaitFor(t, "castctl alarm list | grep NOSPACE")
	harness.Matches(t, s.shell.Try(t, "castctl lease grant 60").Stderr, `space exceeded\)\nHint: .*top --view prefixes.*discards`)
	s.shell.Follow(t, s.guide(operations, "Recover from a full store", s.Members[0])...)
	harness.Equal(t, "alarms", s.shell.Run(t, "castctl put key value >&2; castctl alarm list").Stdout, "")
	harness.Equal(t, "keys", s.keysAt(s.Members[0]), want)
}

func TestLostClusterReturnsFromItsBackup(t *testing.T) {
	s := start(t, harness.Binary())
	want := s.keysAt(s.Members[0])
	s.shell.Follow(t, s.guide(operations, "Back up", s.Members[0])...)
	s.shell.Run(t, "castctl del /app/ --prefix")
	s.restore("backup.db")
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

func TestConceptsShowWhatANewMemberAnswers(t *testing.T) {
	t.Parallel()
	shell := harness.StartCluster(t, 1).Shell(t, longTimeout)
	for _, heading := range []string{"Keys and revisions", "Compaction", "Leases"} {
		shell.Follow(t, harness.Guide(t, "docs/CONCEPTS.md", heading, "--rev 2\n", "--rev 2 || true\n")...)
	}
}

func TestMetricsAndHealthAnswerAsTheManualShows(t *testing.T) {
	t.Parallel()
	member, shell := harness.StartAlone(t), harness.NewShell(t)
	for _, heading := range []string{"Alerts and dashboard", "Health checks"} {
		shell.FollowCheck(t, harness.Guide(t, "docs/MONITORING.md", heading, "10.0.0.1:2381", member.MetricsAddr)[0])
	}
}
