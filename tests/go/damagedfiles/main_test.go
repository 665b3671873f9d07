// Package damagedfiles tests members whose files are damaged, copied, read-only or gone.
package damagedfiles

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	limit   = 2 * time.Minute
	waysOut = "replace this member.*restore a backup.*--salvage"
	// partial is the exit code of a salvage that may lack keys or writes.
	partial = 3
)

func TestMain(m *testing.M) { harness.Main(m) }

// start returns an only member, and a shell in which $DATA is its directory.
func start(t *testing.T) (*harness.Server, *harness.Shell) {
	c := harness.StartCluster(t, 1)
	s := c.Members[0]
	return s, c.Shell(t, "DATA="+s.DataDir(), "ETCDCTL_COMMAND_TIMEOUT=1m")
}

// withoutRoot is a script for RestartThrough. The member then obeys the modes of its files.
const withoutRoot = `exec unshare --map-user=1 --map-group=1 "$@"`

func checkpoint(t *testing.T, s *harness.Server) {
	t.Helper()
	_, err := s.Client(t).Defragment(harness.Context(t, limit), s.Addr)
	harness.Fatal(t, err)
}

// fillSegment makes the log begin a new segment, and changes no key.
func fillSegment(t *testing.T, s *harness.Server) {
	t.Helper()
	client := s.Client(t)
	for range 16 {
		_, err := client.Txn(harness.Context(t, limit)).Else(clientv3.OpPut("never", string(make([]byte, 1<<20)))).Commit()
		harness.Fatal(t, err)
	}
}

// restore starts a new member from a snapshot file.
func restore(t *testing.T, server, tool, snapshot string) *harness.Server {
	t.Helper()
	c := harness.PrepareCluster(t, 1, "--heartbeat-interval=20", "--election-timeout=200")
	c.UseBinary(server)
	c.Restore(t, snapshot, []string{tool})
	c.StartAll(t)
	return c.Members[0]
}

func restoreInCastd(t *testing.T, snapshot string) *harness.Server {
	t.Helper()
	return restore(t, harness.ToolPath("castd"), harness.ToolPath("castutl"), snapshot)
}

// damageValue is a script that changes each occurrence of a value in some files.
func damageValue(value, files string) string {
	return fmt.Sprintf("LC_ALL=C sed -i s/%s/%s/g $(grep -l %[1]s %[3]s)", value, strings.ToLower(value), files)
}
