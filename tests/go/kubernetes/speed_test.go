package kubernetes

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// BenchmarkAPIServer makes the same calls on three members of CASTD_BIN, which may be etcd. Use it with -benchtime 1x.
func BenchmarkAPIServer(b *testing.B) {
	const objects, path = 2000, "/api/v1/namespaces/default/configmaps"
	store := harness.StartCluster(b, 3)
	p := startPlane(b, store)
	var cpu time.Duration
	for _, s := range store.Members {
		cpu -= s.CPU(b)
	}
	for round, method := range []string{"POST", "PUT", "GET", "PUT", "DELETE"} {
		p.each(objects, func(number int) error {
			name := fmt.Sprint("object-", number)
			target, body := path+"/"+name, fmt.Sprintf(`{"metadata": {"name": %q}, "data": {"a": %q}}`, name, strings.Repeat(fmt.Sprint(round), 2000))
			if method == "POST" {
				target = path
			} else if method != "PUT" {
				body = ""
			}
			_, err := p.call(method, target, body)
			return err
		})
		p.must("GET", path, "")
	}
	var memory int64
	for _, s := range store.Members {
		cpu, memory = cpu+s.CPU(b), memory+s.PeakMemory(b)
	}
	leader := store.Leader(b)
	b.ReportMetric(0, "ns/op")
	b.ReportMetric(cpu.Seconds(), "CPU-s")
	b.ReportMetric(float64(memory>>20), "peak-RSS-MiB")
	b.ReportMetric(p.underWrites(func() { leader.Kill(b) }).Seconds(), "slowest-s")
}
