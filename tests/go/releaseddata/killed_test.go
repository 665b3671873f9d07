package releaseddata

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// startFrom starts a single member with the data in an archive below testdata.
func startFrom(t *testing.T, archive string, flags ...string) (*harness.Server, *harness.Shell) {
	t.Helper()
	cluster := harness.PrepareCluster(t, 1, flags...)
	s := cluster.Members[0]
	harness.Fatal(t, os.MkdirAll(s.DataDir(), 0o700))
	run(t, "tar", "-xJmf", "testdata/"+archive+".tar.xz", "--strip-components=1", "-C", s.DataDir())
	cluster.StartAll(t)
	return s, cluster.Shell(t)
}

// digest returns the revision, the number and the SHA-256 of the pairs in the JSON output of a get.
func digest(t *testing.T, output string) string {
	t.Helper()
	var response struct {
		Header struct{ Revision int64 }
		Kvs    []map[string]json.RawMessage
	}
	harness.Fatal(t, json.Unmarshal([]byte(output), &response))
	compact, err := json.Marshal(response.Kvs)
	harness.Fatal(t, err)
	spaced := strings.NewReplacer(",", ", ", ":", ": ").Replace(string(compact))
	return fmt.Sprintf("%d %d %x", response.Header.Revision, len(response.Kvs), sha256.Sum256([]byte(spaced)))
}

// summary describes a member's data as the text files in testdata/killed do.
func summary(t *testing.T, s *harness.Server, shell *harness.Shell, release string) string {
	t.Helper()
	ctl := func(args string) string {
		if release != format1 {
			args = "--user root:root " + args
		}
		return shell.Run(t, "castctl "+args).Stdout
	}
	text := "now: " + digest(t, ctl("get '' --prefix -w json")) + "\n"
	text += "at 30: " + digest(t, ctl("get '' --prefix --rev 30 -w json")) + "\n"
	text += "at 5: " + ctl("get a --rev 5 2>&1 | grep ^Error || true") + ctl("lease list | sort")
	if release == format1 {
		return text
	}
	v2, err := s.Get("/v2/keys/dir/old")
	harness.Fatal(t, err)
	return text + ctl("user list") + ctl("role get app") + v2.Body
}

func TestKilledMemberOfEachReleaseOpens(t *testing.T) {
	t.Parallel()
	archives, err := filepath.Glob("testdata/killed/*.tar.xz")
	harness.Fatal(t, err)
	harness.Equal(t, "has fixtures", len(archives) >= 9, true)
	for _, archive := range archives {
		release := strings.TrimSuffix(filepath.Base(archive), ".tar.xz")
		t.Run(release, func(t *testing.T) {
			t.Parallel()
			s, shell := startFrom(t, "killed/"+release, "--enable-v2")
			harness.Equal(t, "data", summary(t, s, shell, release), recorded(t, "killed/"+release))
			s.Stop(t)
			s.Restart(t)
			harness.Equal(t, "data after a restart", summary(t, s, shell, release), recorded(t, "killed/"+release))
		})
	}
}
