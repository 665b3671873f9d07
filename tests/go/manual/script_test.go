package manual

import (
	"fmt"
	"path/filepath"
	"testing"

	"castd.test/conformance/harness"
)

// withClusterScript runs commands in a network of their own, because the script's ports are fixed.
// The variable SCRIPT has the script's path.
func withClusterScript(t *testing.T, commands string) harness.Result {
	t.Helper()
	script, err := filepath.Abs("../../../scripts/cluster")
	harness.Fatal(t, err)
	shell := harness.NewShell(t, "CASTD_BIN="+harness.Binary(), "CASTD_CLUSTER_DIR="+t.TempDir(), "SCRIPT="+script)
	return shell.Try(t, fmt.Sprintf(`unshare --map-root-user --net --pid --fork --mount-proc bash -c 'ip link set lo up
		%s'`, commands))
}

// The README starts a member on the ports of the script's first member.
func TestClusterScriptRefusesThePortsOfAnotherMember(t *testing.T) {
	t.Parallel()
	result := withClusterScript(t, `castd --data-dir demo 2>demo.log &
		until grep -q "ready to serve" demo.log; do sleep 0.1; done
		timeout 30 "$SCRIPT"`)
	harness.Equal(t, "output", result.Stdout, "")
	harness.Matches(t, result.Stderr, "m1 needs the port 2379, which another program uses")
}

// A replica closes all connections until it has joined, also those of the script's health checks.
func TestClusterScriptWaitsForReplicasAndStopsThem(t *testing.T) {
	t.Parallel()
	result := withClusterScript(t, `"$SCRIPT" --replicas 2 >output &
		while kill -0 $! && ! grep -qs ctrl-c output; do sleep 0.1; done
		kill $!
		wait $!
		echo "exit code $?"
		cat output
		"$SCRIPT" status`)
	harness.Matches(t, result.Stdout, "exit code 0\n")
	harness.Matches(t, result.Stdout, "ETCDCTL_ENDPOINTS=.*:32379,127.0.0.1:12310,127.0.0.1:12320\n")
	harness.Matches(t, result.Stdout, "m1  down\nm2  down\nm3  down\nr1  down\nr2  down\n")
}
