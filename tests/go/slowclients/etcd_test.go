package slowclients

import (
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// watchThroughSmallProxy connects the fleet to a proxy in front of etcd. Its clients read once `read` is called.
func watchThroughSmallProxy(t *testing.T, f fleet) (writer *clientv3.Client, read func() *group) {
	s, ctx := startWithin(t, "proxy of etcd", 160<<20), harness.Context(t, limit)
	var watchers []func(last int) error
	for client := range f.clients {
		watchers = append(watchers, f.watcher(t, ctx, s.Server, client, 0))
	}
	return s.voter.SingleClient(t), func() *group {
		var readers group
		for _, receive := range watchers {
			readers.run(func() error { return receive(f.versions) })
		}
		return &readers
	}
}

// etcd tells a quiet watch nothing after a compaction.
func TestBurstBeyondTheProxysMemoryCancelsNoQuietWatcher(t *testing.T) {
	f := fleet{120, 1, 1_000_000, "overlapping"}
	writer, read := watchThroughSmallProxy(t, f)
	readers := read()
	compact(t, writer)
	put(t, writer, f.key(0), f.value(1))
	readers.wait(t)
}

// When the proxy asks for one event again, etcd sends all later events with it.
func TestProxyOutlivesTheBatchesThatEtcdSendsForThawedWatchers(t *testing.T) {
	f := fleet{60, 10, 1_000_000, "overlapping"}
	writer, read := watchThroughSmallProxy(t, f)
	for version := 1; version <= f.versions; version++ {
		put(t, writer, f.key(0), f.value(version))
	}
	read().wait(t)
}

// etcd gives each response its own HTTP/2 frame, and h2 closes a connection with too many unread frames for its window.
func TestBurstOfTinyResponsesKeepsTheConnectionToEtcd(t *testing.T) {
	f, s, ctx := fleet{300, 100, 10, "overlapping"}, startWithin(t, "proxy of etcd", 128<<20), harness.Context(t, limit)
	var readers group
	for client := range f.clients {
		receive := f.watcher(t, ctx, s.Server, client, 0)
		readers.run(func() error { return receive(f.versions) })
	}
	writer := s.voter.SingleClient(t)
	s.Pause(t)
	for version := 1; version <= f.versions; version++ {
		put(t, writer, f.key(0), f.value(version))
	}
	s.Resume(t)
	readers.wait(t)
	harness.Equal(t, "streams", s.voter.Metric(t, watchStreams), 1)
}
