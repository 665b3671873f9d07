package harness

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// RequireVersion skips the test on an etcd that is older than minimum. On castd the
// test fails instead, as castd must report the newest version.
func (s *Server) RequireVersion(t testing.TB, minimum string) {
	t.Helper()
	if !versionLess(s.version, minimum) {
		return
	}
	if s.IsCastd() {
		t.Fatalf("castd reports version %s; this test requires %s", s.version, minimum)
	}
	t.Skipf("etcd %s is older than %s", s.version, minimum)
}

// IsOlderThan returns whether the server reports an older version.
func (s *Server) IsOlderThan(minimum string) bool { return versionLess(s.version, minimum) }

// IsCastd returns whether the binary is castd, by its --version.
func (s *Server) IsCastd() bool { return isCastd(s.binary) }

// IsProxiedCastd returns whether the binary is the script proxied, and runs castd.
func (s *Server) IsProxiedCastd() bool {
	return filepath.Base(s.binary) == "proxied" && isCastd(os.Getenv("PROXIED_BIN"))
}

func isCastd(path string) bool {
	out, err := exec.Command(path, "--version").CombinedOutput()
	return err == nil && strings.Contains(string(out), "castd Version:")
}

// versionLess compares two versions; missing numbers are 0.
func versionLess(have, want string) bool {
	var h, w [3]int
	_, _ = fmt.Sscanf(have, "%d.%d.%d", &h[0], &h[1], &h[2])
	_, _ = fmt.Sscanf(want, "%d.%d.%d", &w[0], &w[1], &w[2])
	for i := range h {
		if h[i] != w[i] {
			return h[i] < w[i]
		}
	}
	return false
}

// RequireBinaryVersion is like RequireVersion, for the binary under test before it is
// started.
func RequireBinaryVersion(t testing.TB, minimum string) {
	t.Helper()
	(&Server{binary: Binary(), version: binaryVersion(t)}).RequireVersion(t, minimum)
}

// binaryVersion returns the etcd version that the binary under test prints.
func binaryVersion(t testing.TB) string {
	t.Helper()
	out, err := exec.Command(Binary(), "--version").Output()
	Fatal(t, err)
	for line := range strings.Lines(string(out)) {
		if version, found := strings.CutPrefix(line, "etcd Version: "); found {
			return strings.TrimSpace(version)
		}
	}
	t.Fatalf("%s --version prints no etcd version: %s", Binary(), out)
	return ""
}
