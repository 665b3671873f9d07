package harness

import "testing"

// Pid returns the id of the server's process.
func (s *Server) Pid() int { return s.cmd.Process.Pid }

// PeakMemory returns the most bytes that the process has had in memory.
func (s *Server) PeakMemory(t testing.TB) int64 {
	t.Helper()
	return processStatus(t, s.Pid(), "VmHWM") << 10
}
