package releaseddata

import (
	"testing"

	"castd.test/conformance/harness"
)

func TestDeepTransactionThatEndedItsReleaseIsApplied(t *testing.T) {
	t.Parallel()
	_, shell := startFrom(t, "faults/0e5d8ca-deep-transaction")
	harness.Equal(t, "pairs", shell.Run(t, "castctl get '' --prefix").Stdout, "deep\nvalue\n")
}

func TestUpdateOfMemberZeroThatEndedItsReleaseIsApplied(t *testing.T) {
	t.Parallel()
	_, shell := startFrom(t, "faults/ea0acc4-member-zero")
	harness.Matches(t, shell.Run(t, "castctl put k v -w json").Stdout, `"revision":2,`)
}

// etcd creates the directories of users and roles by paths with a slash at the end.
func TestV2RoleThatAReleaseImportedSurvivesTheWayBack(t *testing.T) {
	t.Parallel()
	s, shell := startFrom(t, "faults/ea0acc4-v2-role", "--enable-v2")
	run(t, "tar", "-xJf", "testdata/faults/ea0acc4-v2-role.tar.xz", "-C", shell.Dir, "backup.db")
	shell.Run(t, "castutl snapshot restore backup.db --data-dir restored")
	s.Stop(t)
	shell.Run(t, "castutl export --in-place --data-dir "+s.DataDir())
	s.UseBinary(harness.Etcd(t, "3.5"))
	s.Restart(t)
	roles, err := s.Get("/v2/auth/roles")
	harness.Fatal(t, err)
	harness.Matches(t, roles.Body, `"role":"reader"`)
}
