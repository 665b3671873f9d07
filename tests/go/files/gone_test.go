package files

import (
	"fmt"
	"net/http"
	"os"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const gone = "data directory is gone"

// writeUntilRefused runs the script during large writes, and returns the last acknowledged revision.
// The first write after the script needs a new segment of the log, and is due for a checkpoint.
func writeUntilRefused(t *testing.T, client *clientv3.Client, shell *harness.Shell, script string) (revision int64) {
	t.Helper()
	ctx := harness.Context(t, limit)
	for i := range 500 {
		if i == 30 {
			shell.Run(t, script)
		}
		put, err := client.Put(ctx, "large", string(make([]byte, 1_100_000)))
		if err != nil {
			harness.Matches(t, err.Error(), gone)
			return revision
		}
		revision = put.Header.Revision
	}
	t.Fatal("no write is refused")
	return 0
}

func TestOnlyVoterWithoutItsFilesRefusesWritesAndSavesThem(t *testing.T) {
	t.Parallel()
	for name, script := range map[string]string{
		"deleted":     "until rm -r $DATA; do :; done",
		"recreated":   "until rm -r $DATA; do :; done; mkdir -p $DATA/member/{wal,snap}",
		"copied back": "cp $DATA/member/wal/*.wal .; mv *.wal $DATA/member/wal",
		"set aside":   "rm $DATA/member/snap/blocks-*; mv $DATA $DATA.old; mkdir -p $DATA/member/{wal,snap}",
		"one block":   "rm $DATA/member/snap/blocks-*",
		"emptied":     "rm $DATA/member/wal/*.wal",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, shell := start(t)
			shell.Run(t, "castctl put small saved")
			checkpoint(t, s)
			s.EnableAuth(t)
			revision := writeUntilRefused(t, s.ClientAs(t, "root"), shell, script)
			s.WaitForPage(t, "/readyz", http.StatusServiceUnavailable, "")
			s.WaitForPage(t, "/health", http.StatusServiceUnavailable, "")
			s.WaitForPage(t, "/livez", http.StatusOK, "")
			s.WaitForPage(t, "/health?serializable=true", http.StatusOK, "")
			save := "castctl --endpoints=" + s.URL() + " snapshot save backup.db"
			// The second advice comes after the time at which other members exit.
			harness.Eventually(t, limit, "the advice is repeated", func() error {
				if count := strings.Count(s.Log(t), save); count < 2 {
					return fmt.Errorf("%d times", count)
				}
				return nil
			})
			status := shell.Run(t, "unset ETCDCTL_ENDPOINTS; "+save+" --user root:x; castutl snapshot status backup.db")
			harness.Matches(t, status.Stdout, fmt.Sprintf(", %d, 2, ", revision))
			s.Stop(t)
		})
	}
}

func TestOnlyVoterWhoseDirectoryReturnsKeepsAllWrites(t *testing.T) {
	t.Parallel()
	for name, scripts := range map[string][2]string{
		"moved":     {"mv $DATA $DATA.away", "mv $DATA.away $DATA"},
		"forbidden": {"chmod 0 $DATA", "chmod 700 $DATA"},
		"read-only": {"chmod 500 $DATA/member/wal", "chmod 700 $DATA/member/wal"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, shell := start(t)
			// Without the capabilities of root.
			s.RestartThrough(t, `exec unshare --map-user=1 --map-group=1 "$@"`)
			revision := writeUntilRefused(t, s.Client(t), shell, scripts[0])
			shell.Run(t, scripts[1])
			s.WaitForPage(t, "/readyz", http.StatusOK, "")
			shell.Run(t, "castctl put later 1")
			s.Kill(t)
			s.Restart(t)
			harness.Matches(t, shell.Run(t, "castctl get later -w json").Stdout, fmt.Sprintf(`"mod_revision":%d,`, revision+1))
		})
	}
}

func TestLeaderWithoutItsDirectoryExits(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	leader := c.Leader(t)
	shell := c.Shell(t, "DATA="+leader.DataDir())
	shell.Run(t, "mv $DATA $DATA.away")
	harness.Equal(t, "exit code", leader.WaitForExit(t).ExitCode(), 1)
	leader.WaitForLog(t, gone+": "+leader.DataDir())
	shell.WaitFor(t, "castctl put k v")
	shell.Run(t, "mv $DATA.away $DATA")
	leader.Restart(t)
}

func TestLastCopyIsSavedWithoutItsDamagedValue(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	shell.Run(t, "castctl put a VALUE; castctl put b 1; cp $DATA/member/snap/manifest older")
	checkpoint(t, s)
	s.Stop(t)
	shell.Run(t, damageValue("VALUE", "$DATA/member/snap/blocks-*"))
	s.Restart(t)
	shell.Run(t, "cp older $DATA/member/snap/manifest")
	s.WaitForPage(t, "/readyz", http.StatusServiceUnavailable, "")
	shell.Run(t, "! castctl get a --command-timeout 5s && ! castctl get a --rev 2 --command-timeout 5s")
	s.WaitForLog(t, "needs a damaged value")
	harness.Matches(t, shell.Run(t, "castctl snapshot save s.db; castutl snapshot status s.db").Stdout, ", 3, 1, ")
	s.WaitForLog(t, "the snapshot lacks this key")
}

func TestLastCopySurvivesAWriteThatNeedsADamagedValue(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	shell.Run(t, "castctl put a VALUE; castctl put b 1")
	checkpoint(t, s)
	s.EnableAuth(t)
	s.Stop(t)
	shell.Run(t, damageValue("VALUE", "$DATA/member/snap/blocks-*"))
	s.Restart(t)
	client := s.ClientAs(t, "root")
	away := s.DataDir() + ".away"
	harness.Eventually(t, limit, "the write arrives before the member notices the loss", func() error {
		harness.Fatal(t, os.Rename(s.DataDir(), away))
		half := clientv3.OpPut("half", "of a write")
		_, err := client.Txn(harness.Context(t, limit)).Then(half, clientv3.OpPut("a", "", clientv3.WithIgnoreValue())).Commit()
		harness.Equal(t, "the write succeeds", err == nil, false)
		if !strings.Contains(err.Error(), gone) {
			return nil
		}
		harness.Fatal(t, os.Rename(away, s.DataDir()))
		s.WaitForPage(t, "/readyz", http.StatusOK, "")
		return err
	})
	s.WaitForPage(t, "/readyz", http.StatusServiceUnavailable, "")
	harness.Equal(t, "the first half", shell.Run(t, "castctl --user root:x get half").Stdout, "")
	harness.Matches(t, shell.Run(t, "castctl --user root:x snapshot save s.db; castutl snapshot status s.db").Stdout, ", 3, 1, ")

	harness.Fatal(t, os.Rename(away, s.DataDir()))
	harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
	s.WaitForLog(t, "--salvage")
}
