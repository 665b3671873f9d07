package manual

import (
	"fmt"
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
	m3.UseBinary(harness.Binary())
	m3.Launch(s.t)
	m3.WaitForLog(s.t, "quarantined:")
	return m3
}

const (
	quarantine = "docs/QUARANTINE.md"
	// wrongMajority is what the guide's comparison prints if m3 has the right value.
	wrongMajority = `- "/app/x" "RIGHT" version 1\n\+ "/app/x" "WRONG" version 1\n`
)

// The steps of the main guide.
const (
	findMember = iota
	saveMember
	compareKeys
	repairKey
)

func (s *site) step(number int) harness.Step {
	return s.guide(quarantine, "Find and replace the member", s.Members[2])[number]
}

// compare checks that the comparison of quarantined.db with m1 prints the pattern.
func (s *site) compare(pattern string) {
	s.t.Helper()
	s.shell.FollowCheck(s.t, s.step(compareKeys))
	harness.Matches(s.t, s.shell.Run(s.t, s.step(compareKeys).Commands).Stdout, pattern)
}

// join follows the guide 'Replace a member' up to its check, and returns a function that stops the new member.
func (s *site) join(member *harness.Server) (stop func()) {
	s.t.Helper()
	steps := s.guide(operations, "Replace a member", member)
	s.shell.Follow(s.t, steps[0])
	return s.shell.FollowStart(s.t, steps[1])
}

// replace follows the whole guide.
func (s *site) replace(member *harness.Server) {
	s.t.Helper()
	s.join(member)
	s.shell.FollowCheck(s.t, s.guide(operations, "Replace a member", member)[2])
}

func (s *site) waitUntilM3HasCaughtUp() {
	s.t.Helper()
	s.shell.WaitFor(s.t, `castctl top --count 1 -w json | grep '"name":"m3"[^{]*"lag":0,'`)
}

// waitForHashes waits until step 1 of the guide shows these numbers of members for each hash, in ascending order.
func (s *site) waitForHashes(counts string) {
	s.t.Helper()
	step := s.step(findMember)
	s.shell.FollowCheck(s.t, step)
	s.shell.WaitFor(s.t, fmt.Sprintf("{ %s} | cut -d, -f2 | sort | uniq -c | sort -n | cut -c7 | xargs | grep -x '%s'", step.Commands, counts))
}

func TestMemberThatDiffersIsSavedAndReplaced(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	want := s.keysAt(s.Members[0])
	m3 := s.quarantineM3(s.Members[2])
	s.waitForHashes("1 2")
	s.shell.Follow(t, s.step(saveMember))
	// The client that keeps writing adds no key under the first heading.
	s.compare(`^Different at the file's revision: 1\n- "/app/x" "WRONG" version 1\n\+ "/app/x" "RIGHT" version 1\n(Written since|$)`)

	m3.Stop(t)
	s.replace(m3)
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
	s.shell.Follow(t, s.guide(quarantine, heading, m3)...)
	m3.Launch(t)
	m3.WaitForLog(t, "the quarantine has ended")
	s.compare(wrongMajority)
}

func TestComparisonShowsKeysThatOnlyTheMajorityHasDeleted(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	s.quarantineM3(s.Members[:2]...)
	s.stopWriting()
	// The deletion has a revision that m3 has not reached.
	s.shell.WaitFor(t, `printf 'value("/app/x") = "WRONG"\n\ndel /app/1\n\n\n' | castctl txn --endpoints `+s.Members[0].URL())
	s.shell.Follow(t, s.step(saveMember))
	s.compare(wrongMajority + `Written since by clients: 1\n- "/app/1" "17"`)
}

func TestWrongMajorityIsRepairedAndTheMemberReplaced(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.5"))
	m1, m3 := s.Members[0], s.quarantineM3(s.Members[:2]...)
	s.shell.Follow(t, s.step(saveMember))
	s.compare(wrongMajority)
	s.shell.Follow(t, s.step(repairKey))
	want := s.keysAt(m1)
	harness.Matches(t, want, `"Key" : "/app/x"[^L]*"Value" : "RIGHT"\n`)

	// etcd 3.5 still has its whole log, from which the new member rebuilds a history without the damage.
	m3.Stop(t)
	stop := s.join(m3)
	s.shell.WaitFor(t, "grep quarantined: server.log")
	m1.Stop(t)
	m1.UseBinary(harness.Binary())
	m1.Restart(t)
	s.shell.WaitFor(t, fmt.Sprintf("castctl move-leader %x", m1.ID(t)))
	stop()
	s.replace(m3)
	s.waitForHashes("3")
	harness.Equal(t, "keys", s.keysAt(m3), want)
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
	s.waitUntilM3HasCaughtUp()
	keep := s.guide(quarantine, "Keep the member's data", m3)
	harness.Matches(t, s.shell.Run(t, keep[0].Commands).Stdout, wrongMajority+`\+ "/guarded" "acknowledged" version 1\n$`)

	s.restore("member.db")
	s.shell.Follow(t, keep[1])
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
	s.shell.Follow(t, s.guide(quarantine, "Lift a quarantine", m3)...)
	m3.RestartWith(t, "--force-new-cluster")
	for _, member := range s.Members[:2] {
		s.shell.Follow(t, s.guide(operations, "Replace a member", member)[0])
		member.UseJoin(m3.URL())
		member.Restart(t)
		harness.Equal(t, "keys", s.keysAt(member), want)
	}
}
