// Package releaseddata tests that the data directories of released versions of castd open whole.
// testdata/README.md describes them.
package releaseddata

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	timeout = 2 * time.Minute
	// format1 is the release with castd's first format.
	format1 = "23f0c17"
)

var releases = []string{format1, "48ffc54", "0e5d8ca"}

// startOrders are the orders in which three members start. The first two elect a leader, which decides
// about the entries that only member 0 has.
var startOrders = map[string][3]int{"committed": {0, 2, 1}, "dropped": {1, 2, 0}}

func TestMain(m *testing.M) { harness.Main(m) }

// peerAddr returns a fixed address, because peer URLs are part of the data.
func peerAddr(number int) string { return fmt.Sprintf("127.83.1.%d:12380", number) }

// prepare returns members without data that are not started.
func prepare(t *testing.T, count int) *harness.Cluster {
	t.Helper()
	harness.Eventually(t, timeout, "no other test uses the peer addresses", func() error {
		lock, err := net.Listen("tcp", peerAddr(100))
		if err == nil {
			t.Cleanup(func() { _ = lock.Close() })
		}
		return err
	})
	cluster := harness.PrepareCluster(t, count, "--strict-reconfig-check=false")
	if !cluster.Members[0].IsCastd() {
		t.Skip("etcd does not read castd's data")
	}
	var initial []string
	for i, s := range cluster.Members {
		s.PeerAddr = peerAddr(i + 1)
		initial = append(initial, s.Name+"="+s.PeerURL())
	}
	for i, s := range cluster.Members {
		s.SetBootstrapFlags("--initial-cluster=" + strings.Join(initial[:min(count, 2)], ","))
		if i == 2 {
			s.SetBootstrapFlags("--initial-cluster="+strings.Join(initial, ","), "--initial-cluster-state=existing")
		}
	}
	return cluster
}

func run(t *testing.T, name string, args ...string) {
	t.Helper()
	if output, err := exec.Command(name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s %v: %v\n%s", name, args, err, output)
	}
}

func unpack(t *testing.T, s *harness.Server, fixture string) {
	t.Helper()
	harness.Fatal(t, os.MkdirAll(s.DataDir(), 0o700))
	run(t, "tar", "-xzmf", "testdata/"+fixture+".tar.gz", "-C", s.DataDir())
}

// startThree starts the three members of a release in the given order.
func startThree(t *testing.T, release string, order [3]int) *harness.Cluster {
	t.Helper()
	cluster := prepare(t, 3)
	for _, s := range cluster.Members {
		unpack(t, s, release+"-"+s.Name)
	}
	cluster.Members[order[0]].Launch(t)
	cluster.Members[order[1]].Restart(t)
	cluster.Members[order[2]].Restart(t)
	return cluster
}

// state describes all that a member with the data of a release stores.
func state(t *testing.T, s *harness.Server, release string) string {
	t.Helper()
	s.WaitReady(t)
	c, ctx := s.SingleClient(t), harness.Context(t, timeout)
	var lines []string
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format+"\n", args...)) }
	hash, err := c.HashKV(ctx, s.Addr, 0)
	harness.Fatal(t, err)
	add("cluster %x, hash %x", hash.Header.ClusterId, hash.Hash)
	for revision := hash.CompactRevision; revision <= hash.Header.Revision; revision++ {
		all, err := c.Get(ctx, "", clientv3.WithFromKey(), clientv3.WithRev(revision))
		harness.Fatal(t, err)
		add("revision %02d: %s", revision, harness.FormatKVs(all.Kvs))
	}
	leases, err := c.Leases(ctx)
	harness.Fatal(t, err)
	for _, lease := range leases.Leases {
		found, err := c.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		harness.Fatal(t, err)
		add("lease %d: %d s, %s", lease.ID, found.GrantedTTL, found.Keys)
	}
	members, err := c.MemberList(ctx)
	harness.Fatal(t, err)
	for _, member := range members.Members {
		add("member %x: %q %s, learner %t", member.ID, member.Name, member.PeerURLs, member.IsLearner)
	}
	if release != format1 {
		users, err := c.UserList(ctx)
		harness.Fatal(t, err)
		add("users %s", users.Users)
	}
	slices.Sort(lines)
	return strings.Join(lines, "")
}
