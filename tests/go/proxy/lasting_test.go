package proxy

import (
	"fmt"
	"net"
	"path/filepath"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestQuietWatchSurvivesACompactionAndARestart(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t, "--watch-progress-notify-interval=200ms")
	ctx := harness.Context(t, 2*timeout)
	c := startProxy(t, member).Client(t)
	quiet := watch(t, ctx, c)
	for range 9 {
		put(t, c, "busy", "")
	}
	// After several notifications of another watch, the proxy has had one for the quiet watch too.
	notified := watch(t, ctx, c, clientv3.WithProgressNotify())
	for range 5 {
		harness.Equal(t, "progress", (<-notified).Header.Revision, 10)
	}
	_, err := c.Compact(ctx, 10)
	harness.Fatal(t, err)
	member.Stop(t)
	member.Restart(t)
	waitForWrite(t, c)
	wantEvent(t, quiet, "v")
}

func TestEarlyProgressOfAnOldEtcdSkipsNoEvent(t *testing.T) {
	t.Parallel()
	member := harness.StartBinary(t, harness.Etcd(t, "3.4"))
	c := harness.StartProxyOf(t, harness.ToolPath("castd"), member).Client(t)
	put(t, c, "k", "old")
	put(t, c, "busy", "")
	ctx := harness.Context(t, timeout)
	for range 5 {
		events := watch(t, ctx, c, clientv3.WithRev(1))
		wantEvent(t, events, "old")
	}
}

func TestFullProxyReachesAnotherMember(t *testing.T) {
	t.Parallel()
	const files = 300
	member := harness.StartAlone(t)
	relays := []*harness.Proxy{harness.StartProxy(t, member), harness.StartProxy(t, member)}
	relays[1].Block()
	limited := filepath.Join(t.TempDir(), "castd")
	script := fmt.Sprintf("#!/bin/sh\nulimit -n %d; exec %q \"$@\"", files, harness.ToolPath("castd"))
	harness.NewShell(t, "SCRIPT="+script, "FILE="+limited).Run(t, `echo "$SCRIPT" >$FILE; chmod +x $FILE`)
	proxy := harness.StartProxyOf(t, limited, &harness.Server{Addr: relays[0].Addr}, &harness.Server{Addr: relays[1].Addr})
	events := watch(t, harness.Context(t, 2*timeout), proxy.Client(t))
	for range files + 50 {
		conn, err := net.Dial("tcp", proxy.Addr)
		harness.Fatal(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		_, err = conn.Write([]byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"))
		harness.Fatal(t, err)
	}
	proxy.WaitForLog(t, "too many connections")
	relays[0].Block()
	relays[1].Resume()
	put(t, member.Client(t), "k", "v")
	wantEvent(t, events, "v")
}

func TestWatchesShareOneBackOff(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	relay := harness.StartProxy(t, member)
	c := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+relay.Addr).Client(t)
	ctx := harness.Context(t, 3*timeout)
	for i := range 100 {
		<-c.Watch(ctx, fmt.Sprint(i), clientv3.WithCreatedNotify())
	}
	events := watch(t, ctx, c)
	relay.Block()
	accepted, acceptedAt := 0, time.Now()
	harness.Eventually(t, timeout, "a second passes without a connection", func() error {
		if now := relay.Accepted(); now > accepted {
			accepted, acceptedAt = now, time.Now()
		}
		if time.Since(acceptedAt) < time.Second {
			return fmt.Errorf("%d connections", accepted)
		}
		return nil
	})
	relay.Resume()
	put(t, member.Client(t), "k", "v")
	wantEvent(t, events, "v")
}

// BenchmarkConnectionMemory reports a proxy's memory for each Go client with one watcher.
func BenchmarkConnectionMemory(b *testing.B) {
	const clients = 5000
	for name, path := range map[string]string{"castd": harness.ToolPath("castd"), "etcd": harness.Etcd(b, "3.7")} {
		for _, keys := range []int{1, clients} {
			b.Run(fmt.Sprintf("%s/keys=%d", name, keys), func(b *testing.B) {
				member := harness.StartAlone(b)
				proxy := harness.StartProxyOf(b, path, member)
				before := proxy.Memory(b)
				var watches []clientv3.WatchChan
				for i := range clients {
					watches = append(watches, proxy.Client(b).Watch(b.Context(), fmt.Sprint(i%keys)))
				}
				writer := member.Client(b)
				for i := range keys {
					_, err := writer.Put(b.Context(), fmt.Sprint(i), "v")
					harness.Fatal(b, err)
				}
				for _, events := range watches {
					harness.Equal(b, "events", len((<-events).Events), 1)
				}
				b.ReportMetric(float64(proxy.Memory(b)-before)/1024/clients, "KiB/client")
			})
		}
	}
}
