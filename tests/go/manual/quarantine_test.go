package manual

import (
	"fmt"
	"slices"
	"testing"

	"castd.test/conformance/harness"
)

// quarantineM3 damages /app/x at some members, which run etcd, and then moves m3 to castd.
func (s *site) quarantineM3(damaged ...*harness.Server) *harness.Server {
	s.t.Helper()
	m3 := s.Members[2]
	// A member that lagged would get the leader's data as a snapshot.
	s.keysAt(m3)
	for _, member := range damaged {
		member.WaitReady(s.t)
		member.Stop(s.t)
		member.DamageEtcd(s.t, "RIGHT", "WRONG")
		member.Restart(s.t)
	}
	m3.Stop(s.t)
	m3.UseBinary(castd())
	m3.Launch(s.t)
	m3.WaitForLog(s.t, "quarantined:")
	return m3
}

// compareKeys checks that the comparison of quarantined.db with m1 prints these lines.
func (s *site) compareKeys(lines string, replacements ...string) {
	s.t.Helper()
	// diff fails when it finds a difference.
	own := []string{"127.0.0.1:12379", harness.FreeAddr(), "127.0.0.1:12380", harness.FreeAddr(), "diff --text", "! diff --text"}
	steps := s.guide(operations, "Compare the keys of a member", s.Members[2], slices.Concat(own, replacements)...)
	defer s.shell.FollowStart(s.t, steps[0])()
	steps[1].Output += lines
	s.shell.FollowCheck(s.t, steps[1])
}

// waitForHashes waits until step 1 of the guide shows these numbers of members for each hash, in ascending order.
func (s *site) waitForHashes(counts string) {
	s.t.Helper()
	step := s.guide(operations, "Quarantine", s.Members[2])[0]
	s.shell.FollowCheck(s.t, step)
	s.shell.WaitFor(s.t, fmt.Sprintf("{ %s} | cut -d, -f2 | sort | uniq -c | sort -n | cut -c7 | xargs | grep -x '%s'", step.Commands, counts))
}

func TestMemberThatDiffersIsSavedAndReplaced(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	want := s.keysAt(s.Members[0])
	m3 := s.quarantineM3(s.Members[2])
	s.waitForHashes("1 2")
	s.shell.Follow(t, s.guide(operations, "Quarantine", m3)[1])
	s.compareKeys("-WRONG\n+RIGHT\n")

	m3.Stop(t)
	replace := s.guide(operations, "Replace a member", m3)
	s.shell.Follow(t, replace[0])
	s.shell.FollowStart(t, replace[1])
	s.shell.Follow(t, replace[2])
	s.waitForHashes("3")
	harness.Equal(t, "keys", s.keysAt(m3), want)
}

func TestStoppedMemberIsSavedBeforeTheLeaderOverwritesIt(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"), "--snapshot-count=20", "--snapshot-catchup-entries=20")
	s.stopWriting()
	m3 := s.quarantineM3(s.Members[:2]...)
	m3.Stop(t)
	const heading = "If the quarantined member is stopped"
	harness.Matches(t, s.shell.Try(t, "castutl export --in-place --data-dir "+m3.DataDir()).Stderr, heading)
	s.shell.WaitFor(t, "for i in {1..130}; do castctl put /other $i; done")
	s.shell.Follow(t, s.guide(operations, heading, m3)...)
	m3.Launch(t)
	m3.WaitForLog(t, "the quarantine has ended")
	s.compareKeys("-RIGHT\n+WRONG\n")
}

func TestRightMemberOverrulesAWrongMajority(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	want := s.keysAt(s.Members[0])
	m3 := s.quarantineM3(s.Members[:2]...)
	s.stopWriting()
	// This transaction succeeds only at the majority, so the revision of m3 falls behind.
	s.shell.WaitFor(t, `printf 'value("/app/x") = "WRONG"\n\nput /guarded acknowledged\n\n\n' | castctl txn | grep SUCCESS`)
	s.shell.WaitFor(t, "castctl put /last v")
	s.waitForHashes("1 2")
	s.shell.WaitFor(t, `castctl top --count 1 -w json | grep '"name":"m3"[^{]*"lag":0,'`)
	s.shell.Follow(t, s.guide(operations, "Keep the data of a quarantined member", m3)...)
	s.compareKeys("-RIGHT\n+WRONG\n+/guarded\n+acknowledged\n", `--rev "$revision"`, "")

	s.restore("quarantined.db --bump-revision 1000000000 --mark-compacted")
	for _, member := range s.Members {
		harness.Equal(t, "keys", s.keysAt(member), want)
	}
	s.shell.WaitFor(t, "castctl get /last | grep -x v")
}

func TestQuarantinedSurvivorFoundsTheClusterAgain(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	want := s.keysAt(s.Members[0])
	m3 := s.quarantineM3(s.Members[:2]...)
	s.KillAll(t)
	s.shell.Follow(t, s.guide(operations, "Lift a quarantine", m3)...)
	m3.RestartWith(t, "--force-new-cluster")
	for _, member := range s.Members[:2] {
		s.shell.Follow(t, s.guide(operations, "Replace a member", member)[0])
		member.UseJoin(m3.URL())
		member.Restart(t)
		harness.Equal(t, "keys", s.keysAt(member), want)
	}
}
