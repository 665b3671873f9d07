package harness

import "testing"

// TryStart is like StartBinary, but returns the error of a server that refuses to start.
func TryStart(t testing.TB, path string, flags ...string) (*Server, error) {
	s, err := start(path, flags)
	if err == nil {
		s.removeOnCleanup(t)
	}
	return s, err
}
