package harness

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"testing"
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
	text := fmt.Sprintf("#!/bin/sh\nset -- %q \"$@\"\n%s", binary(), script)
	// Written by another process: a file that this one has open cannot be executed.
	Fatal(t, exec.Command("sh", "-c", `echo "$1" >"$0" && chmod 755 "$0"`, wrapper, text).Run())
	s.UseBinary(wrapper)
	s.Restart(t)
}
