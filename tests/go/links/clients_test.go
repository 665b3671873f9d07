package links

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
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
