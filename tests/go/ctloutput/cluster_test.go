package ctloutput

import (
	_ "embed"
	"fmt"
	"maps"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

//go:embed steps_cluster.txt
var clusterStepsText string

const prepareTimeout = 60 * time.Second

func TestClusterOutputEqualsThatOfEtcd34(t *testing.T) {
	t.Parallel()
	compareClusters(t, harness.Reference(t, "etcdctl-3.4"), harness.Etcd(t, "3.4"))
}

func TestClusterOutputEqualsThatOfEtcd37(t *testing.T) {
	t.Parallel()
	compareClusters(t, harness.Reference(t, "etcdctl-3.7"),
		harness.Etcd(t, "3.7"))
}

func compareClusters(t *testing.T, etcdctl, etcd string) {
	t.Helper()
	steps, err := parse(clusterStepsText)
	harness.Fatal(t, err)
	// Two URLs: a member ID is a hash of the URL and the time in seconds, so adding the same
	// URL again within a second would give the ID of the removed member.
	variables := map[string]string{"NEW": harness.FreeURL(), "OTHER": harness.FreeURL()}
	reference := harness.StartClusterOf(t, etcd, 3)
	theirs, want := runOnCluster(t, etcdctl, reference, variables, steps)
	reference.KillAll(t)
	server := harness.StartCluster(t, 3)
	server.MoveTo(t, reference)
	ours, got := runOnCluster(t, etcdctl, server, variables, steps)
	comparison{t, "steps_cluster.txt", steps, !server.Members[0].IsOlderThan("3.5")}.check(ours, got, theirs, want)
}

func runOnCluster(t *testing.T, etcdctl string, c *harness.Cluster, variables map[string]string, steps []step) (*runner, []result) {
	t.Helper()
	prepareCluster(t, c, c.Members[0])
	r := &runner{etcdctl: etcdctl, captured: map[string]string{}, cluster: true, variables: maps.Clone(variables)}
	for i, s := range c.Members {
		if i > 0 {
			r.addr += ","
		}
		r.addr += s.Addr
		r.variables[fmt.Sprint("E", i+1)] = s.Addr
		r.variables[fmt.Sprint("P", i+1)] = s.PeerURL()
		r.variables[fmt.Sprint("M", i+1)] = fmt.Sprintf("%x", s.ID(t))
	}
	return r, r.runAll(t, steps, c.Members[0].Version())
}

// prepareCluster waits until the cluster accepts membership changes, then moves the
// leadership to first.
func prepareCluster(t *testing.T, c *harness.Cluster, first *harness.Server) {
	t.Helper()
	ctx := harness.Context(t, 2*prepareTimeout)
	stub := pb.NewClusterClient(first.Conn(t))
	harness.Eventually(t, prepareTimeout, "the cluster accepts membership changes", func() error {
		_, err := stub.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{first.PeerURL()}})
		if _, text := harness.ErrorParts(err); text == "etcdserver: unhealthy cluster" {
			return err
		}
		return nil
	})
	if leader := c.Leader(t); leader != first {
		_, err := pb.NewMaintenanceClient(leader.Conn(t)).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: first.ID(t)})
		harness.Fatal(t, err)
		c.Leader(t)
	}
}
