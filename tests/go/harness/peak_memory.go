package harness

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// Pid returns the id of the server's process.
func (s *Server) Pid() int { return s.cmd.Process.Pid }

// PeakMemory returns the most bytes that the process has had in memory.
func (s *Server) PeakMemory(t testing.TB) int64 {
	t.Helper()
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.cmd.Process.Pid))
	Fatal(t, err)
	_, rest, _ := strings.Cut(string(status), "VmHWM:")
	var kib int64
	_, err = fmt.Sscan(rest, &kib)
	Fatal(t, err)
	return kib << 10
}
