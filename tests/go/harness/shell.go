package harness

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// Shell runs programs and bash scripts in a directory of its own. Scripts find the programs under
// test as etcd, etcdctl and etcdutl, and also under their own names.
type Shell struct {
	Dir string
	// Env has all variables: only PATH is inherited.
	Env []string
	// Started is the process of the last Start.
	Started *os.Process
	// Limit is the time after which a program is killed; by default five minutes.
	Limit time.Duration
}

// Result is the output and the exit code of a program.
type Result struct {
	Stdout, Stderr string
	Code           int
}

// Err returns an error with the output if the program has failed.
func (r Result) Err() error {
	if r.Code == 0 {
		return nil
	}
	return fmt.Errorf("exit code %d:\n%s%s", r.Code, r.Stdout, r.Stderr)
}

// NewShell creates a shell with these variables, each NAME=value.
func NewShell(t testing.TB, env ...string) *Shell {
	bin := t.TempDir()
	for name, path := range map[string]string{"etcd": Binary(), "etcdctl": ToolPath("castctl"), "etcdutl": ToolPath("castutl"),
		"castd": Binary(), "castctl": ToolPath("castctl"), "castutl": ToolPath("castutl")} {
		Fatal(t, os.Symlink(path, filepath.Join(bin, name)))
	}
	return &Shell{Dir: t.TempDir(), Env: append(env, "PATH="+bin+":"+os.Getenv("PATH"))}
}

func (s *Shell) command(t testing.TB, program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(Context(t, cmp.Or(s.Limit, 5*time.Minute)), program, args...)
	cmd.Dir, cmd.Env = s.Dir, s.Env
	return cmd
}

// Exec runs a program.
func (s *Shell) Exec(t testing.TB, program string, args ...string) Result {
	t.Helper()
	var stdout, stderr strings.Builder
	cmd := s.command(t, program, args...)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Run(); !errors.As(err, new(*exec.ExitError)) {
		Fatal(t, err)
	}
	return Result{stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()}
}

// Try runs a script up to its first error.
func (s *Shell) Try(t testing.TB, script string) Result {
	t.Helper()
	return s.Exec(t, "bash", "-euo", "pipefail", "-c", script)
}

// Run is like Try, but an error ends the test.
func (s *Shell) Run(t testing.TB, script string) Result {
	t.Helper()
	result := s.Try(t, script)
	if err := result.Err(); err != nil {
		t.Fatalf("%s\n%v", script, err)
	}
	return result
}

// WaitFor repeats a script until it succeeds.
func (s *Shell) WaitFor(t testing.TB, script string) {
	t.Helper()
	Eventually(t, time.Minute, script, func() error { return s.Try(t, script).Err() })
}

// Start starts a script that ends with the exec of a server. Its output replaces the file server.log.
// The returned function stops the server with SIGTERM.
func (s *Shell) Start(t testing.TB, script string) (stop func()) {
	t.Helper()
	log, err := os.Create(filepath.Join(s.Dir, "server.log"))
	Fatal(t, err)
	defer log.Close()
	cmd := s.command(t, "bash", "-euc", script)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	Fatal(t, startOnLockedThread(cmd))
	s.Started = cmd.Process
	stop = sync.OnceFunc(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait()
		if t.Failed() {
			output, _ := os.ReadFile(log.Name())
			t.Logf("end of the server's output:\n%s", output[max(0, len(output)-3000):])
		}
	})
	t.Cleanup(stop)
	return stop
}

// Repeat runs a script again and again, until it fails. stop waits for the command that is running.
func (s *Shell) Repeat(t testing.TB, script string) (stop func()) {
	t.Helper()
	// bash runs a trap only after its current command has ended.
	return s.Start(t, "trap exit TERM; while "+script+"; do :; done >/dev/null")
}

// Shell creates a shell in which castctl uses all members.
func (c *Cluster) Shell(t testing.TB, env ...string) *Shell {
	return NewShell(t, append(append(env, "ETCDCTL_ENDPOINTS="+URLs(c.Members...)), security().variables()...)...)
}

// Matches ends the test unless the text has the pattern, in which a dot also matches the end of a line.
func Matches(t testing.TB, text, pattern string) {
	t.Helper()
	if !regexp.MustCompile("(?s)" + pattern).MatchString(text) {
		t.Fatalf("no %q in:\n%.3000s", pattern, text)
	}
}
