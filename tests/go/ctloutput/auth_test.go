package ctloutput

import (
	_ "embed"
	"testing"

	"castd.test/conformance/harness"
)

//go:embed steps_auth.txt
var authStepsText string

func TestAuthOutputOfEtcdctl34EqualsThatOfEtcd(t *testing.T) {
	t.Parallel()
	compareAuth(t, harness.Reference(t, "etcdctl-3.4"))
}

func TestAuthOutputOfEtcdctl37EqualsThatOfEtcd(t *testing.T) {
	t.Parallel()
	compareAuth(t, harness.Reference(t, "etcdctl-3.7"))
}

func compareAuth(t *testing.T, etcdctl string) {
	t.Helper()
	steps, err := parse(authStepsText)
	harness.Fatal(t, err)
	reference := harness.StartReference(t)
	theirs, want := runAll(t, etcdctl, reference, steps)
	reference.Kill(t)
	server := harness.StartAt(t, reference)
	ours, got := runAll(t, etcdctl, server, steps)
	comparison{t, "steps_auth.txt", steps, false}.check(ours, got, theirs, want)
}
