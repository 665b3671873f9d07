package maintenance

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestDefragmentFreesDiskSpaceWithoutFurtherWrites(t *testing.T) {
	t.Parallel()
	for _, isOffline := range []bool{false, true} {
		s := harness.StartAlone(t)
		if !s.IsCastd() {
			t.Skip("the files are castd's")
		}
		c, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
		const puts = 40
		for range puts {
			_, err := c.Put(ctx, "k", strings.Repeat("v", 1<<20))
			harness.Fatal(t, err)
		}
		waitForBlockFiles(t, s.DataDir(), 30<<20, 50<<20)
		_, err := c.Compact(ctx, puts+1, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		if isOffline {
			// With this entry, the log says that the compaction is committed.
			_, err = c.Put(ctx, "other", "")
			harness.Fatal(t, err)
			s.Stop(t)
			castutl := harness.ToolPath("castutl")
			err = exec.Command(castutl, "defrag", "--data-dir", s.DataDir()).Run()
		} else {
			_, err = c.Defragment(ctx, s.Addr)
		}
		harness.Fatal(t, err)
		waitForBlockFiles(t, s.DataDir(), 1<<20, 2<<20)
		s.Kill(t)
		s.Restart(t)
		found, err := s.Client(t).Get(ctx, "k")
		harness.Fatal(t, err)
		harness.Equal(t, "version", found.Kvs[0].Version, puts)
	}
}

func TestFullDiskIsNamedAndFreeingSpaceIsEnough(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartOnSmallDisk(t, `setpriv --pdeathsig KILL "$@" || ! echo first exit || setpriv --pdeathsig KILL "$@" || echo second exit; rm "$0/other"; exec "$@"`)
	if !strings.Contains(s.Log(t), "the disk may be full before the quota is reached") {
		t.Error("no warning about the small disk")
	}
	c := s.Client(t)
	_ = os.WriteFile(dir+"/other", make([]byte, 400<<20), 0o600)
	// The second process starts, as long as it only reads, and ends at a write.
	acknowledged, log := 0, ""
	harness.Eventually(t, time.Minute, "two processes have exited", func() error {
		for !strings.Contains(log, "second exit") {
			_, err := c.Put(harness.Context(t, 2*time.Second), fmt.Sprint(acknowledged), strings.Repeat("v", 1e6))
			if log = s.Log(t); err != nil {
				return err
			}
			acknowledged++
		}
		return nil
	})
	if strings.Count(log, "is full, and no data is lost") != 2 {
		t.Errorf("not both exits name the full disk:\n%s", log)
	}
	harness.Equal(t, "advice to restore", strings.Contains(log, "restore a"), false)
	s.WaitReady(t)
	found, err := s.Client(t).Get(harness.Context(t, time.Minute), fmt.Sprint(acknowledged-1))
	harness.Fatal(t, err)
	harness.Equal(t, "the last acknowledged key", found.Count, 1)
}

func TestMemberStartsOnADiskWithoutFreeBlocksOrInodes(t *testing.T) {
	t.Parallel()
	const fill = `cat /dev/zero >"$0/other" || mount -o remount,nr_inodes=$(df --output=iused "$0" | tail -1 | tr -d " ") "$0"`
	s, _ := harness.StartOnSmallDisk(t, `setpriv --pdeathsig KILL "$@" & echo $! >"$0/pid"; wait; `+fill+`; echo full; exec "$@"`)
	_, err := s.Client(t).Put(harness.Context(t, time.Minute), "k", "v")
	harness.Fatal(t, err)
	harness.Fatal(t, exec.Command("sh", "-c", `kill $(cat "$0")`, fmt.Sprintf("/proc/%d/root%s/pid", s.Pid(), s.DataDir())).Run())
	harness.Eventually(t, time.Minute, "the disk is full", func() error {
		if !strings.Contains(s.Log(t), "\nfull\n") {
			return fmt.Errorf("it is not")
		}
		return nil
	})
	s.WaitReady(t)
	found, err := s.Client(t).Get(harness.Context(t, time.Minute), "k")
	harness.Fatal(t, err)
	harness.Equal(t, "keys", found.Count, 1)
}

func TestBlocksThatAreReservedForRootCountAsFree(t *testing.T) {
	t.Parallel()
	if os.Geteuid() != 0 {
		t.Skip("needs root")
	}
	s := harness.StartAlone(t)
	mount := `truncate -s 500M "$0.img"; mkfs.ext4 -q -m 50 "$0.img"; mount -o loop "$0.img" "$0"; exec "$@"`
	s.RestartThrough(t, fmt.Sprintf(`exec unshare -m sh -ec '%s' %q "$@"`, mount, s.DataDir()))
	if free := s.Metric(t, `castd_disk_free_bytes{disk="store"}`); free < 350e6 {
		t.Errorf("%.0f bytes are free", free)
	}
}

func TestDefragmentOnATightDiskFailsAndTheMemberGoesOn(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartOnSmallDisk(t, `exec "$@"`)
	c, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	// Each fourth value is overwritten.
	const puts = 1500
	for i := range puts {
		_, err := c.Put(ctx, fmt.Sprint(i*min(i%4, 1)), strings.Repeat("v", 50_000))
		harness.Fatal(t, err)
	}
	// A defragmentation writes a checkpoint, so all values are on disk afterwards.
	_, err := c.Defragment(ctx, s.Addr)
	harness.Fatal(t, err)
	_, err = c.Compact(ctx, puts+1, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	var disk syscall.Statfs_t
	harness.Fatal(t, syscall.Statfs(dir, &disk))
	harness.Fatal(t, os.WriteFile(dir+"/other", make([]byte, int64(disk.Bavail)*disk.Bsize-40<<20), 0o600))

	_, err = c.Defragment(ctx, s.Addr)
	if err == nil || !strings.Contains(err.Error(), "no space left on device") {
		t.Fatalf("the defragmentation ends with %v", err)
	}
	_, err = c.Put(ctx, "after", "")
	harness.Fatal(t, err)
	harness.Fatal(t, os.Remove(dir+"/other"))
	_, err = c.Defragment(ctx, s.Addr)
	harness.Fatal(t, err)
}

func TestDeletedDataLeavesATightDisk(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartOnSmallDisk(t, `exec "$@"`)
	c, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	for i := range 1500 {
		_, err := c.Put(ctx, fmt.Sprint("k", i), strings.Repeat("v", 50_000))
		harness.Fatal(t, err)
		// A defragmentation writes a checkpoint. The remaining values then fit on the tight disk.
		if i == 1350 {
			_, err = c.Defragment(ctx, s.Addr)
			harness.Fatal(t, err)
		}
	}
	// A live and a deleted value share an unsaved block, whose rewrite needs no room.
	_, err := c.Txn(ctx).Then(clientv3.OpPut("live", "v"), clientv3.OpPut("k", "v")).Commit()
	harness.Fatal(t, err)
	waitForBlockFiles(t, dir, 60<<20, 100<<20)
	var disk syscall.Statfs_t
	harness.Fatal(t, syscall.Statfs(dir, &disk))
	harness.Fatal(t, os.WriteFile(dir+"/other", make([]byte, int64(disk.Bavail)*disk.Bsize-17<<20), 0o600))
	deleted, err := c.Delete(ctx, "k", clientv3.WithPrefix())
	harness.Fatal(t, err)
	_, err = c.Compact(ctx, deleted.Header.Revision, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	_, err = c.Defragment(ctx, s.Addr)
	harness.Fatal(t, err)
	waitForBlockFiles(t, dir, 0, 10<<20)
}

func waitForBlockFiles(t *testing.T, dir string, minBytes, maxBytes int64) {
	t.Helper()
	harness.Eventually(t, 30*time.Second, "the block files have the expected size", func() error {
		paths, err := filepath.Glob(filepath.Join(dir, "member/snap/blocks-*"))
		var size int64
		for _, path := range paths {
			if info, err := os.Stat(path); err == nil {
				size += info.Size()
			}
		}
		if size < minBytes || size > maxBytes {
			return fmt.Errorf("%d bytes", size)
		}
		return err
	})
}
