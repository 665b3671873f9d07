package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// load puts new keys from several writers until it is stopped.
type load struct {
	client *clientv3.Client
	stop   context.CancelFunc
	all    sync.WaitGroup

	mu sync.Mutex
	// acknowledged has the revision of each successful put. Every key is put only once,
	// as a failed put may or may not be applied.
	acknowledged map[string]int64
	failures     map[string]int
	// lastSuccess is the time of the last successful put. maxPause is the longest time
	// between two of them since the last call of longestPause.
	lastSuccess time.Time
	maxPause    time.Duration
}

// startLoad starts writers that share a client of all members.
func startLoad(t testing.TB, c *clientv3.Client, writers int) *load {
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{client: c, stop: cancel, acknowledged: map[string]int64{}, failures: map[string]int{}, lastSuccess: time.Now()}
	t.Cleanup(func() { l.stopAndWait() })
	for w := range writers {
		l.all.Go(func() { l.write(ctx, w) })
	}
	return l
}

func (l *load) write(ctx context.Context, writer int) {
	for i := 0; ctx.Err() == nil; i++ {
		key := fmt.Sprintf("load/%d/%06d", writer, i)
		call, cancel := context.WithTimeout(ctx, 2*time.Second)
		resp, err := l.client.Put(call, key, "v")
		cancel()
		l.record(key, resp, err)
	}
}

func (l *load) record(key string, resp *clientv3.PutResponse, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if err != nil {
		l.failures[err.Error()]++
		return
	}
	now := time.Now()
	l.maxPause = max(l.maxPause, now.Sub(l.lastSuccess))
	l.lastSuccess = now
	l.acknowledged[key] = resp.Header.Revision
}

// stopAndWait stops the writers and waits for them.
func (l *load) stopAndWait() {
	l.stop()
	l.all.Wait()
}

func (l *load) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.acknowledged)
}

// waitForPuts waits for n more successful puts.
func (l *load) waitForPuts(t testing.TB, n int) {
	t.Helper()
	want := l.count() + n
	harness.Eventually(t, settle, fmt.Sprintf("%d more puts succeed", n), func() error {
		if got := l.count(); got < want {
			return fmt.Errorf("%d puts are missing; failures: %v", want-got, l.failureCounts())
		}
		return nil
	})
}

// longestPause returns the longest time without a successful put since its last call.
func (l *load) longestPause() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	maxPause := l.maxPause
	l.maxPause = 0
	return maxPause
}

// checkPauses checks that the median pause is within the limit. Single pauses may be
// longer on a slow machine.
func checkPauses(t testing.TB, pauses []time.Duration, limit time.Duration) {
	t.Helper()
	t.Logf("pauses: %v", pauses)
	if median := slices.Sorted(slices.Values(pauses))[len(pauses)/2]; median > limit {
		t.Errorf("median time without a successful put is %s, of %v; the limit is %s", median, pauses, limit)
	}
}

func (l *load) failureCounts() map[string]int {
	l.mu.Lock()
	defer l.mu.Unlock()
	copied := map[string]int{}
	maps.Copy(copied, l.failures)
	return copied
}

// check stops the load and checks that every member has every acknowledged put, with
// the acknowledged revision.
func (l *load) check(ctx context.Context, t testing.TB, servers []*harness.Server) {
	t.Helper()
	l.stopAndWait()
	for _, s := range servers {
		resp := getAll(ctx, t, s, false)
		have := make(map[string]int64, len(resp.Kvs))
		for _, pair := range resp.Kvs {
			have[string(pair.Key)] = pair.ModRevision
		}
		lost := 0
		for key, revision := range l.acknowledged {
			if have[key] != revision {
				if lost++; lost > 5 {
					continue // log only the first ones
				}
				t.Logf("%s: %s was acknowledged at revision %d, but is at %d", s.Name, key, revision, have[key])
			}
		}
		harness.Equal(t, "lost writes on "+s.Name, lost, 0)
	}
	t.Logf("%d puts acknowledged, failures %v", len(l.acknowledged), l.failures)
}
