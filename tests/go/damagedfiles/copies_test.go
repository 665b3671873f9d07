package damagedfiles

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestSnapshotIsSavedFromAReadOnlyVolume(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	shell.Run(t, "castctl put a 1")
	checkpoint(t, s)
	shell.Run(t, "castctl put b 2; mkdir volume")
	const save = `rm -f s.db; unshare -rm sh -ec 'mount --bind -r $DATA volume; mount -t tmpfs -r none /dev/shm
		TMPDIR=/dev/shm castutl snapshot save --data-dir volume s.db'; castutl snapshot status s.db; ls`
	harness.Matches(t, shell.Run(t, save).Stdout, ", 3, 2, [^\n]*\ns.db\nvolume\n$")
	s.Kill(t)
	harness.Matches(t, shell.Run(t, save).Stdout, ", 3, 2, ")

	for _, path := range strings.Fields(shell.Run(t, "ls -d $DATA/member/{wal,wal/*.wal,snap,snap/{manifest,blocks-*,vol-*/db}}").Stdout) {
		result := shell.Try(t, fmt.Sprintf(`chmod 0 %s; trap "chmod 700 %[1]s" EXIT
			unshare --map-user=1 --map-group=1 castutl snapshot save --data-dir $DATA s.db`, path))
		harness.Matches(t, result.Stderr, path+".*ermission denied")
	}
}

func TestChecksRefuseADamagedValue(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	shell.Run(t, "castctl put k VALUE; castctl snapshot save s.db")
	checkpoint(t, s)
	s.Stop(t)
	shell.Run(t, damageValue("VALUE", "s.db $DATA/member/snap/blocks-*"))
	harness.Matches(t, shell.Try(t, "castutl snapshot status s.db").Stderr, "expected sha256")
	shell.Run(t, "truncate -s -32 s.db; castutl snapshot status s.db")
	harness.Matches(t, shell.Try(t, "castutl backup --data-dir $DATA --backup-dir copy").Stderr, "blocks-.*"+waysOut)
	harness.Matches(t, shell.Try(t, "castutl snapshot save --data-dir $DATA copy/s.db").Stderr, "blocks-.*"+waysOut)
	harness.Equal(t, "files left", shell.Run(t, "ls copy").Stdout, "")
}

func TestSecondCopyOverTheFirstStarts(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	const first = "$DATA/member/wal/0000000000000001-*"
	shell.Run(t, "castctl put k old; cp -a $DATA copy")
	fillSegment(t, s)
	checkpoint(t, s)
	shell.WaitFor(t, "test ! -e "+first)
	shell.Run(t, "castctl put k new")
	s.Stop(t)
	shell.Run(t, "cp -a $DATA/. copy; rm -r $DATA; mv copy $DATA; castutl defrag --data-dir $DATA; test -e "+first)
	s.Restart(t)
	harness.Equal(t, "value", shell.Run(t, "castctl get k; test ! -e "+first).Stdout, "k\nnew\n")
}

func TestCheckOfAStoppedOnlyMemberPassesUnlessFilesAreMissing(t *testing.T) {
	t.Parallel()
	s, shell := start(t)
	s.Stop(t)
	harness.Matches(t, shell.Run(t, "castd check "+strings.Join(s.Flags(), " ")).Stdout, "castd can start here")
	harness.Matches(t, shell.Try(t, "rm -r $DATA/member/snap/vol-*; castd check "+strings.Join(s.Flags(), " ")).Stdout, waysOut)
}

func TestAdviceForTheDataOfBothProgramsKeepsEach(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct{ files, want string }{
		"etcd":  {`another place: (.*?) ;`, "etcd"},
		"castd": {`these instead: ([^;"]*)`, "castd"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := harness.StartEtcds(t, "3.7", 1)
			s := cluster.Members[0]
			shell := cluster.Shell(t, "DATA="+s.DataDir())
			shell.Run(t, "castctl put k old")
			s.Stop(t)
			shell.Run(t, "cp -a $DATA copy")
			s.UseBinary(harness.ToolPath("castd"))
			s.Restart(t)
			shell.Run(t, "castctl put k castd")
			s.Stop(t)
			shell.Run(t, "cp -a copy/. $DATA")
			s.UseBinary(harness.Etcd(t, "3.7"))
			s.Restart(t)
			shell.Run(t, "castctl put k 1; castctl put k etcd")
			s.Stop(t)

			s.UseBinary(harness.ToolPath("castd"))
			s.Launch(t)
			harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
			const revisions = "castd's data, at revision 3.*etcd's data, at revision 4"
			harness.Matches(t, s.Log(t), `"fatal".*`+revisions)
			harness.Matches(t, shell.Try(t, "castd check "+strings.Join(s.Flags(), " ")).Stdout, revisions)
			shell.Run(t, "mkdir away; mv "+regexp.MustCompile(c.files).FindStringSubmatch(s.Log(t))[1]+" away")
			if name == "castd" {
				setAside := regexp.MustCompile(`from the name of ([^"]*)\.broken`).FindStringSubmatch(s.Log(t))[1]
				shell.Run(t, "mv "+setAside+".broken "+setAside)
			}
			s.Restart(t)
			harness.Equal(t, "value", shell.Run(t, "castctl get k").Stdout, "k\n"+c.want+"\n")
		})
	}
}
