package reconnects

import (
	"fmt"
	"sync"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// BenchmarkResume lets 2,000 streams resume a watch of 5,000 keys, from before 300,000 changes of other keys. In the
// work "changed", 1,200 of the watched keys have changed too, and the streams resume at different revisions.
func BenchmarkResume(b *testing.B) {
	for _, work := range []string{"one-range", "own-ranges", "changed"} {
		b.Run(work, func(b *testing.B) {
			s := harness.StartAlone(b)
			client, ctx := s.Client(b), harness.Context(b, limit)
			for batch := range 40 + 2400 {
				var puts []clientv3.Op
				for n := range 125 {
					prefix := []string{"/nodes/", "/status/"}[n%2]
					if batch < 40 || work == "changed" && n == 0 && batch%2 == 0 {
						prefix = "/routes/"
					}
					puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, (batch*125+n)%5000), "v"))
				}
				_, err := client.Txn(ctx).Then(puts...).Commit()
				harness.Fatal(b, err)
			}
			last, before := put(b, client, "/routes/0", "v"), s.CPU(b)
			var all sync.WaitGroup
			for n := range int64(2000) {
				end, start := "/routes0", last-2400
				if work == "own-ranges" {
					end += fmt.Sprint(n)
				} else if work == "changed" {
					start += n % 200
				}
				all.Go(func() {
					for response := range clientv3.NewWatcher(client).Watch(ctx, "/routes/", clientv3.WithRange(end), clientv3.WithRev(start)) {
						if events := response.Events; len(events) > 0 && events[len(events)-1].Kv.ModRevision == last {
							return
						}
					}
					b.Error("a watch has ended")
				})
			}
			all.Wait()
			b.ReportMetric(0, "ns/op")
			b.ReportMetric((s.CPU(b) - before).Seconds(), "CPU-s")
		})
	}
}
