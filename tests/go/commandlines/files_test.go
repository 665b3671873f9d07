package commandlines

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

const asSameMember = ` --data-dir $DATA --name $NAME --initial-cluster $NAME=$PEER --initial-advertise-peer-urls $PEER`

func TestSnapshotStatusOfCastctlEqualsThatOfEtcdctl34(t *testing.T) {
	t.Parallel()
	_, shell := startFilled(t)
	for _, args := range []string{"backup.db", "backup.db -w table", "backup.db -w json", "backup.db -w fields", "missing.db", ""} {
		command := " snapshot status " + args
		harness.Equal(t, args, shell.Try(t, "etcdctl"+command), shell.Try(t, harness.Reference(t, "etcdctl-3.4")+command))
	}
}

func TestRestorePrintsTheLinesThatScriptsExpect(t *testing.T) {
	t.Parallel()
	_, shell := startFilled(t)
	shell.Run(t, `{ head -c -32 backup.db; head -c 32 /dev/zero; } >damaged.db`)
	for _, tool := range []string{harness.Etcdutl(t), "etcdutl", "etcdctl"} {
		restore := "rm -rf default.etcd; " + tool + " snapshot restore "
		wantText(t, shell.Try(t, restore+"damaged.db").Stderr, "\nError: expected sha256")
		wantText(t, shell.Run(t, restore+"backup.db").Stderr, "added member")
		harness.Equal(t, tool+": mode", shell.Run(t, "stat -c %a default.etcd").Stdout, "700\n")
	}
}

func TestRestoreStartsAtTheGivenRevisionOrAboveTheFile(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	s.Kill(t)
	restore := "rm -rf $DATA; etcdutl snapshot restore backup.db" + asSameMember + " --start-revision "
	wantText(t, shell.Try(t, restore+"9223372036854775807").Stderr, "is too large")
	wantText(t, shell.Try(t, restore+"18446744073709551615").Stderr, "is too large")
	wantText(t, shell.Try(t, restore+"20 --bump-revision 5 --mark-compacted").Stderr, "cannot be used with")
	// The file has revision 13.
	for wanted, start := range map[int64]int64{0: 13, 13: 1_000_000_013, 14: 14, 17_992_116_000_000: 17_992_116_000_000} {
		warnings := shell.Run(t, fmt.Sprint(restore, wanted)).Stderr
		harness.Equal(t, "warning", strings.Contains(warnings, "is not above"), wanted == 13)
		s.Restart(t)
		wantText(t, shell.Run(t, "etcdctl get k -w json").Stdout, fmt.Sprintf(`"revision":%d,`, start))
		harness.Equal(t, "history is gone", shell.Try(t, "etcdctl get k --rev 13").Code != 0, wanted != 0)
		s.Kill(t)
	}
}

func TestRestoreBumpsTheRevisionBeyond32Bits(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	s.Kill(t)
	restore := "rm -rf $DATA; etcdutl snapshot restore backup.db --mark-compacted" + asSameMember
	wantText(t, shell.Try(t, restore+" --bump-revision 9223372036854775800").Stderr, "is too large")
	shell.Run(t, restore+" --bump-revision 9000000000000000000")
	s.Restart(t)
	shell.Run(t, "etcdctl put k new")
	s.Stop(t)
	wantText(t, shell.Run(t, "etcdctl defrag --data-dir $DATA").Stderr, "finished defragmenting directory")
	s.Restart(t)
	wantText(t, shell.Run(t, "etcdctl get k -w json").Stdout, `"mod_revision":9000000000000000014`)
}

// After a kill, the commit index on disk is behind the last acknowledged write.
func TestSnapshotOfKilledMemberHasAllAcknowledgedWrites(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	const save = "etcdutl snapshot save stopped.db --data-dir "
	wantText(t, shell.Try(t, "etcdutl defrag --data-dir $DATA --timeout 1ms").Stderr, "in use by another castd")
	wantText(t, shell.Try(t, save+"missing").Stderr, "missing does not exist")
	wantText(t, shell.Try(t, "mkdir empty; "+save+"empty").Stderr, "has no log of castd")
	want := shell.Run(t, "etcdctl put k last >/dev/null; etcdctl get k --prefix").Stdout
	s.Kill(t)
	shell.Run(t, save+"$DATA; rm -r $DATA; "+harness.Etcdutl(t)+" snapshot restore stopped.db"+asSameMember)
	s.UseBinary(harness.Etcd(t, "3.7"))
	s.Restart(t)
	harness.Equal(t, "keys in etcd", shell.Run(t, "etcdctl get k --prefix").Stdout, want)
}

func TestSnapshotOfSurvivorWithoutQuorumRestoresKeysAndUsers(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	s, followers := c.Leader(t), c.Followers(t)
	s.EnableAuth(t)
	shell := c.Shell(t, "ETCDCTL_USER=root:x")
	shell.WaitFor(t, "etcdctl put k last")
	for _, follower := range followers {
		follower.LoseDisk(t)
	}
	harness.Equal(t, "files", shell.Run(t, "etcdutl snapshot save survivor.db --data-dir "+s.DataDir()+" >&2; ls").Stdout, "survivor.db\n")
	harness.Equal(t, "the survivor has exited", s.Exited(), false)
	s.LoseDisk(t)
	c.Restore(t, shell.Dir+"/survivor.db", []string{harness.ToolPath("castutl")})
	c.StartAll(t)
	shell.WaitFor(t, "etcdctl get k | grep last")
	wantText(t, c.Shell(t).Try(t, "etcdctl get k").Stderr, "user name is empty")
}

func TestBackupIsPrivateEvenIfItsPartialFileWasLeftReadable(t *testing.T) {
	t.Parallel()
	_, shell := startFilled(t)
	for _, save := range []string{"etcdctl snapshot save", "etcdutl snapshot save --data-dir $DATA"} {
		mode := shell.Run(t, "install -m 666 /dev/null new.db.part; "+save+" new.db >&2; stat -c %a new.db").Stdout
		harness.Equal(t, "mode after "+save, mode, "600\n")
	}
}

func TestBackupDuringWritesHasAllEarlierWrites(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t, "--snapshot-count=50")
	client, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	writing, stopWriting := context.WithCancel(ctx)
	var acknowledged atomic.Int64
	var writer sync.WaitGroup
	writer.Go(func() {
		for i := 0; i < 10_000 && writing.Err() == nil; i++ {
			if put, err := client.Put(writing, "load", strings.Repeat("x", 8<<10)); err == nil {
				acknowledged.Store(put.Header.Revision)
			}
		}
	})
	const backup = "ETCDCTL_API=2 etcdctl backup --data-dir $DATA --backup-dir "
	var revisions []int64
	for i := range 4 {
		revisions = append(revisions, acknowledged.Load())
		shell.Run(t, fmt.Sprint(backup, i))
	}
	stopWriting()
	writer.Wait()
	wantText(t, shell.Try(t, backup+"0").Stderr, "0/member exists")
	shell.Run(t, backup+"split --backup-wal-dir log --with-v3; etcdutl defrag --data-dir split --wal-dir log")

	for i, revision := range revisions {
		s.Kill(t)
		shell.Run(t, fmt.Sprintf("rm -r $DATA; mv %d $DATA", i))
		s.RestartWith(t, "--force-new-cluster")
		found, err := s.Client(t).Get(ctx, "k")
		harness.Fatal(t, err)
		if found.Count != 1 || found.Header.Revision < revision {
			t.Errorf("backup %d: got %v, want the key and revision %d or later", i, found, revision)
		}
	}
}

func TestMemberWithWalDirStartsAfterRestoreWithoutIt(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	want := shell.Run(t, "etcdctl get k --prefix").Stdout
	for _, tool := range []string{"etcdutl", harness.Etcdutl(t)} {
		log := t.TempDir()
		s.Kill(t)
		shell.Run(t, "rm -r $DATA; "+tool+" snapshot restore backup.db"+asSameMember)
		s.RestartWith(t, "--wal-dir="+log)
		shell.Run(t, "etcdctl put later 1; test ! -e $DATA/member/wal")
		s.Stop(t)
		shell.Run(t, "etcdctl defrag --data-dir $DATA --wal-dir "+log)
		s.Restart(t)
		harness.Equal(t, tool, shell.Run(t, "etcdctl get k --prefix; etcdctl get later").Stdout, want+"later\n1\n")
	}
}

func TestMemberWithWalDirStartsAfterInterruptedMigrationOfRestore(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	want := shell.Run(t, "etcdctl get k --prefix").Stdout
	s.Kill(t)
	shell.Run(t, "rm -r $DATA; "+harness.Etcdutl(t)+" snapshot restore backup.db"+asSameMember)
	// The files after step 2 of a migration.
	shell.Run(t, `cd $DATA/member; mkdir snap/snap.import wal/wal.import wal/wal.etcd
		mv wal/*.wal wal/wal.etcd; touch wal/castd-migration.wal`)
	s.RestartWith(t, "--wal-dir="+t.TempDir())
	harness.Equal(t, "keys", shell.Run(t, "etcdctl get k --prefix").Stdout, want)
}

// A used log in the data directory may be an outdated copy of one whose disk is missing.
func TestUsedLogIsNotMovedToWalDir(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	s.Stop(t)
	command := fmt.Sprint(harness.Binary(), " '", strings.Join(s.Flags(), "' '"), "' --wal-dir empty")
	wantText(t, shell.Try(t, "timeout 30 "+command).Stderr, "there is no log in")
	wantText(t, shell.Try(t, "etcdutl snapshot status $DATA/member/snap/db").Stderr, "snapshot save --data-dir")
	s.Restart(t)
}
