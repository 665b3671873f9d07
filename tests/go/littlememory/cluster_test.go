package littlememory

import (
	"context"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// A member that changes its role holds the queues of both roles for a while.
func TestLeaderTransfersUnderLargePutsFitIntoLittleMemory(t *testing.T) {
	const writersPerMember, putsPerTerm, transfers = 24, 40, 6
	c := harness.PrepareCluster(t, 3)
	for _, s := range c.Members {
		s.LimitMemory(t, 192<<20)
	}
	c.StartAll(t)
	ctx, stop := context.WithCancel(harness.Context(t, 5*time.Minute))
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	var answered atomic.Int64
	value := strings.Repeat("v", 1_000_000)
	for n := range writersPerMember * len(c.Members) {
		client := c.Members[n%len(c.Members)].Client(t)
		writers.Go(func() {
			for ctx.Err() == nil {
				// A put may be refused, or lost with its leader.
				_, _ = client.Put(ctx, key(n), value)
				answered.Add(1)
			}
		})
	}
	for range transfers {
		due := answered.Load() + putsPerTerm
		harness.Eventually(t, time.Minute, "answers to puts", func() error {
			if answered.Load() < due {
				return harness.ErrNotYet
			}
			return nil
		})
		leader := c.Leader(t)
		for _, s := range c.Members {
			if s != leader {
				// The transfer may time out behind the puts.
				_, _ = leader.Client(t).MoveLeader(ctx, s.ID(t))
				break
			}
		}
	}
	stop()
	harness.Equal(t, "running members", len(c.Running()), len(c.Members))
}
