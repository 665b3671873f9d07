package ctloutput

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// ownWords are the steps whose error texts castctl writes in its own words: those about the
// command line, and about servers that cannot be reached. Their exit codes are compared.
var ownWords = regexp.MustCompile(`unknown flag|invalid argument|unknown command|Usage:|context deadline exceeded|rpc error: code = |strconv|EOF|malformed comparison|error reading`)

// ownOutput are the steps whose output is castctl's own, with the reasons.
var ownOutput = map[string]string{
	"version":    "it prints its own version, too",
	"no command": "it prints its own help",
}

// castctl has the output and the exit codes of etcdctl 3.7, run against the same server.
func TestOutputOfCastctlEqualsThatOfEtcdctl37(t *testing.T) {
	t.Parallel()
	if !harness.StartAlone(t).IsCastd() {
		t.Skip("castctl comes with castd")
	}
	etcdctl := harness.Reference(t, "etcdctl-3.7")
	castctl := harness.ToolPath("castctl")
	for file, text := range map[string]string{"steps.txt": stepsText, "steps_auth.txt": authStepsText} {
		steps, err := parse(text)
		harness.Fatal(t, err)
		reference := harness.StartAlone(t)
		theirs, want := runAll(t, etcdctl, reference, steps)
		theirs.cluster = true // for the rules about the tables and the log of 3.7
		reference.Kill(t)
		ours, got := runAll(t, castctl, harness.StartAt(t, reference), steps)
		ours.cluster = true
		for i, s := range steps {
			if ownOutput[s.name] != "" {
				continue
			}
			where := fmt.Sprintf("%s:%d: castctl %s: ", file, s.line, strings.Join(s.words, " "))
			stdout := func(r *runner, of result) string { return fmt.Sprintf("%q", s.sortLines(r.normalise(of.stdout))) }
			got[i].stdout = repeatedTerm.ReplaceAllString(got[i].stdout, "$1")
			harness.Equal(t, where+"stdout", stdout(ours, got[i]), stdout(theirs, want[i]))
			harness.Equal(t, where+"exit", got[i].exit, want[i].exit)
			if wanted := errorLines(theirs, want[i]); !ownWords.MatchString(wanted) {
				harness.Equal(t, where+"stderr", errorLines(ours, got[i]), wanted)
			}
		}
	}
}

// repeatedTerm is the second RaftTerm of `endpoint status -w fields`. castctl has released that line, and
// etcdctl 3.7.5 no longer prints it.
var repeatedTerm = regexp.MustCompile(`("RaftIndex" : \d+\n)"RaftTerm" : \d+\n`)

// noise are the lines that only one of the clients writes: etcdctl its log and what stty says
// without a terminal, castctl its hints.
var noise = regexp.MustCompile(`(?m)^(\{"level":|Hint: |stty: ).*\n`)

func errorLines(r *runner, of result) string {
	return strings.TrimSpace(noise.ReplaceAllString(r.normalise(of.stderr), ""))
}
