package lease

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The holder is no administrator, so each of its keep-alives needs a check of the lease's keys. It shares
// its connection with more writes than a connection may have in progress.
func TestRenewedLeaseOutlivesAQueueOfSlowWrites(t *testing.T) {
	const ttl, writers, queue = 4, 400, 4 * time.Second
	s := harness.StartAlone(t)
	root, call := s.SingleClient(t), harness.Context(t, 5*time.Minute)
	must := func(_ any, err error) { t.Helper(); harness.Fatal(t, err) }
	must(root.RoleAdd(call, "app"))
	must(root.RoleGrantPermission(call, "app", "a", "z", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(root.UserAdd(call, "app", "x"))
	must(root.UserGrantRole(call, "app", "app"))
	s.EnableAuth(t)
	c := s.ClientAs(t, "app")
	for first := 0; first < 30_000; first += 125 {
		var puts []clientv3.Op
		for i := range 125 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("many/", first+i), ""))
		}
		_, err := c.Txn(call).Then(puts...).Commit()
		harness.Fatal(t, err)
	}
	// Each comparison visits all keys. Their number is chosen for the speed of this machine.
	var comparisons []clientv3.Cmp
	write := func(ctx context.Context) {
		_, _ = c.Txn(ctx).If(comparisons...).Then(clientv3.OpPut("slow", "")).Commit()
	}
	for took := time.Duration(0); took < queue/writers && len(comparisons) < 128; {
		comparisons = append(comparisons, clientv3.Compare(clientv3.ModRevision("many/"), ">", 0).WithPrefix())
		began := time.Now()
		write(call)
		took = time.Since(began)
	}

	lease, err := c.Grant(call, ttl)
	harness.Fatal(t, err)
	renewals, err := c.KeepAlive(call, lease.ID)
	harness.Fatal(t, err)
	<-renewals
	var load sync.WaitGroup
	running, stop := context.WithCancel(call)
	defer load.Wait()
	defer stop()
	for range writers {
		load.Go(func() {
			for running.Err() == nil {
				write(running)
			}
		})
	}
	// The client renews after a third of the TTL, and closes the channel when the lease has ended.
	for count := range 6 {
		if _, isRenewed := <-renewals; !isRenewed {
			t.Fatalf("the lease has ended after %d renewals", count)
		}
	}
}

// A start would otherwise apply them all again.
func TestSlowWritesCauseACheckpoint(t *testing.T) {
	s := harness.StartAlone(t)
	if !s.IsCastd() {
		t.Skip("checkpoints are castd's")
	}
	c, call := s.SingleClient(t), harness.Context(t, 5*time.Minute)
	var comparisons []clientv3.Cmp
	for n := range 128 {
		var puts []clientv3.Op
		for i := range 128 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint("many/", n, "/", i), ""))
		}
		_, err := c.Txn(call).Then(puts...).Commit()
		harness.Fatal(t, err)
		comparisons = append(comparisons, clientv3.Compare(clientv3.ModRevision("many/"), ">", 0).WithPrefix())
	}
	const written = "castd_checkpoint_bytes_written_total"
	harness.Eventually(t, time.Minute, "a checkpoint has the keys", func() error {
		// It may time out on a busy machine.
		_, _ = c.Txn(call).If(comparisons...).Then(clientv3.OpPut("slow", "")).Commit()
		if s.Metric(t, written) < 100_000 {
			return harness.ErrNotYet
		}
		return nil
	})
}
