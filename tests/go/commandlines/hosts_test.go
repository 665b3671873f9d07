package commandlines

import (
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestUnixSocketFollowsTheUmaskAndDataStaysPrivate(t *testing.T) {
	s, shell := harness.StartAlone(t), harness.NewShell(t)
	s.Stop(t)
	shell.Start(t, "umask 007; exec etcd "+strings.Join(s.Flags(), " ")+" --data-dir data --peer-auto-tls --listen-client-urls unix://client:1")
	shell.WaitFor(t, "etcdctl --endpoints unix://client:1 defrag")
	harness.Equal(t, "mode of the socket", shell.Run(t, "stat -c %a client:1").Stdout, "770\n")
	harness.Equal(t, "files of the group", shell.Try(t, "find data ! -type l -perm /077").Stdout, "")
}

func TestNewMemberWarnsOfDataInTheDirectoryAbove(t *testing.T) {
	s := harness.StartAlone(t)
	s.Stop(t)
	s.RestartWith(t, "--data-dir="+s.DataDir()+"/default")
	harness.Equal(t, "warnings", strings.Count(s.Log(t), "a directory nearby has a member's data"), 1)
}

func TestProgramAsProcessOneEndsOnASignal(t *testing.T) {
	_, shell := startFilled(t)
	// Each command opens the pipe when it is at work. 143 is the status for SIGTERM.
	for command, status := range map[string]string{
		"etcdctl watch --rev 1 k -- sh -c ': <pipe'":      "143",
		"etcdctl lock name -- sh -c 'read line <pipe; :'": "0",
		"etcdctl --cacert pipe get k":                     "143",
		"etcd check --config-file pipe":                   "143",
		"etcd --config-file pipe":                         "143",
		harness.ToolPath("loadtest") + " diff pipe pipe":  "143",
	} {
		result := shell.Run(t, `rm -f pipe; mkfifo pipe; unshare -r --pid --fork --kill-child `+command+` >&2 &
			exec 3>pipe; kill $(pgrep -P $!); exec 3>&-; wait $! && echo 0 || echo $?`)
		harness.Equal(t, command, result.Stdout, status+"\n")
	}
	// This command waits for the lock of the running member.
	shell.Run(t, `unshare -r --pid --fork --kill-child etcdutl defrag --timeout 0 --data-dir $DATA &
		until pid=$(pgrep -P $!) && (( 0x$(sed -n 's/^SigCgt:.//p' /proc/$pid/status) & 1 << 14 )); do sleep 0.05; done
		kill $pid; ! wait $!`)
}
