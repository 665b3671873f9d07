package slowclients

import (
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const watchStreams = `grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`

// A client that waits for a core looks frozen, and may be closed. It then resumes its watch.
func TestProxyOutlivesAFloodOfLargeEventsForAFullFleet(t *testing.T) {
	f, s := fleet{2350, harness.ShortOrFull(3, 12), 200_000, "shared"}, startWithin(t, "proxy", 128<<20)
	var readers group
	for range f.clients {
		responses := watch(t, s.SingleClient(t), f.key(0))
		readers.run(func() error {
			for version := 1; version <= f.versions; {
				response := <-responses
				if len(response.Events) == 0 {
					return fmt.Errorf("at version %d: %v", version, response.Err())
				}
				for _, event := range response.Events {
					if int(event.Kv.Version) != version || len(event.Kv.Value) != f.valueBytes {
						return f.check(event.Kv, version)
					}
					version++
				}
			}
			return nil
		})
	}
	writer := s.voter.SingleClient(t)
	for version := 1; version <= f.versions; version++ {
		put(t, writer, f.key(0), f.value(version))
	}
	readers.wait(t)
	t.Logf("peak: %d MiB", s.PeakMemory(t)>>20)
}

func TestProxyPassesARevisionOfUpToAThirdOfItsMemory(t *testing.T) {
	const memoryBytes, valueBytes = 64 << 20, 100_000
	const keys = memoryBytes / 3 * 98 / 100 / valueBytes
	for _, kind := range []string{"proxy", "proxy of etcd"} {
		t.Run(kind, func(t *testing.T) {
			s, ctx := startWithin(t, kind, memoryBytes), harness.Context(t, limit)
			writer, c := s.voter.SingleClient(t), s.SingleClient(t)
			deleteAll := func(count int) clientv3.WatchResponse {
				for n := range count {
					put(t, writer, fmt.Sprint("k", n), strings.Repeat("v", valueBytes))
				}
				responses := watch(t, c, "k", clientv3.WithPrefix(), clientv3.WithPrevKV())
				_, err := writer.Delete(ctx, "k", clientv3.WithPrefix())
				harness.Fatal(t, err)
				return <-responses
			}
			sibling := watch(t, c, "sibling")
			harness.Equal(t, "events", len(deleteAll(keys).Events), keys)
			before := s.voter.Metric(t, watchStreams)
			refusal := deleteAll(2 * keys)
			harness.Equal(t, "the watch has ended with an error", refusal.Canceled && refusal.Err() != nil, true)
			s.WaitForLog(t, "its revision does not fit into the proxy")
			put(t, writer, "sibling", "v")
			harness.Equal(t, "events of another watch", len((<-sibling).Events), 1)
			if fetches := s.voter.Metric(t, watchStreams) - before; fetches > 2 {
				t.Errorf("the revision was fetched %v times", fetches)
			}
		})
	}
}

func TestProxyDropsAnEventOnceItsWatchersHaveIt(t *testing.T) {
	s := startWithin(t, "proxy", 0)
	writer, responses := s.voter.SingleClient(t), watch(t, s.SingleClient(t), "k")
	for range 200 {
		put(t, writer, "k", strings.Repeat("v", 1_000_000))
		harness.Equal(t, "events", len((<-responses).Events), 1)
	}
	harness.Eventually(t, limit, "the events are freed", func() error {
		if used := s.Memory(t); used > 50<<20 {
			return fmt.Errorf("%d bytes are used", used)
		}
		return nil
	})
}
