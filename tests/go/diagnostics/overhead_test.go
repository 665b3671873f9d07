package diagnostics

import (
	"debug/elf"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// On a busy core, each yield gives a whole time slice to another process.
func TestThreadsWithoutWorkSleepInsteadOfYielding(t *testing.T) {
	t.Parallel()
	const puts = 100
	s, trace := harness.StartAlone(t), filepath.Join(t.TempDir(), "trace")
	tracer := exec.Command("strace", "-f", "-o", trace, "-e", "trace=sched_yield,fdatasync", "-p", strconv.Itoa(s.Pid()))
	harness.Fatal(t, tracer.Start())
	t.Cleanup(func() { _ = tracer.Process.Signal(syscall.SIGTERM); _ = tracer.Wait() })
	count := func(call string) int {
		calls, _ := os.ReadFile(trace)
		return strings.Count(string(calls), call+"(")
	}
	for client, timeout := s.Client(t), ctx(t); count("fdatasync") < puts; {
		_, err := client.Put(timeout, "key", "value")
		harness.Fatal(t, err)
	}
	// Locks yield when they are contended.
	if yields := count("sched_yield"); yields > 3*puts {
		t.Errorf("%d yields for %d puts", yields, puts)
	}
}

// Each thread keeps some freed memory.
func TestBusyListsStartNoThreadsBeyondTheirPermits(t *testing.T) {
	t.Parallel()
	const permits = 13
	s := harness.StartAlone(t)
	client := s.Client(t)
	for n := range 100 {
		put(t, client, fmt.Sprint("/list/", n), 20_000)
	}
	var readers sync.WaitGroup
	for range 16 {
		readers.Go(func() {
			for range 30 {
				if _, err := client.Get(ctx(t), "/list/", clientv3.WithPrefix()); err != nil {
					t.Error(err)
				}
			}
		})
	}
	readers.Wait()
	threads := harness.NewShell(t).Run(t, fmt.Sprintf("grep -lx read /proc/%d/task/*/comm || true", s.Pid())).Stdout
	if count := strings.Count(threads, "\n"); count == 0 || count > permits {
		t.Errorf("%d threads read", count)
	}
}

// AWS-LC's jitter entropy takes about 40 ms of CPU time in each process that uses TLS.
func TestCommandsCollectNoJitterEntropy(t *testing.T) {
	program, err := elf.Open(harness.ToolPath("castctl"))
	harness.Fatal(t, err)
	defer program.Close()
	symbols, err := program.Symbols()
	harness.Fatal(t, err)
	has := func(part string) bool {
		return slices.ContainsFunc(symbols, func(symbol elf.Symbol) bool { return strings.Contains(symbol.Name, part) })
	}
	harness.Equal(t, "has AWS-LC's random numbers", has("RAND_bytes"), true)
	harness.Equal(t, "has jitter entropy", has("jent_read_entropy"), false)
}
