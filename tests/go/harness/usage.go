package harness

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// CPU returns the CPU time that the process has used, including that of threads that have ended.
func (s *Server) CPU(t testing.TB) time.Duration {
	t.Helper()
	// The clock that clock_getcpuclockid(3) returns on Linux.
	clock := int32(^s.Pid()<<3 | 2)
	var used unix.Timespec
	Fatal(t, unix.ClockGettime(clock, &used))
	return time.Duration(used.Nano())
}

// Usage is what a process holds at one moment.
type Usage struct {
	// MemoryBytes leaves out mapped files.
	MemoryBytes, Threads, OpenFiles int64
}

// UsageOf measures a running process.
func UsageOf(t testing.TB, pid int) Usage {
	t.Helper()
	files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	Fatal(t, err)
	return Usage{
		MemoryBytes: processStatus(t, pid, "RssAnon") << 10,
		Threads:     processStatus(t, pid, "Threads"),
		OpenFiles:   int64(len(files)),
	}
}

// Memory returns the bytes that the process has in memory, without those of mapped files.
func (s *Server) Memory(t testing.TB) int64 {
	t.Helper()
	return processStatus(t, s.Pid(), "RssAnon") << 10
}

// Threads returns the number of the process's threads.
func (s *Server) Threads(t testing.TB) int64 {
	t.Helper()
	return UsageOf(t, s.Pid()).Threads
}

// OpenFiles returns the number of the process's file descriptors.
func (s *Server) OpenFiles(t testing.TB) int64 {
	t.Helper()
	return UsageOf(t, s.Pid()).OpenFiles
}

func processStatus(t testing.TB, pid int, field string) (number int64) {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
	Fatal(t, err)
	_, rest, _ := strings.Cut(string(status), field+":")
	_, err = fmt.Sscan(rest, &number)
	Fatal(t, err)
	return number
}

// waitForLogThreads waits until castd has written the lines that it has queued.
func (s *Server) waitForLogThreads() {
	if s.cmd != nil && s.cmd.Process != nil {
		WaitForIdleThreads(s.Pid(), "log")
	}
}

// WaitForIdleThreads waits until each thread whose name matches the pattern has slept once.
// A process that is frozen or starved gets five seconds.
func WaitForIdleThreads(pid int, pattern string) {
	busy := regexp.MustCompile(`\(` + pattern + `\) [RD]`)
	deadline := time.Now().Add(5 * time.Second)
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/stat", pid))
	for _, thread := range threads {
		for time.Now().Before(deadline) {
			if stat, _ := os.ReadFile(thread); !busy.Match(stat) {
				break
			}
			time.Sleep(time.Millisecond)
		}
	}
}
