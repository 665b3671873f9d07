package ctloutput

import (
	_ "embed"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

//go:embed steps.txt
var stepsText string

func TestMain(m *testing.M) { harness.Main(m) }

// runAll runs every step against one server.
func runAll(t *testing.T, etcdctl string, s *harness.Server, steps []step) (*runner, []result) {
	t.Helper()
	r := &runner{etcdctl: etcdctl, addr: s.Addr, captured: map[string]string{}}
	return r, r.runAll(t, steps, s.Version())
}

func (r *runner) runAll(t *testing.T, steps []step, on string) []result {
	t.Helper()
	results := make([]result, len(steps))
	for i, step := range steps {
		out, err := r.run(step)
		if err != nil {
			t.Errorf("line %d [%s] on %s: %v", step.line, step.name, on, err)
		}
		results[i] = out
	}
	return results
}

func TestOutputEqualsThatOfEtcd34(t *testing.T) {
	t.Parallel()
	etcdctl, etcd := harness.Reference(t, "etcdctl-3.4"), harness.Etcd(t, "3.4")
	steps, err := parse(stepsText)
	harness.Fatal(t, err)
	reference := harness.StartBinary(t, etcd)
	theirs, want := runAll(t, etcdctl, reference, steps)
	reference.Kill(t)
	server := harness.StartAt(t, reference)
	ours, got := runAll(t, etcdctl, server, steps)
	comparison{t, "steps.txt", steps, !server.IsOlderThan("3.5")}.check(ours, got, theirs, want)
}

// comparison compares the results of the same steps on two servers.
type comparison struct {
	*testing.T
	file  string
	steps []step
	// expectNewer is true if the server under test must give each step's newerOutput.
	expectNewer bool
}

func (c comparison) check(ours *runner, got []result, theirs *runner, want []result) {
	for i, s := range c.steps {
		c.Run(s.name, func(t *testing.T) {
			where := fmt.Sprintf("%s:%d: etcdctl %s: ", c.file, s.line, strings.Join(s.words, " "))
			if want[i].timeout != "" {
				t.Errorf("%setcd timed out: %s: %s", where, want[i].timeout, want[i].stdout)
			}
			if s.newerOutput != nil && c.expectNewer {
				if !s.newerOutput.MatchString(got[i].stdout) {
					t.Errorf("%sstdout: got %q, want a match of %s", where, got[i].stdout, s.newerOutput)
				}
			} else {
				harness.Equal(t, where+"stdout", fmt.Sprintf("%q", s.sortLines(ours.normalise(got[i].stdout))), fmt.Sprintf("%q", s.sortLines(theirs.normalise(want[i].stdout))))
			}
			harness.Equal(t, where+"stderr", s.sortLines(ours.normalise(got[i].stderr)), s.sortLines(theirs.normalise(want[i].stderr)))
			harness.Equal(t, where+"exit", got[i].exit, want[i].exit)
		})
	}
	c.Logf("%d commands compared", len(c.steps))
}

// throughput matches the report of `check perf` if any write has succeeded.
var throughput = regexp.MustCompile(`Throughput (is|too low:) [1-9][0-9]* writes/s`)

// The verdict on speed is ignored, because on a busy machine etcd fails it too.
func TestCheckPerfReportsNoErrors(t *testing.T) {
	if testing.Short() {
		t.Skip("takes a minute")
	}
	cmd := exec.Command(harness.Reference(t, "etcdctl-3.4"), "check", "perf", "--load=s")
	cmd.Env = []string{"ETCDCTL_API=3", "ETCDCTL_ENDPOINTS=" + harness.StartAlone(t).Addr}
	output, err := cmd.CombinedOutput()
	if !throughput.Match(output) || strings.Contains(strings.ToLower(string(output)), "error") {
		t.Errorf("check perf ended with %v:\n%s", err, output)
	}
}
