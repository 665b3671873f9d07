package diagnostics

import (
	"context"
	"os/exec"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

func TestGoToolReadsTheCPUProfile(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, "--enable-pprof")
	client := s.Client(t)
	// The tool is compiled at its first use.
	harness.Fatal(t, exec.Command("go", "tool", "-n", "pprof").Run())
	repeat(t, 200*time.Microsecond, func(ctx context.Context) { _, _ = client.Put(ctx, "k", "v") })
	harness.Eventually(t, limit, "a profile", func() error {
		tool := exec.Command("go", "tool", "pprof", "-top", s.URL()+"/debug/pprof/profile?seconds=1")
		tool.Env = append(tool.Environ(), "PPROF_TMPDIR="+t.TempDir())
		output, err := tool.CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %s", err, output)
		}
		return matches(string(output), `Type: cpu`, `castd_actors::`)
	})
	for path, want := range map[string]int{"": 200, "heap": 404, "profile?seconds=x": 400, "profile?seconds=601": 400} {
		reply, err := s.Get("/debug/pprof/" + path)
		harness.Fatal(t, err)
		harness.Equal(t, path, reply.Code, want)
	}
}

func TestNoProfileWithoutTheFlag(t *testing.T) {
	t.Parallel()
	reply, err := harness.StartAlone(t).Get("/debug/pprof/profile?seconds=1")
	harness.Fatal(t, err)
	harness.Equal(t, "code", reply.Code, 404)
}

func TestNoProfileNearTheMemoryLimit(t *testing.T) {
	t.Parallel()
	c := harness.PrepareCluster(t, 1, "--enable-pprof")
	c.Members[0].LimitMemory(t, 100<<20)
	c.StartAll(t)
	reply, err := c.Members[0].Get("/debug/pprof/profile?seconds=1")
	harness.Fatal(t, err)
	harness.Fatal(t, matches(reply.Body, "of the memory limit are free"))
}
