package cluster

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// slowLink is a proxy delay that limits it to about 8 MB/s, so that a snapshot can be
// interrupted.
const slowLink = 2 * time.Millisecond

// snapshotCluster is a cluster with a stopped member that needs a snapshot of tens of
// megabytes.
type snapshotCluster struct {
	*harness.Cluster

	lagging *harness.Server
	// proxy is the peer proxy of the lagging member.
	proxy *harness.Proxy
	// A snapshot that takes a callback passes the proxy of its sender.
	proxies []*harness.Proxy
	load    *load
}

const (
	largeValues     = 200 // more entries than the leader keeps in its log
	largeValueBytes = 160 << 10
)

func startWithLaggingMember(t *testing.T) (snapshotCluster, context.Context) {
	t.Helper()
	c, proxies, ctx := startBehindProxies(t, shortLogFlags(t)...)
	lagging := c.Followers(t)[0]
	f := snapshotCluster{Cluster: c, lagging: lagging, proxy: proxies[slices.Index(c.Members, lagging)], proxies: proxies}
	f.load = startLoad(t, c.Client(t), 2)
	f.load.waitForPuts(t, 100)
	lagging.Kill(t)
	f.writeLargeValues(ctx, t)
	f.setDelay(slowLink)
	return f, ctx
}

// writeLargeValues writes random values, which cannot be compressed.
func (f snapshotCluster) writeLargeValues(ctx context.Context, t *testing.T) {
	t.Helper()
	const writers = 4
	stub := kv(t, f.Leader(t))
	failures := make(chan error, writers)
	var all sync.WaitGroup
	for w := range writers {
		all.Go(func() {
			value := make([]byte, largeValueBytes)
			for i := w; i < largeValues; i += writers {
				_, _ = rand.Read(value) // never fails
				_, err := stub.Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "far/%03d", i), Value: value})
				if err != nil {
					failures <- err
					return
				}
			}
		})
	}
	all.Wait()
	close(failures)
	for err := range failures {
		harness.Fatal(t, err)
	}
}

func (f snapshotCluster) setDelay(delay time.Duration) {
	for _, p := range f.proxies {
		p.SetDelay(delay)
	}
}

// bytesToLagging includes the few bytes of the other members' responses to each other.
func (f snapshotCluster) bytesToLagging() int64 {
	total := f.proxy.BytesSent()
	for _, p := range f.proxies {
		total += p.BytesReceived()
	}
	return total
}

// waitForSnapshotBytes waits until this share of the state was sent to the member.
func (f snapshotCluster) waitForSnapshotBytes(t *testing.T, share float64) {
	t.Helper()
	least := f.bytesToLagging() + int64(share*largeValues*largeValueBytes)
	harness.Eventually(t, settle, "part of the snapshot is sent", func() error {
		if carried := f.bytesToLagging(); carried < least {
			return fmt.Errorf("%d bytes are missing", least-carried)
		}
		return nil
	})
}

// waitForInstall waits until the member starts to install a snapshot. It polls frequently,
// as installing may be fast.
func (f snapshotCluster) waitForInstall(t *testing.T) {
	t.Helper()
	for deadline := time.Now().Add(settle); ; {
		if begun, _ := countInstalls(t, f.lagging); begun > 0 {
			return
		}
		if time.Now().After(deadline) {
			t.Fatal("the member installs no snapshot")
		}
		time.Sleep(2 * time.Millisecond)
	}
}

// check waits until all members are healthy and have the same data.
func (f snapshotCluster) check(ctx context.Context, t *testing.T) {
	t.Helper()
	f.setDelay(0)
	f.WaitHealthy(t)
	f.load.waitForPuts(t, 20)
	f.load.check(ctx, t, f.Members)
	for _, s := range f.Members {
		resp, err := kv(t, s).Range(ctx, &pb.RangeRequest{
			Key: []byte("far/"), RangeEnd: []byte("far0"), CountOnly: true, Serializable: true,
		})
		harness.Fatal(t, err)
		harness.Equal(t, "large values of "+s.Name, resp.Count, largeValues)
	}
	wantSameHash(ctx, t, f.Members)
}

// The leader is killed while it sends a large snapshot. The next leader sends its own.
func TestSnapshotIsSentAgainAfterLeaderIsKilled(t *testing.T) {
	t.Parallel()
	f, ctx := startWithLaggingMember(t)
	leader := f.Leader(t)
	f.lagging.Launch(t)
	f.waitForSnapshotBytes(t, 0.25)
	leader.Kill(t)
	f.waitForSnapshotBytes(t, 0.75) // the part from the first leader is discarded
	f.lagging.WaitReady(t)
	if n := f.lagging.SnapshotsReceived(t); n < 1 {
		t.Errorf("the member received %v snapshots", n)
	}
	f.load.waitForPuts(t, 20)
	leader.Restart(t)
	f.check(ctx, t)
}

// The receiver is killed while it receives a large snapshot, and again while it installs
// one.
func TestSnapshotIsInstalledAfterReceiverIsKilled(t *testing.T) {
	t.Parallel()
	f, ctx := startWithLaggingMember(t)
	for _, share := range []float64{0.1, 0.75} {
		f.lagging.Launch(t)
		f.waitForSnapshotBytes(t, share)
		f.lagging.Kill(t)
	}
	f.load.waitForPuts(t, 100) // writes continue while it is down
	f.lagging.Launch(t)
	f.waitForInstall(t)
	f.lagging.Kill(t)
	begun, ended := countInstalls(t, f.lagging)
	t.Logf("before it was killed, it started to install %d snapshots and installed %d", begun, ended)
	f.lagging.Restart(t)
	f.check(ctx, t)
}

// countInstalls counts the started and completed snapshot installations in the log of a
// member.
func countInstalls(t *testing.T, s *harness.Server) (begun, ended int) {
	t.Helper()
	for line := range strings.Lines(s.Log(t)) {
		switch {
		case strings.Contains(line, `"applying snapshot"`):
			begun++
		case strings.Contains(line, `"applied snapshot"`):
			ended++
		}
	}
	return begun, ended
}
