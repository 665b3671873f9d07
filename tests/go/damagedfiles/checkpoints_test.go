package damagedfiles

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

const listFiles = "find $DATA -type f -printf '%P %i\n' | sort"

func TestCleanStopLeavesAllKeysOutsideOfTheLog(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		damage string
		code   int
	}{
		"wrong byte": {damageValue("VALUE", "$DATA/member/wal/*.wal"), 0},
		"no log":     {"rm -r $DATA/member/wal", partial},
		"older log":  {"cp older/*.wal $DATA/member/wal", partial},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, shell := start(t)
			shell.Run(t, "castctl put a VALUE; cp -r $DATA/member/wal older; castctl put a 1; castctl put b 2")
			s.Stop(t)
			shell.Run(t, c.damage)
			harness.Equal(t, "exit code of the salvage", shell.Try(t, salvage).Code, c.code)
			harness.Matches(t, shell.Run(t, "castutl snapshot status s.db").Stdout, ", 4, 2, ")
			s.Launch(t)
			harness.Equal(t, "exit code of the member", s.WaitForExit(t).ExitCode(), 1)
		})
	}
}

func TestDamagedKeysAreRebuiltOnlyFromALogThatHasAllWrites(t *testing.T) {
	t.Parallel()
	founder, shell := start(t)
	shell.Run(t, `castctl member add other --learner --peer-urls http://`+harness.FreeAddr()+`
		castctl put FIRSTKEY 1 --lease $(castctl lease grant 1000 | cut -d' ' -f2); castctl snapshot save backup.db`)
	restored := restoreInCastd(t, shell.Dir+"/backup.db")
	for s, code := range map[*harness.Server]int{founder: partial, restored: 1} {
		_, err := s.SingleClient(t).Put(harness.Context(t, limit), "second", "2")
		harness.Fatal(t, err)
		s.Stop(t)
		script := "DATA=" + s.DataDir() + "; " + damageValue("FIRSTKEY", "$DATA/member/snap/blocks-*")
		harness.Equal(t, "exit code of the salvage", shell.Try(t, script+"; "+salvage).Code, code)
	}
	harness.Matches(t, shell.Run(t, "castutl snapshot status s.db").Stdout, ", 3, 2, ")
}

func TestStopWritesACheckpointOnlyAfterAWrite(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	for _, c := range []struct {
		script  string
		isWrite bool
	}{
		{"castctl endpoint health; castctl alarm list; castctl user list; castctl get a", false},
		{"castctl put a 1", true},
		{"castctl del missing", false},
		{"castctl lease grant 1000", true},
		{"castctl role add reader", true},
		{"castctl compact 2", true},
		{"true", false},
	} {
		before := shell.Run(t, "md5sum $DATA/member/snap/manifest").Stdout
		shell.Run(t, c.script)
		s.Stop(t)
		after := shell.Run(t, "md5sum $DATA/member/snap/manifest").Stdout
		harness.Equal(t, "a checkpoint after "+c.script, after != before, c.isWrite)
		s.Restart(t)
	}
}

func TestReplayedWriteIsSavedSoonAfterTheStart(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	shell.Run(t, "castctl put a 1")
	s.Kill(t)
	s.Restart(t)
	waitForCount(t, s, "wrote a checkpoint", 1)
	s.Kill(t)
	shell.Try(t, "rm -r $DATA/member/wal; "+salvage)
	harness.Matches(t, shell.Run(t, "castutl snapshot status s.db").Stdout, ", 2, 1, ")
}

func TestStopAbandonsACheckpointThatTheDiskRefuses(t *testing.T) {
	t.Parallel()
	const inMount = `exec unshare -rm sh -ec 'mount --bind "$0" "$0"; exec "$@"' %q "$@"`
	const remount = "nsenter -t $PID -U -m --preserve-credentials mount -o remount,bind,ro $DATA/member/snap"
	for name, c := range map[string]struct{ wrapper, fault, repair string }{
		"moved":     {withoutRoot, "mv $DATA $DATA.away", "mv $DATA.away $DATA"},
		"forbidden": {withoutRoot, "chmod 500 $DATA/member/snap", "chmod 700 $DATA/member/snap"},
		"read-only": {inMount, remount, "true"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s, shell := start(t)
			s.RestartThrough(t, strings.Replace(c.wrapper, "%q", s.DataDir()+"/member/snap", 1))
			shell.Run(t, fmt.Sprintf("castctl put a 1; PID=%d; %s", s.Pid(), c.fault))
			s.Stop(t)
			wantAbandoned(t, s)
			shell.Run(t, c.repair)
			s.Restart(t)
			harness.Equal(t, "value", shell.Run(t, "castctl get a").Stdout, "a\n1\n")
		})
	}
	t.Run("full", func(t *testing.T) {
		t.Parallel()
		s, disk := harness.StartOnSmallDisk(t, `exec "$@"`)
		_, err := s.Client(t).Put(harness.Context(t, limit), "a", "1")
		harness.Fatal(t, err)
		harness.NewShell(t).Run(t, "! cat /dev/zero >"+disk+"/ballast")
		s.Stop(t)
		wantAbandoned(t, s)
	})
}

func wantAbandoned(t *testing.T, s *harness.Server) {
	t.Helper()
	harness.Equal(t, "signal", s.WaitForExit(t).Sys().(syscall.WaitStatus).Signal(), syscall.SIGTERM)
	harness.Matches(t, s.Log(t), `"warn".*abandoned a checkpoint`)
}

func TestDefragmentationOnASlowDiskFailsAtItsDeadlineAndGoesOn(t *testing.T) {
	t.Parallel()
	c := harness.PrepareCluster(t, 1)
	c.StartOnSlowDisks(t)
	s := c.Members[0]
	shell := c.Shell(t)
	shell.Run(t, "castctl put a 1")
	// A checkpoint needs more than five fsyncs.
	harness.SetFsyncTime(3*time.Second, s)
	late := shell.Try(t, "castctl defrag --command-timeout 2s")
	harness.Equal(t, "exit code", late.Code, 1)
	harness.Matches(t, late.Stderr, `(?s)Failed to defragment.*context deadline exceeded.*goes on.*--command-timeout`)
	harness.Equal(t, "value", shell.Run(t, "castctl get a").Stdout, "a\n1\n")
	harness.SetFsyncTime(0, s)
	waitForCount(t, s, "wrote a checkpoint", 1)
	s.WaitForPage(t, "/metrics", http.StatusOK, "etcd_disk_defrag_inflight 0")

	shell.Run(t, "castctl put a 2")
	harness.SetFsyncTime(time.Second, s)
	s.Stop(t)
	harness.Matches(t, s.Log(t), "last checkpoint timed out")
}

func TestNoFileVanishesAfterADefragmentation(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	client, ctx := s.Client(t), harness.Context(t, limit)
	var revision int64
	for i := range 100 {
		// The last quarter of the writes leaves gaps in each block file.
		key := i
		if i >= 75 {
			key = (i - 75) * 3
		}
		put, err := client.Put(ctx, fmt.Sprint(key), string(make([]byte, 500_000)))
		harness.Fatal(t, err)
		revision = put.Header.Revision
	}
	shell.Run(t, fmt.Sprint("castctl compact --physical ", revision))
	checkpoint(t, s)
	files := shell.Run(t, listFiles).Stdout
	harness.Equal(t, "defragmentations in flight", s.Metric(t, "etcd_disk_defrag_inflight"), 0)
	// The stop waits for all work on files.
	s.Stop(t)
	harness.Equal(t, "files", shell.Run(t, listFiles).Stdout, files)
}

func TestStartReleasesTheLogThatTheLastStopHasSaved(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	fillSegment(t, s)
	shell.Run(t, "castctl put a 1; test -e $DATA/member/wal/0000000000000001-*")
	s.Stop(t)
	s.Restart(t)
	shell.WaitFor(t, "test ! -e $DATA/member/wal/0000000000000001-*")
}

func TestRestartedLeaderSendsEntriesAndNoSnapshotToAFollowerThatIsBehind(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	shell := c.Shell(t, "ETCDCTL_COMMAND_TIMEOUT=1m")
	behind := c.Followers(t)[0]
	shell.Run(t, "castctl put a 1")
	behind.CatchUp(t)
	behind.Stop(t)
	shell.Run(t, "castctl put a 2; castctl put a 3")
	for _, s := range c.Running() {
		s.Stop(t)
	}
	c.StartAll(t)
	behind.CatchUp(t)
	harness.Equal(t, "snapshots", behind.SnapshotsReceived(t), 0)
}

func TestFilesThatRootsMemberWritesBelongToTheOwnerOfTheData(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	s.Stop(t)
	shell.Run(t, "chown -R 65534:65534 $DATA")
	s.Restart(t)
	fillSegment(t, s)
	shell.Run(t, "castctl put k v")
	s.Stop(t)
	harness.Equal(t, "files of root", shell.Run(t, "find $DATA -user root").Stdout, "")
}

func TestMergeOfSmallCheckpointsSkipsADamagedValue(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	for n := range 34 {
		shell.Run(t, fmt.Sprintf("castctl put k VALUE%02d", n))
		s.Stop(t)
		if n == 20 {
			shell.Run(t, damageValue("VALUE10", "$DATA/member/snap/blocks-*"))
		}
		s.Restart(t)
	}
	s.WaitForLog(t, "mvcc/compaction.rs")
	harness.Matches(t, s.Log(t), `checkpoint/[^\n]*a value is damaged`)
	harness.Equal(t, "a checkpoint has failed", strings.Contains(s.Log(t), "failed to write checkpoint"), false)
	harness.Equal(t, "value", shell.Run(t, "castctl get k").Stdout, "k\nVALUE33\n")
}
