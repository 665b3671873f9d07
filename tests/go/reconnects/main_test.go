// Package reconnects tests thousands of clients that return after a restart. Its benchmarks also
// measure how a client fares beside such work.
package reconnects

import (
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"castd.test/conformance/harness"
)

const limit = 5 * time.Minute

func TestMain(m *testing.M) { harness.Main(m) }

// put returns the revision of the put.
func put(t testing.TB, client *clientv3.Client, key, value string) int64 {
	t.Helper()
	response, err := client.Put(harness.Context(t, limit), key, value)
	harness.Fatal(t, err)
	return response.Header.Revision
}
