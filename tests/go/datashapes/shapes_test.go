// Package datashapes measures each operation on unusual shapes of data, in castd and in etcd.
//
//	go test -run '^$' -bench Shapes -benchtime 1x -timeout 1h ./datashapes
package datashapes

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"text/tabwriter"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// A cell is marked if castd needs more than this share of etcd's CPU time.
	ratioMax = 1.5
	// Less CPU time than this is not told from that of an idle server.
	noise = 10 * time.Millisecond
)

func TestMain(m *testing.M) { harness.Main(m) }

// A store is a server with data of one shape. All its keys have the prefix.
type store struct {
	testing.TB
	*harness.Server
	ctx    context.Context
	client *clientv3.Client
	shape  shape
	n      int
	// first is the revision of the first put, filled the revision after the last one.
	first, filled int64
	lease         clientv3.LeaseID
	// awaitDeletion returns when the shape's watchers have received the deletion of all keys.
	awaitDeletion func()
	// ctl and utl are the product's tools, and toolCPU is the CPU time that they have used.
	ctl, utl string
	toolCPU  time.Duration
	// crowd has one watcher for each connection.
	crowd []clientv3.WatchChan
}

const prefix = "/registry/"

func (s *store) check(_ any, err error) {
	s.Helper()
	harness.Fatal(s.TB, err)
}

// usage is the CPU time of an operation, and the memory after it.
type usage struct {
	cpu    time.Duration
	memory int64
}

// A cell is one operation on one shape: the usage of castd and etcd at size n, and at 10 n.
type cell struct {
	shape string
	operation
	usage [2][2]usage
}

func (c cell) ratio() float64 {
	ratio := func(at [2]usage) float64 { return float64(at[0].cpu) / float64(max(at[1].cpu, noise)) }
	return max(ratio(c.usage[0]), ratio(c.usage[1]))
}

func (c cell) growth() float64 {
	return float64(c.usage[1][0].cpu) / float64(max(c.usage[0][0].cpu, noise))
}

// isFlagged allows twice the growth of the job, as larger stores miss more caches.
func (c cell) isFlagged() bool { return c.ratio() > ratioMax || c.growth() > 2*c.jobGrowth }

// measure runs an operation on both stores, and waits for the work that it causes in the background.
func measure(stores [2]*store, op operation) (used [2]usage) {
	var before [2]time.Duration
	for at, s := range stores {
		pid := s.Pid()
		s.toolCPU = 0
		before[at] = s.CPU(s.TB)
		if op.run(s); s.Pid() != pid {
			before[at] = 0
		}
	}
	// etcd commits every 100 ms, so it is idle only after a longer time without work.
	idle := time.NewTicker(120 * time.Millisecond)
	defer idle.Stop()
	for isBusy := true; isBusy; {
		last := [2]time.Duration{stores[0].CPU(stores[0].TB), stores[1].CPU(stores[1].TB)}
		<-idle.C
		isBusy = false
		for at, s := range stores {
			used[at] = usage{s.CPU(s.TB) - before[at], s.Memory(s.TB)}
			isBusy = isBusy || before[at]+used[at].cpu-last[at] > noise
		}
	}
	for at, s := range stores {
		used[at].cpu += s.toolCPU
	}
	return used
}

func measureShape(b *testing.B, shape shape) []cell {
	operations := operations
	if shape.operations != nil {
		operations = shape.operations
	}
	cells := make([]cell, len(operations))
	for size, n := range []int{shape.n, 10 * shape.n} {
		var stores [2]*store
		flags := []string{"--max-txn-ops=1000", "--max-request-bytes=4000000"}
		etcd := harness.Etcd(b, "3.7")
		if shape.hasV2 {
			etcd, flags = harness.Etcd(b, "3.5"), append(flags, "--enable-v2")
		}
		for at, server := range []*harness.Server{harness.StartAlone(b, flags...), harness.StartBinary(b, etcd, flags...)} {
			stores[at] = &store{TB: b, Server: server, ctx: harness.Context(b, time.Hour), shape: shape, n: n}
			stores[at].connect("")
		}
		stores[0].ctl, stores[0].utl = harness.ToolPath("castctl"), harness.ToolPath("castutl")
		stores[1].ctl, stores[1].utl = harness.Reference(b, "etcdctl-3.7"), harness.Etcdutl(b)
		for at, op := range operations {
			cells[at].shape, cells[at].operation = shape.name, op
			cells[at].usage[size] = measure(stores, op)
		}
		for _, s := range stores {
			s.Kill(b)
		}
	}
	return cells
}

// BenchmarkShapes prints all cells, those with the highest ratio first.
func BenchmarkShapes(b *testing.B) {
	var cells []cell
	for _, shape := range shapes {
		b.Run(shape.name, func(b *testing.B) {
			found := measureShape(b, shape)
			cells = append(cells, found...)
			b.ReportMetric(slices.MaxFunc(found, byRatio).ratio(), "worst-ratio")
		})
	}
	slices.SortFunc(cells, func(a, b cell) int { return byRatio(b, a) })
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(out, "\tshape\toperation\tratio\tgrowth\tms at n\tetcd\tms at 10 n\tetcd\tMB at 10 n\tetcd")
	for _, c := range cells {
		columns := []string{map[bool]string{true: "!"}[c.isFlagged()], c.shape, c.name, fmt.Sprintf("%.2f\t%.1f", c.ratio(), c.growth())}
		for _, used := range slices.Concat(c.usage[0][:], c.usage[1][:]) {
			columns = append(columns, fmt.Sprint(used.cpu.Milliseconds()))
		}
		fmt.Fprintf(out, "%s\t%d\t%d\n", strings.Join(columns, "\t"), c.usage[1][0].memory/1e6, c.usage[1][1].memory/1e6)
	}
	harness.Fatal(b, out.Flush())
}

func byRatio(a, b cell) int { return cmp.Compare(a.ratio(), b.ratio()) }
