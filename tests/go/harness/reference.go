package harness

import (
	"os"
	"strings"
	"testing"
)

// FastFlags make a single member start quickly.
var FastFlags = []string{"--heartbeat-interval=10", "--election-timeout=100"}

// Etcd returns the path of the reference etcd with a version such as 3.5.
func Etcd(t testing.TB, version string) string {
	t.Helper()
	variable := strings.TrimSuffix(ReferenceEnv+"_"+strings.ReplaceAll(version, ".", ""), "_37")
	path := os.Getenv(variable)
	if path == "" {
		t.Fatalf("%s is not set: see .ci/install-reference", variable)
	}
	return path
}

// Etcdutl returns the path of etcdutl 3.7.
func Etcdutl(t testing.TB) string {
	t.Helper()
	path := os.Getenv("CASTD_REFERENCE_ETCDUTL_37")
	if path == "" {
		t.Fatal("CASTD_REFERENCE_ETCDUTL_37 is not set: see .ci/install-reference")
	}
	return path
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
