package mixedclusters

import (
	"context"
	"fmt"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestClusterVersionStaysUntilItIsRaised(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.5", 2)
	first, second := c.Members[0], c.Members[1]
	first.SwapToCastd(t)
	wantText(t, ctl(t, first, 1, "upgrade 3.6"), "supports versions up to 3.5.0")
	wantText(t, ctl(t, second, 1, "upgrade 3.6"), "this endpoint runs etcd")
	second.SwapToCastd(t)
	// Each new leader decides about the version.
	c.MakeLeader(t, first)
	c.MakeLeader(t, second)
	second.SwapToEtcd(t, "3.5")
	wantSameState(t, c)
	second.SwapToCastd(t)
	c.WaitForVersion(t, "3.5")
	wantText(t, ctl(t, first, 0, "upgrade 3.7"), "cluster version 3.7")
	c.WaitForVersion(t, "3.7")
	wantText(t, ctl(t, first, 1, "upgrade 3.6"), "only a downgrade lowers it")
	first.Stop(t)
	export := []string{"export", "--data-dir", first.DataDir(), "--output", t.TempDir() + "/out", "--etcd-version=3.5"}
	wantText(t, run(t, 0, harness.ToolPath("castutl"), export...), "lowering the cluster version")
}

func downgrade(t *testing.T, s *harness.Server, action pb.DowngradeRequest_DowngradeAction, version string) string {
	response, err := pb.NewMaintenanceClient(s.Conn(t)).Downgrade(ctx(t), &pb.DowngradeRequest{Action: action, Version: version})
	return fmt.Sprint(response.GetVersion(), " ", err)
}

func downgradeTarget(t *testing.T, s *harness.Server) string {
	return retry(t, func(context.Context) (*pb.StatusResponse, error) { return s.Status() }).DowngradeInfo.GetTargetVersion()
}

func TestDowngradeRunsAsInEtcd(t *testing.T) {
	t.Parallel()
	for leader, name := range []string{"castd leads", "etcd leads"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := harness.StartEtcds(t, "3.7", 2, "--downgrade-check-time=200ms")
			ours, etcd := c.Members[0], c.Members[1]
			ours.SwapToCastd(t)
			c.MakeLeader(t, c.Members[leader])
			compare := func(target string) {
				t.Helper()
				for _, version := range []string{"3.6", "3.6.9", "3.6.0-rc.1", "3.5", "3.7", "4.6", "3", "", "v3.6", "3.6.0.0", "3.x"} {
					for _, action := range []pb.DowngradeRequest_DowngradeAction{pb.DowngradeRequest_VALIDATE, 3} {
						harness.Equal(t, fmt.Sprint(action, " ", version), downgrade(t, ours, action, version), downgrade(t, etcd, action, version))
					}
				}
				harness.Equal(t, "targets", downgradeTarget(t, ours)+" "+downgradeTarget(t, etcd), target+" "+target)
			}
			ctl(t, ours, 0, "downgrade cancel")
			compare("")
			ctl(t, etcd, 0, "downgrade enable 3.6")
			c.WaitForVersion(t, "3.6")
			compare("3.6.0")
			ctl(t, ours, 0, "downgrade cancel")
			c.WaitForVersion(t, "3.7")
			compare("")

			ctl(t, ours, 0, "downgrade enable 3.6")
			c.WaitForVersion(t, "3.6")
			// The downgrade is in checkpoints, exports and imports.
			ours.SwapToEtcd(t, "3.6")
			ours.SwapToCastd(t)
			harness.Equal(t, "target after two swaps", downgradeTarget(t, ours), "3.6.0")
			waitUntil(t, "etcd's files are those of 3.6", func() bool {
				status, _ := etcd.Status()
				return status.GetStorageVersion() == "3.6.0"
			})
			etcd.Stop(t)
			etcd.UseBinary(harness.Etcd(t, "3.6"))
			etcd.Restart(t)
			waitUntil(t, "the downgrade ends", func() bool { return downgradeTarget(t, ours) == "" })
			wantSameState(t, c)
		})
	}
}
