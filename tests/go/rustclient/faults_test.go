package rustclient

import (
	"context"
	"math/rand"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// faultSchedule returns the actions for a scenario that asks for the next step after each success. Each fault
// hits one member and lasts for one step. After the last step, the answer is "done".
func faultSchedule(t *testing.T, n *harness.Network, random *rand.Rand, afterFault func()) func(string) string {
	var steps []func()
	kinds := 4
	// etcd does not tell its clients of a hung disk.
	if n.Members[0].IsCastd() {
		kinds++
	}
	for _, kind := range random.Perm(kinds) {
		member := random.Intn(len(n.Members))
		s := n.Members[member]
		fault := []struct {
			name        string
			begin, heal func()
		}{
			{"kill", func() { s.Kill(t) }, func() { s.Restart(t) }},
			{"stop", func() { s.Stop(t) }, func() { s.Restart(t) }},
			{"pause", func() { s.Pause(t) }, func() { s.Resume(t) }},
			{"cut off", func() { n.Isolate(t, member, harness.Path{Loss: 1}) }, func() { n.Isolate(t, member, harness.Path{}) }},
			{"hang the disk of", func() { harness.SetFsyncTime(harness.Hung, s) }, func() { harness.SetFsyncTime(0, s) }},
		}[kind]
		steps = append(steps, func() {
			t.Logf("%s %s", fault.name, s.Name)
			fault.begin()
			afterFault()
		}, func() {
			fault.heal()
			n.WaitHealthy(t)
		})
	}
	return func(string) string {
		if len(steps) == 0 {
			return "done"
		}
		steps[0]()
		steps = steps[1:]
		return ""
	}
}

// holdOnce does with Go's mutex what the Rust tasks do. It returns whether it has held the lock throughout.
func holdOnce(ctx context.Context, t *testing.T, c *clientv3.Client) bool {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	session, err := concurrency.NewSession(c, concurrency.WithTTL(5), concurrency.WithContext(ctx))
	if err != nil {
		return false
	}
	defer session.Close()
	mutex := concurrency.NewMutex(session, "lock")
	if mutex.Lock(ctx) != nil {
		return false
	}
	written, err := c.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpPut("holder", "")).Commit()
	if err != nil {
		return false
	}
	time.Sleep(50 * time.Millisecond)
	read, err := c.Txn(ctx).If(mutex.IsOwner()).Then(clientv3.OpGet("holder")).Commit()
	if err != nil || !read.Succeeded {
		return false
	}
	if last := read.Responses[0].GetResponseRange().Kvs[0].ModRevision; last != written.Header.Revision {
		t.Errorf("two holders: Go wrote at revision %d, and another at %d", written.Header.Revision, last)
	}
	return true
}

// compact removes all history, through the first member that can.
func compact(t *testing.T, clients []*clientv3.Client) {
	for _, c := range clients {
		ctx := harness.Context(t, time.Second)
		if now, err := c.Get(ctx, "k"); err == nil {
			if _, err := c.Compact(ctx, now.Header.Revision); err == nil {
				return
			}
		}
	}
}

func TestPromisesHoldWhileMembersFail(t *testing.T) {
	eachFront(t, checkPromisesWhileMembersFail)
}

func checkPromisesWhileMembersFail(t *testing.T, startFront front) {
	eachServer(t, harness.ShortOrFull(nil, []string{"3.7"}), func(t *testing.T, binary string) {
		harness.EachSeed(t, harness.ShortOrFull(1, 5), func(t *testing.T, random *rand.Rand) {
			n := harness.PrepareNetwork(t, binary, 3, random.Int63(), quickLogins...)
			n.StartOnSlowDisks(t)
			endpoints := startFront(t, n.Cluster)
			n.Members[0].EnableAuth(t)
			n.WaitHealthy(t)
			var clients []*clientv3.Client
			for _, s := range n.Members {
				clients = append(clients, s.ClientAs(t, "root"))
			}
			ctx, stop := context.WithCancel(t.Context())
			var holder sync.WaitGroup
			defer func() {
				stop()
				// Go's mutex unlocks without a timeout.
				for _, c := range clients {
					_ = c.Close()
				}
				holder.Wait()
			}()
			var holds atomic.Int64
			holder.Go(func() {
				for turn := 0; ctx.Err() == nil; turn++ {
					if holdOnce(ctx, t, clients[turn%len(clients)]) {
						holds.Add(1)
					}
				}
			})
			schedule := faultSchedule(t, n, random, func() { compact(t, clients) })
			drive(t, "faults", []string{"ENDPOINTS=" + endpoints, "LOGIN=root"}, schedule)
			if holds.Load() == 0 {
				t.Error("the Go program has never held the lock")
			}
		})
	})
}

func TestV2ClientsFailOver(t *testing.T) {
	eachServer(t, harness.ShortOrFull(nil, []string{"3.4"}), func(t *testing.T, binary string) {
		harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
			n := harness.PrepareNetwork(t, binary, 3, random.Int63(), "--enable-v2")
			n.StartOnSlowDisks(t)
			drive(t, "v2", []string{"ENDPOINTS=" + harness.URLs(n.Members...)}, faultSchedule(t, n, random, func() {}))
		})
	})
}
