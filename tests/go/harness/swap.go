package harness

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"
)

// MixedVersions are the versions of etcd that castd is tested beside.
var MixedVersions = ShortOrFull([]string{"3.5", "3.7"}, []string{"3.5", "3.6", "3.7"})

// OlderReleases returns the older patch releases of etcd that castd is tested beside.
func OlderReleases() []string {
	return ShortOrFull([]string{"3.5.21"}, []string{"3.5.15", "3.5.21", "3.6.5"})
}

// Minor returns the 3.5 of a release such as 3.5.21.
func Minor(release string) string { return release[:len("3.5")] }

// StartEtcds starts a cluster of this version of etcd, and waits until that is the cluster version.
func StartEtcds(t testing.TB, version string, n int, flags ...string) *Cluster {
	t.Helper()
	c := StartClusterOf(t, Etcd(t, version), n, flags...)
	c.WaitForVersion(t, Minor(version))
	return c
}

// WaitForVersion waits until all running members have a cluster version such as 3.6.
func (c *Cluster) WaitForVersion(t testing.TB, version string) {
	t.Helper()
	for _, s := range c.Running() {
		Eventually(t, settleTimeout, s.Name+" has the cluster version "+version, func() error {
			if reply, err := s.Get("/version"); !strings.Contains(reply.Body, `"etcdcluster":"`+version) {
				return fmt.Errorf("%v %v", reply, err)
			}
			return nil
		})
	}
}

// WaitForOwnVersion waits until the cluster version is the minor version of this server.
// A new cluster serves requests before its leader has set that version.
func (s *Server) WaitForOwnVersion(t testing.TB, timeout time.Duration) {
	t.Helper()
	Eventually(t, timeout, "the cluster has the server's version", func() error {
		reply, err := s.Get("/version")
		if err != nil {
			return err
		}
		var version struct{ Etcdserver, Etcdcluster string }
		if err := json.Unmarshal([]byte(reply.Body), &version); err != nil {
			return err
		}
		if minor, found := strings.CutSuffix(version.Etcdcluster, ".0"); !found || !strings.HasPrefix(version.Etcdserver, minor+".") {
			return fmt.Errorf("versions: %s", reply.Body)
		}
		return nil
	})
}

// SwapToCastd replaces a member's etcd by the server under test.
func (s *Server) SwapToCastd(t testing.TB) {
	t.Helper()
	s.Stop(t)
	s.UseBinary(Binary())
	s.Restart(t)
}

// SwapToEtcd replaces a member's castd by this version of etcd.
func (s *Server) SwapToEtcd(t testing.TB, version string) {
	t.Helper()
	s.Stop(t)
	exported := s.DataDir() + ".exported"
	out, err := exec.Command(ToolPath("castutl"), "export", "--data-dir", s.DataDir(), "--output", exported).CombinedOutput()
	if err != nil {
		t.Fatalf("export: %v\n%s", err, out)
	}
	Fatal(t, os.RemoveAll(s.DataDir()))
	Fatal(t, os.Rename(exported, s.DataDir()))
	s.UseBinary(Etcd(t, version))
	s.Restart(t)
}

// MakeLeader moves the leadership to a member.
func (c *Cluster) MakeLeader(t testing.TB, s *Server) {
	t.Helper()
	Eventually(t, settleTimeout, s.Name+" leads", func() error {
		leader := c.Leader(t)
		if leader == s {
			return nil
		}
		_, err := leader.SingleClient(t).MoveLeader(Context(t, stopTimeout), s.ID(t))
		return fmt.Errorf("%s leads: %v", leader.Name, err)
	})
}

// Backup saves a backup of a member without auth, and returns its path.
func (s *Server) Backup(t testing.TB) string {
	t.Helper()
	s.WaitReady(t)
	stream, err := s.SingleClient(t).Snapshot(Context(t, readyTimeout))
	Fatal(t, err)
	defer stream.Close()
	content, err := io.ReadAll(stream)
	Fatal(t, err)
	path := filepath.Join(t.TempDir(), "backup")
	Fatal(t, os.WriteFile(path, content, 0o600))
	return path
}

// BumpFlags are the flags of a restore for Kubernetes.
var BumpFlags = []string{"--bump-revision=1000000000", "--mark-compacted"}

// Restore kills all members, and replaces their data by a backup. The members take turns with the tools.
func (c *Cluster) Restore(t testing.TB, backup string, tools []string, flags ...string) {
	t.Helper()
	c.KillAll(t)
	for i, s := range c.Members {
		s.setInitialCluster("new", c.Members...)
		Fatal(t, os.RemoveAll(s.DataDir()))
		own := []string{"snapshot", "restore", backup, "--name", s.Name, "--data-dir", s.DataDir(), "--initial-advertise-peer-urls", s.PeerURL()}
		if out, err := exec.Command(tools[i%len(tools)], slices.Concat(own, s.bootstrapFlags[:1], flags)...).CombinedOutput(); err != nil {
			t.Fatalf("restore: %v\n%s", err, out)
		}
	}
}

// CorruptionChecks returns the flags that turn on all corruption checks in castd and in this version of etcd.
func CorruptionChecks(version string) []string {
	if Minor(version) == "3.5" {
		return []string{"--experimental-initial-corrupt-check", "--experimental-corrupt-check-time=1s",
			"--experimental-compact-hash-check-enabled", "--experimental-compact-hash-check-time=1s"}
	}
	return []string{"--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true", "--corrupt-check-time=1s", "--compact-hash-check-time=1s"}
}
