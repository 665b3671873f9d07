package proxy

import (
	"fmt"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Each watcher has its own key, and has missed one event, as after the restart of a proxy.
func BenchmarkResume(b *testing.B) {
	const clients, watchersEach = 1500, 10
	programs := map[string]string{"castd": harness.ToolPath("castd"), "etcd": harness.Etcd(b, "3.7")}
	members := map[string]func(testing.TB, ...string) *harness.Server{"castd": harness.StartAlone, "etcd": harness.StartReference}
	for memberName, start := range members {
		for proxyName, path := range programs {
			b.Run(fmt.Sprintf("member=%s/proxy=%s", memberName, proxyName), func(b *testing.B) {
				member := start(b, "--unsafe-no-fsync")
				writer, proxy := member.Client(b), harness.StartProxyOf(b, path, member)
				var fleet []*clientv3.Client
				for client := range clients {
					var puts []clientv3.Op
					for n := range watchersEach {
						puts = append(puts, clientv3.OpPut(fmt.Sprint(client, "/", n), "v"))
					}
					_, err := writer.Txn(b.Context()).Then(puts...).Commit()
					harness.Fatal(b, err)
					fleet = append(fleet, proxy.Client(b))
				}
				began := time.Now()
				responses := make(chan clientv3.WatchResponse)
				for client, c := range fleet {
					for n := range watchersEach {
						go func() { responses <- <-c.Watch(b.Context(), fmt.Sprint(client, "/", n), clientv3.WithRev(1)) }()
					}
				}
				for range clients * watchersEach {
					harness.Equal(b, "events", len((<-responses).Events), 1)
				}
				b.ReportMetric(time.Since(began).Seconds(), "s")
				b.ReportMetric(float64(proxy.Memory(b)>>20), "proxy-MiB")
				b.ReportMetric(float64(member.Memory(b)>>20), "member-MiB")
			})
		}
	}
}
