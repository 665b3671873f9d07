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
	s, dir := harness.StartOnSmallDisk(t, `setpriv --pdeathsig KILL "$@" || ! echo first exit || setpriv --pdeathsig KILL "$@" || echo second exit; rm "$0/other"; exec "$@"`)
	if !strings.Contains(s.Log(t), "the disk may be full before the quota is reached") {
		t.Error("no warning about the small disk")
	}
	c := s.Client(t)
	_ = os.WriteFile(dir+"/other", make([]byte, 400<<20), 0o600)
	acknowledged := 0
	for ; !strings.Contains(s.Log(t), "first exit"); acknowledged++ {
		if _, err := c.Put(harness.Context(t, 10*time.Second), fmt.Sprint(acknowledged), strings.Repeat("v", 1e6)); err != nil {
			break
		}
	}
	var log string
	harness.Eventually(t, time.Minute, "the second start has failed", func() error {
		if log = s.Log(t); !strings.Contains(log, "second exit") {
			return fmt.Errorf("it has not")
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

func TestDefragmentOnATightDiskFailsAndTheMemberGoesOn(t *testing.T) {
	s, dir := harness.StartOnSmallDisk(t, `exec "$@"`)
	c, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	// Each fourth value is overwritten.
	const puts = 1500
	for i := range puts {
		_, err := c.Put(ctx, fmt.Sprint(i*min(i%4, 1)), strings.Repeat("v", 50_000))
		harness.Fatal(t, err)
	}
	waitForBlockFiles(t, dir, 60<<20, 100<<20)
	_, err := c.Compact(ctx, puts+1, clientv3.WithCompactPhysical())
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
	s, dir := harness.StartOnSmallDisk(t, `exec "$@"`)
	c, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	for i := range 1500 {
		_, err := c.Put(ctx, fmt.Sprint("k", i), strings.Repeat("v", 50_000))
		harness.Fatal(t, err)
	}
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
