package archive

import (
	"fmt"
	"path/filepath"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// useFakeClock lets later programs see the wall clock with an offset, which the returned function changes.
func (f *fixture) useFakeClock() (set func(offset string)) {
	libraries, err := filepath.Glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
	if err != nil || len(libraries) == 0 {
		f.t.Fatal("Debian's libfaketime is missing: see .ci/run")
	}
	set = func(offset string) { f.run("echo %s >next; mv next clock", offset) }
	set("+0")
	f.set("FAKE_CLOCK="+libraries[0], "FAKETIME_TIMESTAMP_FILE="+f.path("clock"), "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1")
	return set
}

func TestJumpOfTheClockExpiresNothing(t *testing.T) {
	t.Parallel()
	for _, jump := range []string{"+30d", "-30d"} {
		t.Run(jump, func(t *testing.T) {
			f := single(t, "castd")
			setClock, first := f.useFakeClock(), f.put("k", "first")
			shell := harness.NewShell(t, f.shell.Env...)
			shell.Start(t, "LD_PRELOAD=$FAKE_CLOCK exec castctl archive run $URL --flush-interval 100ms --base-interval 1s --expire-ended-chains")
			waitForBases := func(more int) {
				const count = "grep -c 'saved a base' server.log"
				f.put("k", "later")
				shell.WaitFor(t, fmt.Sprintf("[ $(%s) -ge $((%s + %d)) ]", count, shell.Try(t, count).Stdout, more))
			}
			f.waitUntilArchived()
			waitForBases(2)
			before := time.Now().Add(-time.Second).Format(time.RFC3339Nano)
			for _, offset := range []string{jump, "+0"} {
				setClock(offset)
				waitForBases(3)
			}
			harness.Equal(t, "the first revision", f.restore(fmt.Sprint("--at ", first)).Revision, first)
			harness.Equal(t, "a time before the jump", f.restore("--at "+before).Revision <= first+1, true)
			harness.Equal(t, "deletions", shell.Try(t, "grep 'deleted expired' server.log").Stdout, "")
			last := f.put("k", "last")
			f.shell.WaitFor(t, fmt.Sprintf(restore+"| grep 'Saved revision %d '", last))
		})
	}
}
