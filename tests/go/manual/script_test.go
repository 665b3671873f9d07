package manual

import (
	"fmt"
	"path/filepath"
	"testing"

	"castd.test/conformance/harness"
)

// The README starts a member on the ports of the script's first member.
func TestClusterScriptRefusesThePortsOfAnotherMember(t *testing.T) {
	t.Parallel()
	script, err := filepath.Abs("../../../scripts/cluster")
	harness.Fatal(t, err)
	shell := harness.NewShell(t, "CASTD_BIN="+castd(), "CASTD_CLUSTER_DIR="+t.TempDir())
	result := shell.Try(t, fmt.Sprintf(`unshare --map-root-user --net --pid --fork --mount-proc bash -c 'ip link set lo up
		castd --data-dir demo 2>demo.log &
		until grep -q "ready to serve" demo.log; do sleep 0.1; done
		timeout 30 %s'`, script))
	harness.Equal(t, "output", result.Stdout, "")
	harness.Matches(t, result.Stderr, "m1 needs the port 2379, which another program uses")
}
