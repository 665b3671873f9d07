package manual

import (
	"fmt"
	"testing"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/client/v3/concurrency"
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

// keyLine returns the line that the guide's diff prints for a key without a lease. Step.Check ignores the version's number.
func keyLine(side, key, value string) string {
	return fmt.Sprintf(`%s "Key" : %q "Version" : 1 "Value" : %q "Lease" : 0`+"\n", side, key, value)
}

var wrongMajority = keyLine("<", "/app/x", "RIGHT") + keyLine(">", "/app/x", "WRONG")

// compareKeys starts a copy of quarantined.db, and checks that its comparison with m1 prints these lines.
// It returns the comparison, which can be repeated until the copy is stopped.
func (s *site) compareKeys(lines string) (comparison harness.Step, stopCopy func()) {
	s.t.Helper()
	// diff fails when it finds a difference.
	own := []string{"127.0.0.1:12379", harness.FreeAddr(), "127.0.0.1:12380", harness.FreeAddr(), "diff copy", "! diff copy"}
	steps := s.guide(operations, "Compare the keys of a member", s.Members[2], own...)
	stopCopy = s.shell.FollowStart(s.t, steps[0])
	steps[1].Output += lines
	s.shell.FollowCheck(s.t, steps[1])
	return steps[1], stopCopy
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
	s.compareKeys(keyLine("<", "/app/x", "WRONG") + keyLine(">", "/app/x", "RIGHT"))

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
	s.shell.Follow(t, s.guide(operations, heading, m3)...)
	m3.Launch(t)
	m3.WaitForLog(t, "the quarantine has ended")
	s.compareKeys(wrongMajority)
}

func TestKeyWhoseLeaseExpiresInTheCopyIsNoDifference(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	m3 := s.quarantineM3(s.Members[:2]...)
	s.stopWriting()
	client := s.Members[0].SingleClient(t)
	session, err := concurrency.NewSession(client, concurrency.WithTTL(10))
	harness.Fatal(t, err)
	s.shell.WaitFor(t, fmt.Sprintf("castctl put /lock held --lease %x", session.Lease()))
	s.waitUntilM3HasCaughtUp()
	s.shell.Follow(t, s.guide(operations, "Quarantine", m3)[1])
	comparison, _ := s.compareKeys(wrongMajority)
	s.shell.WaitFor(t, comparison.Commands+"castctl --endpoints $copy get /lock -w fields | grep '^.Count. : 0'")
	s.shell.Follow(t, comparison)
	harness.Equal(t, "differing keys", s.shell.Try(t, "diff copy.txt majority.txt | grep -c Key").Stdout, "2\n")
}

func TestComparisonShowsKeysThatOnlyTheMajorityHasDeleted(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.6"))
	m3 := s.quarantineM3(s.Members[:2]...)
	s.stopWriting()
	// The deletion has a revision that m3 has not reached.
	s.shell.WaitFor(t, `printf 'value("/app/x") = "WRONG"\n\ndel /app/1\n\n\n' | castctl txn --endpoints `+s.Members[0].URL())
	s.shell.Follow(t, s.guide(operations, "Quarantine", m3)[1])
	s.compareKeys(keyLine("<", "/app/1", "17") + wrongMajority)
}

func TestWrongMajorityIsRepairedAndTheMemberReplaced(t *testing.T) {
	s := start(t, harness.Etcd(t, "3.5"))
	m1, m3 := s.Members[0], s.quarantineM3(s.Members[:2]...)
	s.shell.Follow(t, s.guide(operations, "Quarantine", m3)[1])
	comparison, stopCopy := s.compareKeys(wrongMajority)
	repair := s.guide(operations, "Repair keys at the majority", m3)[0]
	repair.Commands = comparison.Commands + repair.Commands
	s.shell.FollowCheck(t, repair)
	stopCopy()
	want := s.keysAt(m1)
	harness.Matches(t, want, `"Key" : "/app/x"[^L]*"Value" : "RIGHT"\n`)

	// etcd 3.5 still has its whole log, from which the new member rebuilds a history without the damage.
	m3.Stop(t)
	stop := s.join(m3)
	s.shell.WaitFor(t, "grep quarantined: server.log")
	m1.Stop(t)
	m1.UseBinary(castd())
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
	keep := s.guide(operations, "Keep the data of a quarantined member", m3)
	s.shell.Follow(t, keep[0])
	_, stopCopy := s.compareKeys(wrongMajority + keyLine(">", "/guarded", "acknowledged"))
	stopCopy()

	s.restore("quarantined.db --bump-revision 1000000000 --mark-compacted")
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
	s.shell.Follow(t, s.guide(operations, "Lift a quarantine", m3)...)
	m3.RestartWith(t, "--force-new-cluster")
	for _, member := range s.Members[:2] {
		s.shell.Follow(t, s.guide(operations, "Replace a member", member)[0])
		member.UseJoin(m3.URL())
		member.Restart(t)
		harness.Equal(t, "keys", s.keysAt(member), want)
	}
}
