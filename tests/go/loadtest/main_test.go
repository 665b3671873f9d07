// Package loadtest tests the program of that name against castd and etcd.
package loadtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"castd.test/conformance/harness"
)

const patience = 2 * time.Minute

func TestMain(m *testing.M) { harness.Main(m) }

type report struct {
	Verdict struct {
		Summary           string
		Reasons, Findings []string
		LimitedBy         string `json:"limited_by"`
	}
	Scale           int
	Stopped         string
	Problems, Notes []string
	Outages         []struct{ Kind, Member string }
	Workloads       []struct {
		Name, Result string
		Violations   map[string]int
		Unsent       int
		Conflicts    int
		Compacted    int
		Errors       int `json:"error_count"`
		Latency      struct {
			Count int
			P50   float64 `json:"p50_ms"`
			P99   float64 `json:"p99_ms"`
			Max   float64 `json:"max_ms"`
		}
	}
	Members []struct {
		ID, Program string
		Series      []map[string]*float64
	}
}

// process is a running loadtest.
type process struct {
	*exec.Cmd
	t          *testing.T
	stdout     bytes.Buffer
	stderrPath string
}

// variables names a server as for etcdctl.
func variables(s *harness.Server) []string {
	security := harness.CurrentSecurity()
	return []string{
		"ETCDCTL_ENDPOINTS=" + s.Addr, "ETCDCTL_CACERT=" + security.CAFile,
		"ETCDCTL_CERT=" + security.CertFile, "ETCDCTL_KEY=" + security.KeyFile,
	}
}

// start runs loadtest with the words of command, and then the arguments.
func start(t *testing.T, env []string, command string, arguments ...string) *process {
	t.Helper()
	p := &process{t: t, stderrPath: filepath.Join(t.TempDir(), "stderr")}
	stderr, err := os.Create(p.stderrPath)
	harness.Fatal(t, err)
	defer stderr.Close()
	arguments = append(strings.Fields(command), arguments...)
	p.Cmd = exec.CommandContext(harness.Context(t, patience), harness.ToolPath("loadtest"), arguments...)
	p.Env, p.Stdout, p.Stderr = append([]string{"PATH=" + os.Getenv("PATH")}, env...), &p.stdout, stderr
	harness.Fatal(t, p.Start())
	return p
}

func (p *process) stderr() string {
	text, err := os.ReadFile(p.stderrPath)
	harness.Fatal(p.t, err)
	return string(text)
}

// measured waits until the progress shows this many seconds.
func (p *process) measured(seconds int) *process {
	p.t.Helper()
	harness.Eventually(p.t, patience, "progress", func() error {
		if text := p.stderr(); strings.Count(text, "calls and events") < seconds {
			return fmt.Errorf("so far: %s", text)
		}
		return nil
	})
	return p
}

func (p *process) interrupt() *process {
	harness.Fatal(p.t, p.Process.Signal(os.Interrupt))
	return p
}

// exit waits for this exit status, and returns all output.
func (p *process) exit(status int) string {
	p.t.Helper()
	if err := p.Wait(); p.ProcessState.ExitCode() != status {
		p.t.Fatalf("%v: %v, want status %d\n%s%.3000s", p.Args, err, status, p.stderr(), &p.stdout)
	}
	return p.stdout.String() + p.stderr()
}

func decode[T any](p *process, status int) (result T) {
	p.t.Helper()
	p.exit(status)
	harness.Fatal(p.t, json.Unmarshal(p.stdout.Bytes(), &result))
	return result
}

// profile writes a profile whose only workload has these keys, and returns its path.
func profile(t *testing.T, keys string) string {
	path := filepath.Join(t.TempDir(), "profile.toml")
	harness.Fatal(t, os.WriteFile(path, []byte("workload = [{ "+keys+" }]"), 0o600))
	return path
}

// workloads joins the keys of several workloads for profile. Each is named after its kind.
func workloads(common string, kinds ...string) string {
	var all []string
	for _, keys := range kinds {
		kind, _, _ := strings.Cut(keys, ",")
		all = append(all, fmt.Sprintf("name = %q, kind = %q%s, %s", kind, kind, keys[len(kind):], common))
	}
	return strings.Join(all, " },\n{ ")
}

// onBoth runs a test with a new castd and with a new etcd.
func onBoth(t *testing.T, test func(*testing.T, *harness.Server), flags ...string) {
	t.Parallel()
	t.Run("castd", func(t *testing.T) { test(t, harness.StartAlone(t, flags...)) })
	t.Run("etcd", func(t *testing.T) { test(t, harness.StartReference(t, flags...)) })
}

// addData puts keys of another application around the prefix. It returns a function that checks
// that the server has exactly these keys, their lease and their history.
func addData(t *testing.T, s *harness.Server) func() {
	client, ctx := s.Client(t), harness.Context(t, 5*patience)
	lease, err := client.Grant(ctx, 3600)
	harness.Fatal(t, err)
	for _, key := range []string{"/loadtest", "/loadtest0", "00000000", "watch/00000000"} {
		_, err := client.Put(ctx, key, "theirs", clientv3.WithLease(lease.ID))
		harness.Fatal(t, err)
	}
	keys := func(revision int64) string {
		all, err := client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(revision), clientv3.WithLimit(9))
		harness.Fatal(t, err)
		return harness.FormatKVs(all.Kvs)
	}
	first, last := keys(2), keys(0)
	return func() {
		t.Helper()
		harness.Equal(t, "keys", keys(0), last)
		harness.Equal(t, "history", keys(2), first)
		leases, err := client.Leases(ctx)
		harness.Fatal(t, err)
		harness.Equal(t, "leases", len(leases.Leases), 1)
	}
}

func contains(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("no %q in %.3000s", part, text)
		}
	}
}
