package maintenance

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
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
		waitForBlockFiles(t, s, 30<<20, 50<<20)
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
		waitForBlockFiles(t, s, 1<<20, 2<<20)
		s.Kill(t)
		s.Restart(t)
		found, err := s.Client(t).Get(ctx, "k")
		harness.Fatal(t, err)
		harness.Equal(t, "version", found.Kvs[0].Version, puts)
	}
}

func waitForBlockFiles(t *testing.T, s *harness.Server, minBytes, maxBytes int64) {
	t.Helper()
	harness.Eventually(t, 30*time.Second, "the block files have the expected size", func() error {
		paths, err := filepath.Glob(filepath.Join(s.DataDir(), "member/snap/blocks-*"))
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
