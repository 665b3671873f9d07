package harness

import (
	"os"
	"strings"
	"testing"
)

// URLs returns the client URLs of servers, with commas between them.
func URLs(servers ...*Server) string {
	var urls []string
	for _, s := range servers {
		urls = append(urls, s.URL())
	}
	return strings.Join(urls, ",")
}

// UseJoin makes the next starts run `castd join`, with these variables.
func (s *Server) UseJoin(endpoints string, env ...string) {
	s.binary, s.joinWords, s.joinVariables = Binary(), []string{"join", "--endpoints", endpoints}, append(security().variables(), env...)
}

// LeaveOutJoin makes the next starts run plain castd.
func (s *Server) LeaveOutJoin() {
	s.joinWords = nil
	s.joinVariables = nil
}

// LoseDisk kills the server, and removes its data and its log.
func (s *Server) LoseDisk(t testing.TB) {
	t.Helper()
	s.Kill(t)
	Fatal(t, os.RemoveAll(s.DataDir()))
	s.ClearLog(t)
}

// ClearLog makes WaitForLog ignore earlier lines.
func (s *Server) ClearLog(t testing.TB) {
	t.Helper()
	s.waitForLogThreads()
	Fatal(t, os.Truncate(s.logPath(), 0))
}

// Grow starts n further members at once with `castd join`, and waits until they serve.
func (c *Cluster) Grow(t testing.TB, n int, flags ...string) (added []*Server) {
	t.Helper()
	endpoints := URLs(c.Members...)
	for range n {
		s := c.Join(t, flags...)
		s.UseJoin(endpoints)
		s.Launch(t)
		added = append(added, s)
	}
	for _, s := range added {
		s.WaitReady(t)
	}
	return added
}
