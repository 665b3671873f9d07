package migration

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func save(t *testing.T, s *harness.Server) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "snapshot.db")
	run(t, harness.Reference(t, "etcdctl-3.7"), "--endpoints", s.Addr, "--user", "root:secret", "snapshot", "save", path)
	return path
}

// restore starts a server on a snapshot that a tool has restored.
func restore(t *testing.T, snapshot, binary, tool string, flags ...string) *harness.Server {
	t.Helper()
	s := harness.StartBinary(t, binary, flags...)
	s.Kill(t)
	harness.Fatal(t, os.RemoveAll(s.DataDir()))
	run(t, tool, "snapshot", "restore", snapshot, "--data-dir", s.DataDir(), "--name", s.Name,
		"--initial-cluster", s.Name+"="+s.PeerURL(), "--initial-advertise-peer-urls", s.PeerURL())
	s.Restart(t)
	return s
}

// withoutMembers removes the lines of a state that a restore changes.
func withoutMembers(state string) string {
	lines := strings.Split(state, "\n")
	kept := lines[:0]
	for _, line := range lines {
		if !strings.HasPrefix(line, "member ") {
			kept = append(kept, line)
		}
	}
	return strings.Join(kept, "\n")
}

func TestSnapshotOfCastdIsRestoredByEveryTool(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, harness.Binary())
	fill(t, s, 10_000)
	want := withoutMembers(state(t, s))
	snapshot := save(t, s)
	t.Run("bbolt's own check", func(t *testing.T) {
		db, err := bolt.Open(snapshot, 0o400, &bolt.Options{ReadOnly: true})
		harness.Fatal(t, err)
		defer db.Close()
		harness.Fatal(t, db.View(func(tx *bolt.Tx) error {
			for err := range tx.Check() {
				t.Error(err)
			}
			return nil
		}))
	})
	etcds := etcds(t)
	for name, tools := range map[string][]string{
		"castd":    {harness.Binary(), castutl()},
		"etcd 3.7": {etcds["3.7"], harness.Etcdutl(t)},
		"etcd 3.5": {etcds["3.5"], harness.Etcdutl(t)},
		"etcd 3.4": {etcds["3.4"], harness.Reference(t, "etcdctl-3.4")},
		// It leaves the members of the old cluster in the file.
		"castd after etcdctl 3.4": {harness.Binary(), harness.Reference(t, "etcdctl-3.4")},
		"castd after etcdutl 3.7": {harness.Binary(), harness.Etcdutl(t)},
	} {
		t.Run(name, func(t *testing.T) {
			restored := restore(t, snapshot, tools[0], tools[1])
			harness.Equal(t, "restored state", withoutMembers(state(t, restored)), want)
			write(t, restored, "after")
		})
	}
}

// restoreCluster replaces the data of each member by that of a snapshot, which its tool restores.
func restoreCluster(t *testing.T, cluster *harness.Cluster, tools, snapshots [3]string) {
	t.Helper()
	cluster.KillAll(t)
	var initial []string
	for _, s := range cluster.Members {
		initial = append(initial, s.Name+"="+s.PeerURL())
	}
	for i, s := range cluster.Members {
		harness.Fatal(t, os.RemoveAll(s.DataDir()))
		run(t, tools[i], "snapshot", "restore", snapshots[i], "--data-dir", s.DataDir(), "--name", s.Name,
			"--initial-cluster", strings.Join(initial, ","), "--initial-advertise-peer-urls", s.PeerURL())
	}
	cluster.StartAll(t)
}

// Operators may restore some members with castutl and others with etcdutl.
func TestMembersRestoredByDifferentToolsAgree(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, harness.Binary())
	fill(t, s, 1000)
	snapshot := save(t, s)
	cluster := harness.StartCluster(t, 3)
	restoreCluster(t, cluster, [3]string{castutl(), castutl(), harness.Etcdutl(t)},
		[3]string{snapshot, snapshot, snapshot})
	write(t, cluster.Members[0], "after")
	for _, s := range cluster.Members {
		s.CatchUp(t)
		harness.Equal(t, "state of "+s.Name, state(t, s), state(t, cluster.Members[0]))
	}
}

func TestSnapshotOfEtcdIsRestoredInCastd(t *testing.T) {
	t.Parallel()
	for version, etcd := range etcds(t) {
		t.Run(version, func(t *testing.T) {
			s := harness.StartBinary(t, etcd)
			fill(t, s, 10_000)
			restored := restore(t, save(t, s), harness.Binary(), castutl())
			harness.Equal(t, "restored state", withoutMembers(state(t, restored)), withoutMembers(state(t, s)))
		})
	}
}

// A snapshot is the state of one revision, whatever is written meanwhile.
func TestSnapshotIsConsistentUnderLoad(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, harness.Binary())
	fill(t, s, 50_000)
	ctx, stop := context.WithCancel(harness.Context(t, testTimeout))
	var writers sync.WaitGroup
	for i := range 4 {
		c := client(t, s)
		writers.Go(func() {
			for n := 0; ctx.Err() == nil; n++ {
				value := fmt.Sprint(n)
				_, _ = c.Txn(ctx).Then(clientv3.OpPut(fmt.Sprintf("pair/%d/a", i), value),
					clientv3.OpPut(fmt.Sprintf("pair/%d/b", i), value)).Commit()
			}
		})
	}
	for range 3 {
		restored := restore(t, save(t, s), harness.Binary(), castutl())
		got, err := client(t, restored).Get(harness.Context(t, testTimeout), "pair/", clientv3.WithPrefix())
		harness.Fatal(t, err)
		for i := 0; i+1 < len(got.Kvs); i += 2 {
			harness.Equal(t, string(got.Kvs[i].Key), string(got.Kvs[i].Value), string(got.Kvs[i+1].Value))
		}
	}
	stop()
	writers.Wait()
}

func TestRestoreWithHigherRevision(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, harness.Binary())
	fill(t, s, 1000)
	snapshot := save(t, s)
	ctx := harness.Context(t, testTimeout)
	before, err := client(t, s).Get(ctx, "key/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	dir := filepath.Join(t.TempDir(), "data")
	run(t, castutl(), "snapshot", "restore", snapshot, "--data-dir", dir, "--bump-revision", "1000000", "--mark-compacted")
	restored := harness.StartBinary(t, harness.Binary())
	restored.Kill(t)
	harness.Fatal(t, os.RemoveAll(restored.DataDir()))
	harness.Fatal(t, os.Rename(dir, restored.DataDir()))
	restored.Restart(t)
	c := client(t, restored)
	after, err := c.Get(ctx, "key/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "keys", harness.FormatKVs(after.Kvs), harness.FormatKVs(before.Kvs))
	harness.Equal(t, "revision", after.Header.Revision, before.Header.Revision+1_000_000)
	// A watcher that knew an earlier revision must learn that it has to read everything again.
	watched := <-c.Watch(ctx, "key/", clientv3.WithPrefix(), clientv3.WithRev(before.Header.Revision))
	harness.Equal(t, "compact revision for an old watcher", watched.CompactRevision, after.Header.Revision)
}

// Members that were restored from different snapshots have different stores.
func TestCorruptMemberRaisesAlarm(t *testing.T) {
	t.Parallel()
	for _, flags := range [][]string{
		{"--corrupt-check-time=1s"},
		{"--feature-gates=CompactHashCheck=true", "--compact-hash-check-time=1s"},
	} {
		t.Run(strings.Join(flags, " "), func(t *testing.T) {
			var snapshots []string
			for _, value := range []string{"good", "evil"} {
				s := harness.StartBinary(t, harness.Binary())
				fill(t, s, 100)
				write(t, s, "x"+value)
				snapshots = append(snapshots, save(t, s))
			}
			cluster := harness.StartCluster(t, 3, flags...)
			corrupt := cluster.Members[2]
			corruptID := corrupt.ID(t)
			restoreCluster(t, cluster, [3]string{castutl(), castutl(), castutl()},
				[3]string{snapshots[0], snapshots[0], snapshots[1]})
			ctx, c := harness.Context(t, testTimeout), client(t, cluster.Members[0])
			harness.Eventually(t, 30*time.Second, "the CORRUPT alarm", func() error {
				current, err := c.Get(ctx, "xgood")
				if err != nil && !strings.Contains(err.Error(), "corrupt") {
					return err
				}
				if err == nil {
					_, _ = c.Compact(ctx, current.Header.Revision)
					_, _ = c.Put(ctx, "next", "")
				}
				alarms, err := c.AlarmList(ctx)
				if err != nil {
					return err
				}
				// As in etcd, the periodic check trusts the leader, which may be the corrupt member.
				trustsLeader := strings.HasPrefix(flags[0], "--corrupt-check-time")
				for _, alarm := range alarms.Alarms {
					if alarm.Alarm == pb.AlarmType_CORRUPT && (trustsLeader || alarm.MemberID == corruptID) {
						return nil
					}
				}
				return fmt.Errorf("alarms: %v, want CORRUPT for %x", alarms.Alarms, corruptID)
			})
		})
	}
}
