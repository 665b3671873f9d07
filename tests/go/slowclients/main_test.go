// Package slowclients tests members, replicas and proxies whose many clients are slow or quiet.
package slowclients

import (
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const limit = 4 * time.Minute

func TestMain(m *testing.M) { harness.Main(m) }

// A front is the server that the crowd uses. Writes go to its voter.
type front struct {
	*harness.Server
	voter   *harness.Server
	restart func()
	user    string
}

// eachFront runs the test with each kind of server. With memoryBytes, the server has only that much memory.
func eachFront(t *testing.T, test func(t *testing.T, start func(t *testing.T, memoryBytes int64, flags ...string) front)) {
	for _, kind := range []string{"member", "replica", "proxy"} {
		t.Run(kind, func(t *testing.T) {
			test(t, func(t *testing.T, memoryBytes int64, flags ...string) front {
				return startWithin(t, kind, memoryBytes, flags...)
			})
		})
	}
}

func startWithin(t *testing.T, kind string, memoryBytes int64, flags ...string) front {
	f := startFront(t, kind, flags)
	if memoryBytes > 0 {
		f.Stop(t)
		f.LimitMemory(t, memoryBytes)
		f.restart()
	}
	return f
}

func startFront(t *testing.T, kind string, flags []string) (f front) {
	const fast = "--unsafe-no-fsync"
	f.restart = func() { f.Restart(t) }
	switch kind {
	case "member":
		f.voter = harness.StartAlone(t, append(flags, fast)...)
		f.Server = f.voter
	case "replica":
		c := harness.StartCluster(t, 1, fast)
		f.voter, f.Server = c.Members[0], c.Grow(t, 1, append(flags, fast, "--serve-as-learner")...)[0]
	case "proxy", "proxy of etcd":
		start := harness.StartAlone
		if kind == "proxy of etcd" {
			start = harness.StartReference
		}
		f.voter = start(t, fast, "--bcrypt-cost=4")
		flags = append(flags, harness.ProxyFlags(f.voter)...)
		f.Server = harness.StartServerProxy(t, "grpc-proxy", flags...)
		f.restart = func() { f.RestartProxy(t, flags...) }
	}
	return f
}

func put(t *testing.T, c *clientv3.Client, key, value string, options ...clientv3.OpOption) (revision int64) {
	t.Helper()
	response, err := c.Put(harness.Context(t, limit), key, value, options...)
	harness.Fatal(t, err)
	return response.Header.Revision
}

// compact compacts at a new revision, and returns it.
func compact(t *testing.T, c *clientv3.Client) int64 {
	t.Helper()
	put(t, c, "other", "")
	revision := put(t, c, "other", "")
	_, err := c.Compact(harness.Context(t, limit), revision)
	harness.Fatal(t, err)
	return revision
}

// watch returns a watch that the server has created.
func watch(t *testing.T, c *clientv3.Client, key string, options ...clientv3.OpOption) clientv3.WatchChan {
	t.Helper()
	responses := c.Watch(harness.Context(t, limit), key, append(options, clientv3.WithCreatedNotify())...)
	if first := <-responses; !first.Created || first.Canceled {
		t.Fatalf("the watch was not created: %v", first.Err())
	}
	return responses
}
