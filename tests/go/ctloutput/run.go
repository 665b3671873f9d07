package ctloutput

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"castd.test/conformance/harness"
)

const (
	stepTimeout = 20 * time.Second
	waitTimeout = 8 * time.Second
)

// result is the output and the end of a command.
type result struct {
	stdout, stderr string
	exit           string
	// timeout describes the wait that timed out, if any.
	timeout string
}

// runner runs steps against one server.
type runner struct {
	etcdctl string
	addr    string
	// Values of $NAME. variables are set before the first step, captured by steps.
	variables, captured map[string]string
	// cluster is true if the steps run on several members.
	cluster bool
}

// outputBuffer collects a command's output.
type outputBuffer struct {
	mu      sync.Mutex
	text    bytes.Buffer
	written chan struct{}
}

func newOutputBuffer() *outputBuffer { return &outputBuffer{written: make(chan struct{}, 1)} }

// Write appends output of the command.
func (s *outputBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.text.Write(p)
	select {
	case s.written <- struct{}{}:
	default:
	}
	return len(p), nil
}

func (s *outputBuffer) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.String()
}

// waitForLines waits until there are n lines. It returns false after waitTimeout.
func (s *outputBuffer) waitForLines(n int) bool {
	late := time.After(waitTimeout)
	for strings.Count(s.String(), "\n") < n {
		select {
		case <-s.written:
		case <-late:
			return false
		}
	}
	return true
}

func (r *runner) command(ctx context.Context, words []string) *exec.Cmd {
	args := make([]string, len(words))
	for i, word := range words {
		args[i] = r.expand(word)
	}
	cmd := exec.CommandContext(ctx, r.etcdctl, args...)
	cmd.Env = []string{
		"ETCDCTL_API=3",
		"PATH=" + os.Getenv("PATH"),
		"HOME=" + os.Getenv("HOME"),
	}
	if s := harness.CurrentSecurity(); s.CAFile != "" {
		cmd.Env = append(cmd.Env, "ETCDCTL_CACERT="+s.CAFile, "ETCDCTL_CERT="+s.CertFile, "ETCDCTL_KEY="+s.KeyFile)
	}
	if !slices.Contains(words, "--endpoints") {
		cmd.Env = append(cmd.Env, "ETCDCTL_ENDPOINTS="+r.addr)
	}
	return cmd
}

// expand replaces $NAME by its value.
func (r *runner) expand(text string) string {
	for _, words := range []map[string]string{r.variables, r.captured} {
		for name, value := range words {
			text = strings.ReplaceAll(text, "$"+name, value)
		}
	}
	return text
}

// run executes one step. An error means that the runner failed, not the command.
func (r *runner) run(s step) (result, error) {
	ctx, cancel := context.WithTimeout(context.Background(), stepTimeout)
	defer cancel()
	cmd := r.command(ctx, s.words)
	stdout, stderr := newOutputBuffer(), newOutputBuffer()
	cmd.Stdout, cmd.Stderr = stdout, stderr
	// Child processes, such as the command of a watch, may keep the output open after
	// etcdctl has exited.
	cmd.WaitDelay = time.Second
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return result{}, err
	}
	if err := cmd.Start(); err != nil {
		return result{}, err
	}
	timeout, err := r.runActions(ctx, s, cmd, stdin, stdout)
	if err != nil {
		return result{}, err
	}
	if !s.endsBySignal() {
		_ = stdin.Close()
	}
	_ = cmd.Wait()
	out := result{stdout.String(), stderr.String(), cmd.ProcessState.String(), timeout}
	return out, r.saveCapture(s, out)
}

func (r *runner) runActions(ctx context.Context, s step, cmd *exec.Cmd, stdin io.Writer, stdout *outputBuffer) (string, error) {
	timeout := ""
	for _, a := range s.actions {
		switch a.kind {
		case actInput:
			// The error of a command that has already exited shows in its output.
			_, _ = io.WriteString(stdin, r.expand(a.text)+"\n")
		case actWait:
			if !stdout.waitForLines(a.lines) {
				timeout = fmt.Sprintf("no %d lines within %s", a.lines, waitTimeout)
			}
		case actRun:
			if out, err := r.command(ctx, a.words).CombinedOutput(); err != nil {
				return "", fmt.Errorf("run %v: %w: %s", a.words, err, out)
			}
		case actStop:
			_ = cmd.Process.Signal(syscall.SIGINT)
		}
	}
	return timeout, nil
}

// endsBySignal is true if a signal ends the command. Its input must stay open until then.
func (s step) endsBySignal() bool {
	return slices.ContainsFunc(s.actions, func(a action) bool { return a.kind == actStop })
}

func (r *runner) saveCapture(s step, out result) error {
	if s.capture == nil {
		return nil
	}
	found := s.capture.pattern.FindStringSubmatch(out.stdout)
	if found == nil {
		return fmt.Errorf("nothing in the output matches %s: %q", s.capture.pattern, out.stdout)
	}
	r.captured[s.capture.name] = found[1]
	return nil
}
