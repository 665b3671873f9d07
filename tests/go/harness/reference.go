package harness

import (
	"cmp"
	"os"
	"path/filepath"
	"testing"
)

// FastFlags make a single member start quickly.
var FastFlags = []string{"--heartbeat-interval=10", "--election-timeout=100"}

// target is the directory in which .ci/run installs the programs. Each package runs in its own directory.
var target, _ = filepath.Abs("../../../target")

// Binary returns the path of the server under test.
func Binary() string { return cmp.Or(os.Getenv("CASTD_BIN"), filepath.Join(target, "ci/castd")) }

// ToolPath returns the path of a program such as castctl, which is beside the server under test.
func ToolPath(name string) string { return filepath.Join(filepath.Dir(Binary()), name) }

// Reference returns the path of another project's program, such as etcdctl-3.7, or of the last release.
func Reference(t testing.TB, name string) string {
	t.Helper()
	path := filepath.Join(target, "reference", name)
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v: tests/go/README.md says how to install it", err)
	}
	return path
}

// Etcd returns the path of the reference etcd with a version such as 3.5.
func Etcd(t testing.TB, version string) string {
	t.Helper()
	return Reference(t, "etcd-"+version)
}

// Etcdutl returns the path of etcdutl 3.7.
func Etcdutl(t testing.TB) string {
	t.Helper()
	return Reference(t, "etcdutl-3.7")
}

// IsFull returns whether the long variants of tests are wanted.
func IsFull() bool { return os.Getenv("CASTD_FULL") == "1" }

// ShortOrFull returns the first value, or the second for the long variants of tests.
func ShortOrFull[T any](short, full T) T {
	if IsFull() {
		return full
	}
	return short
}
