package sharing

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// BenchmarkPutCost reports a member's CPU time for a put, divided by that of a member without the feature.
// The members take many short turns, since the speed of a virtual machine drifts.
func BenchmarkPutCost(b *testing.B) {
	const turns = 25
	for name, load := range map[string]struct {
		callers, puts int
		pause         time.Duration
	}{"64-callers": {64, 100, 0}, "200-a-second": {1, 50, 5 * time.Millisecond}} {
		b.Run(name, func(b *testing.B) {
			variants := []string{"plain", "plain-again", "ten-rules", "audit-log", "both"}
			var servers []*harness.Server
			var clients []*clientv3.Client
			for _, variant := range variants {
				flags := []string{"--bcrypt-cost=4"}
				if variant == "audit-log" || variant == "both" {
					flags = append(flags, "--audit-log="+b.TempDir()+"/audit.log")
				}
				c := harness.StartCluster(b, 1, flags...)
				if variant == "ten-rules" || variant == "both" {
					c.Shell(b).Run(b, `for i in {1..8}; do castctl limit set --for-user other$i --writes 0; done
for clients in --for-user=app --for-host=127.0.0.0/8; do castctl limit set $clients --writes 1000000 --write-bytes 1GB; done`)
				}
				servers = append(servers, c.Members[0])
				addUsers(b, c, "app")
				clients = append(clients, connect(b, "app", "127.0.0.1", c.Members...))
			}
			ratios, value := make([][]float64, len(variants)), strings.Repeat("v", 256)
			for range turns {
				var plain time.Duration
				for at, s := range servers {
					before := s.CPU(b)
					var callers sync.WaitGroup
					for caller := range load.callers {
						callers.Go(func() {
							for put := range load.puts {
								if _, err := clients[at].Put(b.Context(), fmt.Sprintf("/app/%060d%05d", caller, put), value); err != nil {
									b.Error(err)
								}
								time.Sleep(load.pause)
							}
						})
					}
					callers.Wait()
					// The last lines of the audit log are written after a pause.
					time.Sleep(120 * time.Millisecond)
					used := s.CPU(b) - before
					if at == 0 {
						plain = used
					}
					ratios[at] = append(ratios[at], float64(used)/float64(plain))
				}
			}
			for at, variant := range variants[1:] {
				b.ReportMetric(slices.Sorted(slices.Values(ratios[at+1]))[turns/2], variant)
			}
		})
	}
}
