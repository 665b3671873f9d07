package damagedfiles

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const gone = "data directory is gone"

func waitForCount(t *testing.T, s *harness.Server, text string, want int) {
	t.Helper()
	harness.Eventually(t, limit, "the log repeats "+text, func() error {
		if count := strings.Count(s.Log(t), text); count < want {
			return fmt.Errorf("%d times", count)
		}
		return nil
	})
}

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
			waitForCount(t, s, save, 2)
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
			// A forbidden directory refuses writes only when their values fill the memory.
			s.RestartThrough(t, withoutRoot)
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
	harness.Matches(t, shell.Try(t, "castctl endpoint hashkv").Stderr, "needs a value that is damaged")
	harness.Matches(t, shell.Run(t, "castctl snapshot save s.db; castutl snapshot status s.db").Stdout, ", 3, 1, ")
	s.WaitForLog(t, "the snapshot lacks this key")
}

func TestDamageEndsTheLastCopyOnceItsDirectoryIsBack(t *testing.T) {
	t.Parallel()
	s, shell := startWithDamagedValue(t)
	shell.Run(t, "mv $DATA $DATA.away")
	s.WaitForLog(t, "refusing writes")
	shell.Run(t, "! castctl get a --command-timeout 5s")
	s.WaitForLog(t, "needs a damaged value")
	harness.Equal(t, "another key", shell.Run(t, "castctl get b; mv $DATA.away $DATA").Stdout, "b\n1\n")
	harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
	harness.Matches(t, s.Log(t), waysOut)
}

func TestForbiddenDirectoriesEndNoMember(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	shell := c.Shell(t, "ETCDCTL_COMMAND_TIMEOUT=1m")
	for _, s := range c.Members {
		s.RestartThrough(t, withoutRoot)
		shell.Run(t, "chmod 0 "+s.DataDir())
	}
	for _, s := range c.Members {
		// The second warning comes after the time at which a member without its directory exits.
		waitForCount(t, s, "permission denied for "+s.DataDir()+", which has owner 1:1 and mode 0000", 2)
		s.WaitForPage(t, "/readyz", http.StatusOK, "")
	}
	// The first checkpoint waits for the directory, and so keeps the unsaved values within their limit.
	for range 3 {
		fillSegment(t, c.Leader(t))
	}
	harness.Matches(t, shell.Try(t, "castctl defrag").Stderr, "cannot defragment: permission denied")
	shell.Run(t, "castctl put k v")
	for _, s := range c.Members {
		shell.Run(t, "chmod 700 "+s.DataDir())
		s.WaitForLog(t, "the data directory is back")
		harness.Eventually(t, limit, "the checkpoint is written", func() error {
			if s.Metric(t, "castd_checkpoints_written_total") == 0 {
				return errors.New("none yet")
			}
			return nil
		})
	}
	c.KillAll(t)
	c.StartAll(t)
	harness.Equal(t, "value", shell.Run(t, "castctl get k").Stdout, "k\nv\n")
}

func TestForbiddenLeaderThatAppliesNothingMoreExits(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	s := c.Members[0]
	s.LimitMemory(t, 128<<20)
	s.RestartThrough(t, withoutRoot)
	c.MakeLeader(t, s)
	shell := c.Shell(t, "DATA="+s.DataDir())
	shell.Run(t, "chmod 0 $DATA")
	client := c.Members[1].SingleClient(t)
	for range 6 {
		_, err := client.Put(harness.Context(t, limit), "k", strings.Repeat("v", 1_000_000))
		harness.Fatal(t, err)
	}
	s.WaitForLog(t, "to transfer leadership")
	harness.Eventually(t, 3*time.Minute, "the member exits", func() error {
		if !s.Exited() {
			_, _ = client.Put(harness.Context(t, limit), "k", strings.Repeat("v", 10_000))
			return harness.ErrNotYet
		}
		return nil
	})
	harness.Matches(t, s.Log(t), `"fatal".*permission denied for `+s.DataDir()+".*correct the owner")
	shell.Run(t, "chmod 700 $DATA")
	s.Restart(t)
}

func TestDirectoryThatIsMovedBehindAForbiddenPathIsGone(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	s.RestartThrough(t, withoutRoot)
	shell.Run(t, "mkdir -m 0 $DATA.new; mv $DATA $DATA.old; mv $DATA.new $DATA")
	waitForCount(t, s, "refusing writes", 2)
	harness.Matches(t, shell.Try(t, "castctl put k v").Stderr, gone)
	shell.Run(t, "chmod 700 $DATA")
}

func TestCleanerOfOldFilesFindsTheDirectoriesLocked(t *testing.T) {
	t.Parallel()
	wal := t.TempDir() + "/wal"
	s := harness.StartAlone(t, "--wal-dir="+wal)
	// systemd-tmpfiles leaves out a directory for which it gets no exclusive lock.
	shell := harness.NewShell(t)
	for _, dir := range []string{s.DataDir() + "/member", wal} {
		shell.Run(t, fmt.Sprintf("flock -sn %s true && ! flock -xn %[1]s true", dir))
	}
}

func TestOnlyADirectoryForTemporaryFilesGetsAWarning(t *testing.T) {
	t.Parallel()
	const warning = "the system may delete old files"
	s := harness.StartAlone(t)
	for _, c := range []struct {
		parent   string
		isWarned bool
	}{{"/var/tmp", true}, {"/mnt", false}} {
		s.ClearLog(t)
		s.RestartThrough(t, fmt.Sprintf(`exec unshare -rm sh -ec 'mount -t tmpfs none %s; exec "$@" --data-dir=%[1]s/data' sh "$@"`, c.parent))
		harness.Equal(t, "a warning for "+c.parent, strings.Contains(s.Log(t), warning), c.isWarned)
	}
}
