package harness

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
)

// MixedVersions are the versions of etcd that castd runs beside.
var MixedVersions = []string{"3.5", "3.6", "3.7"}

// StartEtcds starts a cluster of this version of etcd, and waits until that is the cluster version.
func StartEtcds(t testing.TB, version string, n int, flags ...string) *Cluster {
	t.Helper()
	c := StartClusterOf(t, Etcd(t, version), n, flags...)
	c.WaitForVersion(t, version)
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

// SwapToCastd replaces a member's etcd by the server under test.
func (s *Server) SwapToCastd(t testing.TB) {
	t.Helper()
	s.Stop(t)
	s.UseBinary(binary())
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
