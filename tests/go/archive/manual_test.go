package archive

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// commands returns the first script below a heading, with the test's directories.
func (f *fixture) commands(file, heading string) string {
	return strings.ReplaceAll(harness.Manual(f.t, file, heading), "/tmp/", f.shell.Dir+"/")
}

func TestCommandsOfTheManualBringTheKeysBack(t *testing.T) {
	f := single(t, "castd")
	f.run("%s", f.commands("README.md", "Undo a mistake"))
	harness.Equal(t, "README", f.run("castctl get /app/colour --print-value-only"), "blue\n")

	f.shell.Start(t, "exec "+strings.TrimSpace(f.commands("docs/ARCHIVE.md", "Start an archive")))
	f.waitUntilArchived()
	// A script deletes the keys one by one, and the application goes on using the prefix.
	f.fill("/app/config/", 20, 10, 20)
	values := f.valuesAt("/app/", 0)
	for key := range values {
		f.delete(key)
	}
	values["/app/colour"], values["/app/job"] = "red", "done"
	f.put("/app/job", "done")
	f.delete("/app/job")
	revision := f.put("/app/colour", "red")
	f.waitUntilArchived()
	f.run("castctl compaction %d", revision)
	f.run("%s", f.commands("docs/ARCHIVE.md", "I deleted a prefix"))
	harness.Equal(t, "undelete", fmt.Sprint(f.valuesAt("/app/", 0)), fmt.Sprint(values))

	f.put("/app/colour", "wrong")
	f.waitUntilArchived()
	f.run("%s", strings.ReplaceAll(f.commands("docs/ARCHIVE.md", "I overwrote keys"), "1041", fmt.Sprint(revision)))
	harness.Equal(t, "rollback", fmt.Sprint(f.valuesAt("/app/", 0)), fmt.Sprint(values))

	f.waitUntilArchived()
	want := keysAt(t, f.client, 0)
	f.cluster.KillAll(t)
	f.run("%s", f.commands("docs/ARCHIVE.md", "The cluster is gone"))
	s := f.cluster.Members[0]
	f.run("rm -r %s; mv restored %[1]s", s.DataDir())
	s.Restart(t)
	harness.Equal(t, "restore", keysAt(t, s.Client(t), 0), want)
}

func TestArchivesOfFormat1AreRead(t *testing.T) {
	f := single(t, "castd")
	dir, err := filepath.Abs("testdata/format-1")
	harness.Fatal(t, err)
	for name, key := range map[string]string{"plain": "", "encrypted": dir + "/key"} {
		f.set("URL=file://"+dir+"/"+name, "ETCDCTL_KEY_FILE="+key)
		matches(t, f.run("castctl archive verify $URL"), "same hash: 1")
		f.restore("--rev 5")
		matches(t, f.run(`export ETCDCTL_ENDPOINTS=%s; castctl get '' --prefix | xargs; castctl user list
castctl lease timetolive --keys "$(castctl lease list | tail -1)"`, f.serveBackup("castd").URL()), `^kept 1 leased 3\nalice\n.*TTL\(3600s\).*leased`)
	}
}
