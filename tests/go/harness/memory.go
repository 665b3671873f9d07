package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"
	"time"
)

// LimitMemory makes the server run in a control group with this much memory from its next start,
// including the page cache that it uses. Above the limit the system kills it.
func (s *Server) LimitMemory(t testing.TB, bytes int64) {
	t.Helper()
	group, err := newMemoryGroup(bytes)
	if err != nil {
		t.Skip(err)
	}
	s.memoryGroup = group
}

// ChangeMemory changes the limit of the running server. With isSoft, cgroup v2 gets it as memory.high.
func (s *Server) ChangeMemory(t testing.TB, bytes int64, isSoft bool) {
	t.Helper()
	file := "memory.limit_in_bytes"
	if _, err := os.Stat(filepath.Join(s.memoryGroup, file)); err != nil {
		file = map[bool]string{false: "memory.max", true: "memory.high"}[isSoft]
	}
	Fatal(t, os.WriteFile(filepath.Join(s.memoryGroup, file), fmt.Append(nil, bytes), 0o600))
	Eventually(t, time.Minute, "the server knows its new limit", func() error {
		if s.Metric(t, "castd_memory_limit_bytes") != float64(bytes) {
			return ErrNotYet
		}
		return nil
	})
}

// TakeMemory starts a process in the server's control group that holds this much memory until the test ends.
func (s *Server) TakeMemory(t testing.TB, bytes int64) {
	t.Helper()
	const script = `echo $$ >"$0/cgroup.procs" && exec dd if=/dev/zero bs="$1" count=1 iflag=fullblock`
	holder := exec.Command("sh", "-c", script, s.memoryGroup, strconv.FormatInt(bytes, 10))
	output, err := holder.StdoutPipe()
	Fatal(t, err)
	Fatal(t, holder.Start())
	t.Cleanup(func() { _ = holder.Process.Kill(); _ = holder.Wait() })
	// It writes when its buffer is full, and then waits for a reader.
	_, err = output.Read(make([]byte, 1))
	Fatal(t, err)
}

// LimitCPU lets the running server use this share of a core.
func (s *Server) LimitCPU(t testing.TB, share float64) {
	t.Helper()
	root, file := "/sys/fs/cgroup/cpu", "cpu.cfs_quota_us"
	if _, err := os.Stat(root); err != nil {
		root, file = "/sys/fs/cgroup", "cpu.max"
	}
	group, err := os.MkdirTemp(root, "castd-test-")
	Fatal(t, err)
	t.Cleanup(func() { s.Kill(t); _ = os.Remove(group) })
	Fatal(t, os.WriteFile(filepath.Join(group, file), fmt.Append(nil, int(share*100_000)), 0o600))
	Fatal(t, os.WriteFile(filepath.Join(group, "cgroup.procs"), fmt.Append(nil, s.Pid()), 0o600))
}

// RunWithin runs a program with this much memory, and returns its output.
func RunWithin(t testing.TB, bytes int64, path string, args ...string) (string, error) {
	t.Helper()
	var limited Server
	limited.LimitMemory(t, bytes)
	defer os.Remove(limited.memoryGroup)
	limited.binary = path
	output, err := limited.command(args).CombinedOutput()
	return string(output), err
}

// newMemoryGroup creates a control group, in version 1 or 2 of the hierarchy.
func newMemoryGroup(bytes int64) (string, error) {
	root, file, swapFile := "/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.swappiness"
	if _, err := os.Stat(root); err != nil {
		root, file, swapFile = "/sys/fs/cgroup", "memory.max", "memory.swap.max"
	}
	group, err := os.MkdirTemp(root, "castd-test-")
	if err != nil {
		return "", fmt.Errorf("memory cannot be limited: %w", err)
	}
	limit := []byte(strconv.FormatInt(bytes, 10))
	if err := os.WriteFile(filepath.Join(group, file), limit, 0o600); err != nil {
		os.Remove(group)
		return "", fmt.Errorf("memory cannot be limited: %w", err)
	}
	// Swap would hide an excess. A kernel without swap may lack the file.
	_ = os.WriteFile(filepath.Join(group, swapFile), []byte("0"), 0o600)
	return group, nil
}
