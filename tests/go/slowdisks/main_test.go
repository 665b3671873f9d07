// Package slowdisks tests clusters while their disks stay slow or hung.
package slowdisks

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	limit = 90 * time.Second
	// requestTimeout is that of a member with the default election timeout.
	requestTimeout = 7 * time.Second
)

func TestMain(m *testing.M) { harness.Main(m) }

func ctx(t testing.TB) context.Context { return harness.Context(t, limit) }

func start(t testing.TB, members int) *harness.Cluster {
	t.Helper()
	c := harness.PrepareCluster(t, members)
	c.StartOnSlowDisks(t)
	return c
}

type write struct {
	member     *harness.Server
	sent, done time.Time
	err        error
}

// startWrites sends a put to the next member at each interval, without waiting for earlier puts.
// stop waits for the remaining puts, and returns all puts in the order of their ends.
func startWrites(t testing.TB, interval time.Duration, members ...*harness.Server) (stop func() []write) {
	var clients []pb.KVClient
	for _, s := range members {
		clients = append(clients, pb.NewKVClient(s.Conn(t)))
	}
	var mu sync.Mutex
	var writes []write
	put := func(n int) {
		call, cancel := context.WithTimeout(t.Context(), requestTimeout)
		defer cancel()
		sent := time.Now()
		_, err := clients[n%len(clients)].Put(call, &pb.PutRequest{Key: fmt.Appendf(nil, "load/%d", n%1000), Value: make([]byte, 256)})
		mu.Lock()
		defer mu.Unlock()
		writes = append(writes, write{members[n%len(members)], sent, time.Now(), err})
	}
	running, cancel := context.WithCancel(t.Context())
	var group sync.WaitGroup
	group.Go(func() {
		ticks := time.Tick(interval)
		for n := 0; running.Err() == nil; n++ {
			group.Go(func() { put(n) })
			<-ticks
		}
	})
	return func() []write {
		cancel()
		group.Wait()
		return writes
	}
}

func grant(t testing.TB, s *harness.Server, ttl int64) clientv3.LeaseID {
	t.Helper()
	lease, err := s.SingleClient(t).Grant(ctx(t), ttl)
	harness.Fatal(t, err)
	return lease.ID
}

// renewFor renews a lease again and again. Each renewal must succeed.
func renewFor(t testing.TB, s *harness.Server, lease clientv3.LeaseID, duration time.Duration) {
	t.Helper()
	client := s.SingleClient(t)
	for end := time.Now().Add(duration); time.Now().Before(end); time.Sleep(500 * time.Millisecond) {
		_, err := client.KeepAliveOnce(harness.Context(t, 2*requestTimeout), lease)
		harness.Fatal(t, err)
	}
}

// term returns the term in which a put succeeds.
func term(t testing.TB, s *harness.Server) (term uint64) {
	t.Helper()
	client := s.SingleClient(t)
	harness.Eventually(t, limit, "a put succeeds", func() error {
		response, err := client.Put(ctx(t), "term", "")
		if err == nil {
			term = response.Header.RaftTerm
		}
		return err
	})
	return term
}

// watchWithLeader watches a key, and requires a leader.
func watchWithLeader(t testing.TB, s *harness.Server, key string) clientv3.WatchChan {
	t.Helper()
	watch := s.SingleClient(t).Watch(clientv3.WithRequireLeader(ctx(t)), key, clientv3.WithCreatedNotify())
	harness.Equal(t, "the watch is created", (<-watch).Created, true)
	return watch
}
