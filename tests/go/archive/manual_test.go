package archive

import (
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// guide returns the steps below a heading of ARCHIVE.md, with the test's directories.
func (f *fixture) guide(heading string, replacements ...string) []harness.Step {
	return harness.Guide(f.t, "docs/ARCHIVE.md", heading, append(replacements, "/tmp/", f.shell.Dir+"/")...)
}

func TestCommandsOfTheManualBringTheKeysBack(t *testing.T) {
	f := single(t, "castd")
	f.shell.Follow(t, harness.Guide(t, "README.md", "Undo a mistake")...)
	harness.Equal(t, "README", f.run("castctl get /app/colour --print-value-only"), "blue\n")

	f.fails(f.guide("I deleted a prefix")[0].Commands, "no archive at this URL\nHint: .*leave out --archive")
	start := f.guide("Start an archive")
	f.shell.FollowStart(t, start[0])
	f.shell.FollowCheck(t, start[1])
	f.waitUntilArchived()
	// A script deletes the keys one by one, and the application goes on using the prefix.
	for letter := 'a'; letter < 'a'+20; letter++ {
		f.put("/app/config/"+string(letter), "value of "+string(letter))
	}
	values := f.valuesAt("/app/", 0)
	for _, key := range append(slices.Sorted(maps.Keys(values))[1:], "/app/colour") {
		f.delete(key)
	}
	values["/app/colour"], values["/app/job"] = "red", "done"
	f.put("/app/job", "done")
	revision := f.put("/app/colour", "red")
	f.waitUntilArchived()
	f.run("castctl compaction %d", revision)
	f.shell.Follow(t, f.guide("I deleted a prefix")...)
	harness.Equal(t, "undelete", fmt.Sprint(f.valuesAt("/app/", 0)), fmt.Sprint(values))

	f.put("/app/colour", "wrong")
	f.waitUntilArchived()
	matches(t, f.run("castctl rollback /app/colour --at %d", revision), "left alone without --overwrite: 1\n.*: different from what was put")
	f.shell.Follow(t, f.guide("I overwrote keys", "1041", fmt.Sprint(revision))...)
	harness.Equal(t, "rollback", fmt.Sprint(f.valuesAt("/app/", 0)), fmt.Sprint(values))

	f.run("castctl snapshot save backup.db; castctl put /app/colour wrong")
	revision = f.delete("/app/job")
	f.waitUntilArchived()
	f.run("castctl compaction %d", revision)
	f.shell.Follow(t, f.guide("I have only a snapshot")...)
	harness.Equal(t, "snapshot", fmt.Sprint(f.valuesAt("/app/", 0)), fmt.Sprint(values))

	f.waitUntilArchived()
	want := keysAt(t, f.client, 0)
	f.cluster.KillAll(t)
	f.shell.Follow(t, f.guide("The cluster is gone")...)
	s := f.cluster.Members[0]
	var lastWrite int64
	// The first start is from a clock that lags, or from the second in which the file was written.
	for _, offset := range []int{-300, 1} {
		log := f.run("rm -r %s; castutl snapshot restore restore.db --data-dir %[1]s --start-revision $(($(date +%%s) + %d))0000 2>&1", s.DataDir(), offset)
		harness.Equal(t, "warning", strings.Contains(log, "is not above the file's own start"), offset < 0)
		s.Restart(t)
		harness.Equal(t, "restore", keysAt(t, s.Client(t), 0), want)
		put, err := s.Client(t).Put(t.Context(), "later", "")
		harness.Fatal(t, err)
		if put.Header.Revision <= lastWrite {
			t.Errorf("the second restore writes at revision %d, and the first wrote at %d", put.Header.Revision, lastWrite)
		}
		lastWrite = put.Header.Revision
		s.Kill(t)
	}
}

func TestArchivesOfFormat1AreRead(t *testing.T) {
	f := single(t, "castd")
	dir, err := filepath.Abs("testdata/format-1")
	harness.Fatal(t, err)
	for name, key := range map[string]string{"plain": "", "encrypted": dir + "/key"} {
		f.set("URL=file://"+dir+"/"+name, "ETCDCTL_ARCHIVE_KEY_FILE="+key)
		matches(t, f.run("castctl archive verify $URL"), "same hash: 1")
		f.restore("--at 5")
		matches(t, f.run(`export ETCDCTL_ENDPOINTS=%s; castctl get '' --prefix | xargs; castctl user list
castctl lease timetolive --keys "$(castctl lease list | tail -1)"`, f.serveBackup("castd").URL()), `^kept 1 leased 3\nalice\n.*TTL\(3600s\).*leased`)
	}
}
