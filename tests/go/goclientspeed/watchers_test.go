package goclientspeed

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"castd.test/conformance/harness"
)

const watchers = 2000

// fleet is a server with many clients, each with a connection and a watcher.
type fleet struct {
	server *harness.Server
	events atomic.Int64
	// The server's memory for a connection with its watch.
	bytesEach float64
}

// With connectsFirst, all clients connect before the first one makes a call.
func startFleet(b *testing.B, keys int, connectsFirst bool, options ...grpc.DialOption) *fleet {
	f := &fleet{server: harness.StartAlone(b)}
	ctx := harness.Context(b, *window+5*time.Minute)
	watch := func(number int, client *clientv3.Client) {
		responses := client.Watch(ctx, key(number%keys), clientv3.WithCreatedNotify())
		<-responses
		go func() {
			for response := range responses {
				f.events.Add(int64(len(response.Events)))
			}
		}()
	}
	before := f.settledMemory(b)
	var waiting []*clientv3.Client
	for number := range watchers {
		client, err := clientv3.New(clientv3.Config{Endpoints: []string{f.server.Addr}, DialOptions: options})
		harness.Fatal(b, err)
		b.Cleanup(func() { client.Close() })
		if !connectsFirst {
			watch(number, client)
			continue
		}
		conn := client.ActiveConnection()
		conn.Connect()
		for state := conn.GetState(); state != connectivity.Ready && conn.WaitForStateChange(ctx, state); {
			state = conn.GetState()
		}
		waiting = append(waiting, client)
	}
	for number, client := range waiting {
		watch(number, client)
	}
	f.bytesEach = float64(f.settledMemory(b)-before) / watchers
	return f
}

// settledMemory gives the server the time to return freed memory.
func (f *fleet) settledMemory(b *testing.B) int64 {
	time.Sleep(min(*window, 2*time.Second))
	return f.server.Memory(b)
}

// measure puts the keys in turn, at this rate.
func (f *fleet) measure(b *testing.B, keys, rate int) {
	ctx, writer, value := harness.Context(b, *window+5*time.Minute), f.server.SingleClient(b), strings.Repeat("v", 256)
	count := int(window.Seconds() * float64(rate))
	cpuBefore, began := f.server.CPU(b), time.Now()
	var puts sync.WaitGroup
	for number := range count {
		time.Sleep(time.Until(began.Add(time.Duration(number) * time.Second / time.Duration(rate))))
		puts.Go(func() {
			if err := put(ctx, writer, key(number%keys), value); err != nil {
				b.Error(err)
			}
		})
	}
	puts.Wait()
	expected := int64(count * watchers / keys)
	harness.Eventually(b, time.Minute, "all events", func() error {
		if events := f.events.Load(); events != expected {
			return fmt.Errorf("%d of %d", events, expected)
		}
		return nil
	})
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(float64((f.server.CPU(b)-cpuBefore).Microseconds())/float64(expected), "server-CPU")
	b.ReportMetric(f.bytesEach/1024, "RSS-per-connection")
}

// BenchmarkGoWatchers reports the server's CPU time for an event, with that of its put, and its memory for a connection in KiB.
func BenchmarkGoWatchers(b *testing.B) {
	b.Run("shared-key", func(b *testing.B) { startFleet(b, 1, false).measure(b, 1, 10) })
	b.Run("static-windows", func(b *testing.B) {
		startFleet(b, 1, false, grpc.WithStaticStreamWindowSize(4<<20), grpc.WithStaticConnWindowSize(4<<20)).measure(b, 1, 10)
	})
	b.Run("own-keys", func(b *testing.B) { startFleet(b, watchers, true).measure(b, watchers, 2000) })
}
