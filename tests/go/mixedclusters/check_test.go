package mixedclusters

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func check(t *testing.T, s *harness.Server, status int, flags ...string) string {
	t.Helper()
	return run(t, status, harness.Binary(), slices.Concat([]string{"check"}, s.Flags(), flags)...)
}

// files lists the data directory of a stopped member, with sizes and times.
func files(t *testing.T, s *harness.Server) string {
	return run(t, 0, "find", s.DataDir(), "-printf", "%p %s %T@\n")
}

func TestCheckNamesEachProblem(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 3)
	s, other := c.Members[0], c.Members[1]
	put(t, s.Client(t), "key", "value")
	wantText(t, check(t, s, 0), `"m2" runs etcd 3.6.`, "3 members agree", "--max-learners=1", "castd can start here")
	wantText(t, check(t, s, 0, "--listen-peer-urls="+harness.FreeURL()), "has another scheme or port")
	wantText(t, check(t, s, 1, "--peer-key-file=/dev/null"), "FAIL certificates")
	wantText(t, check(t, s, 1, "--data-dir="+s.DataDir()+"-typo"), "has no data of a member")
	wantText(t, check(t, s, 1, "--wal-dir="+t.TempDir()), "no log of etcd")
	wantText(t, check(t, s, 1, "--data-dir="+s.DataDir()+"-typo", "--initial-cluster-state=existing"), `is not that of "m1"`)
	wantText(t, check(t, s, 1, "--data-dir="+other.DataDir()), `is not that of "m1"`)
	wantText(t, check(t, s, 1, "--force-new-cluster"), "FAIL settings")
	wantText(t, check(t, s, 1, "--log-outputs="+t.TempDir()+"/missing/log"), "FAIL settings")
	wantText(t, check(t, s, 1, "--initial-advertise-peer-urls=https://127.0.0.9:1"), "peers cannot connect")
	harness.Fatal(t, os.Mkdir(s.DataDir()+"/member/snap.etcd", 0o700))
	wantText(t, check(t, s, 1), "from an earlier migration")
	other.Stop(t)
	before := files(t, other)
	wantText(t, check(t, other, 0), "2 members agree", "the stopped member agrees with its peers")
	harness.Equal(t, "files", files(t, other), before)
	wantText(t, check(t, c.Members[2], 1), "does not answer")
}

func TestCheckRefusesARemovedMember(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.7", 3, "--strict-reconfig-check=false")
	removed := c.Followers(t)[0]
	id := removed.ID(t)
	removed.Stop(t)
	_, err := c.Leader(t).SingleClient(t).MemberRemove(ctx(t), id)
	harness.Fatal(t, err)
	for _, s := range c.Running() {
		s.WaitReady(t)
	}
	wantText(t, check(t, removed, 1), "it was removed")
}

func TestStartBesideEtcd34IsRefusedBeforeAnyChange(t *testing.T) {
	t.Parallel()
	s := harness.StartEtcds(t, "3.4", 2).Members[0]
	wantText(t, check(t, s, 1), `runs etcd "3.4.`, "2 members agree")
	s.Stop(t)
	before := files(t, s)
	// As for the first member of kubeadm, the flags do not name the peer.
	s.SetBootstrapFlags("--initial-cluster=" + s.Name + "=" + s.PeerURL())
	wantText(t, run(t, 1, harness.Binary(), s.Flags()...), "castd runs only beside 3.5 to 3.7")
	harness.Equal(t, "files", files(t, s), before)
}

func TestCorruptionCheckOfEtcdAcceptsCastd(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.6", 2, "--corrupt-check-time=1s")
	etcd := c.Members[1]
	c.Members[0].SwapToCastd(t)
	c.MakeLeader(t, etcd)
	client := etcd.SingleClient(t)
	checks := func() int { return strings.Count(etcd.Log(t), "finished peer corruption check") }
	for _, revision := range []int64{0, 3} {
		put(t, client, "key", "value")
		// Right after a check, so that both members have hashed the compaction before the next.
		before := checks()
		waitUntil(t, "etcd has checked", func() bool { return checks() > before })
		_, err := client.Compact(ctx(t), revision, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		waitUntil(t, "etcd has checked again", func() bool { return checks() > before+2 })
	}
	harness.Equal(t, "alarms", ctl(t, etcd, 0, "alarm list"), "")
}

func TestCheckPassesAMemberThatHasStoppedRightAfterACompaction(t *testing.T) {
	eachVersion(t, func(t *testing.T, version string) {
		c := harness.StartEtcds(t, version, 3)
		stopped := c.Followers(t)[0]
		client := stopped.SingleClient(t)
		for _, key := range []string{"a", "b", "a"} {
			put(t, client, key, "value")
		}
		_, err := client.Compact(ctx(t), 4, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		stopped.Stop(t)
		wantText(t, check(t, stopped, 0), "the stopped member agrees with its peers at revision 4")
		put(t, c.Leader(t).SingleClient(t), "later", "value")
		check(t, stopped, 0)
	})
}

func TestCheckComparesTheDatabaseOfAStoppedMember(t *testing.T) {
	eachVersion(t, func(t *testing.T, version string) {
		c := harness.StartEtcds(t, version, 3)
		stopped, client := c.Followers(t)[0], c.Leader(t).SingleClient(t)
		compact := func(revision int64) {
			_, err := client.Compact(ctx(t), revision, clientv3.WithCompactPhysical())
			harness.Fatal(t, err)
		}
		// Revisions 2 to 11 have overwritten and deleted keys on both sides of each compaction.
		for _, step := range []string{"+a", "+b", "+a", "-b", "+c", "+b", "-a", "+d", "+c", "+e"} {
			if key := step[1:]; step[0] == '+' {
				put(t, client, key, "VALUE-OF-"+key)
			} else {
				retry(t, func(ctx context.Context) (any, error) { return client.Delete(ctx, key) })
			}
		}
		stopped.WaitReady(t)
		stopped.Stop(t)
		put(t, client, "later", "value")
		path := stopped.DataDir() + "/member/snap/db"
		right, err := os.ReadFile(path)
		harness.Fatal(t, err)
		wrong := bytes.ReplaceAll(right, []byte("VALUE-OF-d"), []byte("VALUE-OF-x"))
		for _, compaction := range []int64{0, 3, 7, 10} {
			if compaction > 0 {
				compact(compaction)
			}
			harness.Fatal(t, os.WriteFile(path, right, 0o600))
			wantText(t, check(t, stopped, 0), "the stopped member agrees with its peers at revision 11")
			harness.Fatal(t, os.WriteFile(path, wrong, 0o600))
			wantText(t, check(t, stopped, 1), "FAIL hashes", fmt.Sprintf("%q differs from a majority", stopped.Name))
		}
		compact(12)
		wantText(t, check(t, stopped, 0), "could not be compared")
		c.KillAll(t)
		wantText(t, check(t, stopped, 0), "no member runs, so neither")
	})
}
