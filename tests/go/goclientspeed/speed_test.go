// Package goclientspeed measures a server under etcd's own Go client. It has no tests.
package goclientspeed

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var window = flag.Duration("window", 10*time.Second, "the length of each measured window")

const (
	connections = 8
	pageKeys    = 500
	// Puts end early at this size, below the default quota.
	writtenBytesMax = 1_500_000_000
)

func TestMain(m *testing.M) { harness.Main(m) }

// A work is a closed loop: each client makes its next call when it has a response.
type work struct {
	name                     string
	clients, keys, valueSize int
	isRead                   bool
	call                     func(ctx context.Context, kv clientv3.KV, key, value string) error
}

func put(ctx context.Context, kv clientv3.KV, key, value string) error {
	_, err := kv.Put(ctx, key, value)
	return err
}

func read(options ...clientv3.OpOption) func(context.Context, clientv3.KV, string, string) error {
	return func(ctx context.Context, kv clientv3.KV, key, value string) error {
		response, err := kv.Get(ctx, key, options...)
		if err == nil && (len(response.Kvs) == 0 || len(response.Kvs[0].Value) != len(value)) {
			return fmt.Errorf("the value of %s is missing", key)
		}
		return err
	}
}

var works = []work{
	{"put-256B", 256, 10_000, 256, false, put},
	{"get-256B", 256, 10_000, 256, true, read()},
	{"put-4.5kB", 64, 10_000, 4500, false, put},
	{"put-64kB", 16, 10_000, 64_000, false, put},
	{"put-1MB", 4, 10_000, 1_000_000, false, put},
	{"get-1MB", 4, 200, 1_000_000, true, read()},
	{"pages-4.5kB", 8, 50_000, 4500, true, read(clientv3.WithFromKey(), clientv3.WithLimit(pageKeys))},
}

// key has 70 bytes, as a key of Kubernetes.
func key(number int) string { return fmt.Sprintf("/registry/pods/default/%047d", number) }

// run lets all clients call until `next` has no key for them, and returns the latencies in order.
func (w work) run(b *testing.B, kvs []clientv3.KV, next func() (number int, ok bool)) []time.Duration {
	ctx, value := harness.Context(b, *window+5*time.Minute), strings.Repeat("v", w.valueSize)
	latencies := make([][]time.Duration, w.clients)
	var clients sync.WaitGroup
	for client := range w.clients {
		clients.Go(func() {
			for number, ok := next(); ok; number, ok = next() {
				began := time.Now()
				if err := w.call(ctx, kvs[client%len(kvs)], key(number), value); err != nil {
					b.Error(err)
					return
				}
				latencies[client] = append(latencies[client], time.Since(began))
			}
		})
	}
	clients.Wait()
	if b.Failed() {
		b.FailNow()
	}
	return slices.Sorted(slices.Values(slices.Concat(latencies...)))
}

func totalCPU(b *testing.B, servers []*harness.Server) (sum time.Duration) {
	for _, server := range servers {
		sum += server.CPU(b)
	}
	return sum
}

// measure spreads the connections over the servers, and sums their CPU time and memory.
func (w work) measure(b *testing.B, servers ...*harness.Server) {
	var kvs []clientv3.KV
	for i := range connections {
		kvs = append(kvs, servers[i%len(servers)].SingleClient(b))
	}
	if w.isRead {
		var filled atomic.Int64
		fill := w
		fill.call, fill.clients = put, max(4, min(256, 1_000_000/w.valueSize))
		fill.run(b, kvs, func() (int, bool) {
			number := int(filled.Add(1)) - 1
			return number, number < w.keys
		})
	}
	var calls atomic.Int64
	cpuBefore, began := totalCPU(b, servers), time.Now()
	latencies := w.run(b, kvs, func() (int, bool) {
		hasRoom := w.isRead || calls.Add(1)*int64(w.valueSize) <= writtenBytesMax
		return rand.IntN(w.keys), hasRoom && time.Since(began) < *window
	})
	count, seconds := float64(len(latencies)), time.Since(began).Seconds()
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(count/seconds, "rate")
	b.ReportMetric(float64((totalCPU(b, servers)-cpuBefore).Microseconds())/count, "server-CPU")
	b.ReportMetric(latencies[len(latencies)*999/1000].Seconds()*1000, "p99.9")
	var peakBytes float64
	for _, server := range servers {
		peakBytes += float64(server.PeakMemory(b))
	}
	b.ReportMetric(peakBytes, "peak-RSS")
}

// BenchmarkGoClient runs each work once on a new member of CASTD_BIN, which may be etcd. Use it with -benchtime 1x.
func BenchmarkGoClient(b *testing.B) {
	for _, w := range works {
		b.Run(w.name, func(b *testing.B) { w.measure(b, harness.StartAlone(b)) })
	}
}

// BenchmarkThreeMembers runs the works with small values on a new cluster.
func BenchmarkThreeMembers(b *testing.B) {
	for _, w := range works[:2] {
		b.Run(w.name, func(b *testing.B) { w.measure(b, harness.StartCluster(b, 3).Members...) })
	}
}
