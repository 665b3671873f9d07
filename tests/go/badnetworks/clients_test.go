package badnetworks

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestClientDoesNotWaitForSilentEndpoints(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	silent := harness.StartProxy(t, s)
	silent.Stall()
	endpoints := strings.Repeat(silent.Addr+",", 3) + s.Addr
	timeouts := []string{"--dial-timeout=1h", "--command-timeout=30s"}
	harness.Fatal(t, harness.NewShell(t).Exec(t, harness.ToolPath("castctl"), append(timeouts, "--endpoints", endpoints, "get", "k")...).Err())
}

func startProxy(t *testing.T, endpoints ...string) *clientv3.Client {
	address := harness.FreeAddr()
	harness.NewShell(t).Start(t, fmt.Sprintf("%s grpc-proxy start --dial-keepalive-time 1h --listen-addr %s --endpoints %s",
		harness.Binary(), address, strings.Join(endpoints, ",")))
	harness.Fatal(t, harness.WaitReady(address))
	return harness.ClientThrough(t, &harness.Proxy{Addr: address})
}

func TestProxyLeavesAnEndpointThatFallsSilent(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	first, second := harness.StartProxy(t, s), harness.StartProxy(t, s)
	second.Block()
	c := startProxy(t, first.Addr, second.Addr)
	second.Resume()
	first.Stall()
	harness.Eventually(t, 30*time.Second, "a put succeeds", func() error {
		_, err := c.Put(harness.Context(t, 700*time.Millisecond), "k", "")
		return err
	})
}

func TestProxyWaitsForAMemberThatRestarts(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	c := startProxy(t, s.Addr)
	s.Kill(t)
	// A read notices the lost connection.
	_, _ = c.Get(harness.Context(t, time.Second), "k")
	granted := make(chan error)
	go func() {
		_, err := pb.NewLeaseClient(c.ActiveConnection()).LeaseGrant(harness.Context(t, time.Minute), &pb.LeaseGrantRequest{TTL: 60})
		granted <- err
	}()
	s.Restart(t)
	harness.Fatal(t, <-granted)
}

func TestKeepAliveLeavesAnEndpointThatFallsSilent(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	first, second := harness.StartProxy(t, s), harness.StartProxy(t, s)
	lease, err := s.Client(t).Grant(harness.Context(t, time.Minute), 9)
	harness.Fatal(t, err)
	second.Block()
	harness.NewShell(t).Start(t, fmt.Sprintf("%s --endpoints %s,%s lease keep-alive %x", harness.ToolPath("castctl"), first.Addr, second.Addr, int64(lease.ID)))
	awaitRenewals := func(count float64) {
		harness.Eventually(t, time.Minute, "the lease is renewed", func() error {
			if s.Metric(t, "etcd_debugging_lease_renewed_total") < count {
				return harness.ErrNotYet
			}
			return nil
		})
	}
	awaitRenewals(2)
	second.Resume()
	first.Stall()
	awaitRenewals(4)
}
