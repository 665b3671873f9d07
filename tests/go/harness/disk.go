package harness

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
)

// StartOnSmallDisk starts castd on a disk of its own, which has 400 MiB. The shell command `run` runs it as "$@".
// Returns the path of the data directory for other processes.
func StartOnSmallDisk(t testing.TB, run string) (*Server, string) {
	s := StartAlone(t)
	s.RestartThrough(t, fmt.Sprintf(`exec unshare -rm sh -ec 'mount -t tmpfs -o size=400m,mode=700 none "$0"; %s' %q "$@"`, run, s.DataDir()))
	return s, fmt.Sprintf("/proc/%d/root%s", s.Pid(), s.DataDir())
}

// RestartThrough restarts castd through a shell script, which runs it as "$@".
func (s *Server) RestartThrough(t testing.TB, script string) {
	if !s.IsCastd() {
		t.Skip("the limits are castd's")
	}
	s.Stop(t)
	wrapper := filepath.Join(t.TempDir(), "castd")
	text := fmt.Sprintf("#!/bin/sh\nset -- %q \"$@\"\n%s", Binary(), script)
	// Written by another process: a file that this one has open cannot be executed.
	Fatal(t, exec.Command("sh", "-c", `echo "$1" >"$0" && chmod 755 "$0"`, wrapper, text).Run())
	s.UseBinary(wrapper)
	s.Restart(t)
}

// DelayFsyncs makes each fdatasync of castd's log take longer, until stop is called.
func (s *Server) DelayFsyncs(t testing.TB, delay time.Duration) (stop func()) {
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/comm", s.Pid()))
	Fatal(t, err)
	for _, thread := range threads {
		if name, _ := os.ReadFile(thread); string(name) == "wal-writer\n" {
			tracer := exec.Command("strace", "-p", filepath.Base(filepath.Dir(thread)),
				"-e", "trace=fdatasync", "-e", fmt.Sprintf("inject=fdatasync:delay_enter=%dms", delay.Milliseconds()))
			output, err := tracer.StderrPipe()
			Fatal(t, err)
			Fatal(t, tracer.Start())
			stop = sync.OnceFunc(func() { _ = tracer.Process.Signal(syscall.SIGTERM); _ = tracer.Wait() })
			t.Cleanup(stop)
			// Fsyncs are not delayed until strace has attached.
			if line, _ := bufio.NewReader(output).ReadString('\n'); !strings.Contains(line, "attached") {
				t.Fatalf("strace has not attached: %q", line)
			}
			go func() { _, _ = io.Copy(io.Discard, output) }()
			return stop
		}
	}
	t.Fatal("no thread wal-writer")
	return nil
}
