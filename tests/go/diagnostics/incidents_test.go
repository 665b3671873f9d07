package diagnostics

import (
	"context"
	"fmt"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// These are the incidents of docs/TROUBLESHOOTING.md. In each, a harmless client works, too.

func startWithBystander(t *testing.T, flags ...string) *harness.Server {
	t.Parallel()
	s := harness.StartAlone(t, flags...)
	client := s.Client(t)
	repeat(t, 50*time.Millisecond, func(ctx context.Context) { _, _ = client.Put(ctx, "/app/state", "fine") })
	return s
}

func TestTopNamesTheClientThatListsALargePrefix(t *testing.T) {
	s := startWithBystander(t)
	client := s.Client(t)
	for n := range 200 {
		put(t, client, fmt.Sprint("/registry/pods/ns", n, "/web"), 10_000)
	}
	conn, address := connect(t, s)
	repeat(t, 100*time.Millisecond, func(ctx context.Context) {
		_, _ = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("/registry/pods/"), RangeEnd: []byte("/registry/pods0")})
	})
	waitForTop(t, s, "members", `m1: client `+address+` causes .* the largest: Range /registry/pods/ \(2\.0 MB\)`)
	waitForTop(t, s, "clients,prefixes", address+` │.* Range /registry/pods/ │`, `/registry/pods/ │.* Range `+address, `/app/ │`)
}

func TestTopNamesASlowDisk(t *testing.T) {
	s := startWithBystander(t)
	slowDownDisk(t, s)
	waitForTop(t, s, "members", `m1: slow disk: an fsync of the log takes up to`, `Put key:"/app/state".* mostly in 'raft and fsync'`)
}

func TestTopNamesTheWatcherThatStoppedReading(t *testing.T) {
	s := startWithBystander(t)
	address := stallWatcher(t, s)
	waitForTop(t, s, "members", `m1: client `+address+` does not read its watch of key:"/config/" range_end:"/config0"`)
	waitForTop(t, s, "watchers", address+` │.* client │ key:"/config/"`)
}

func TestTopNamesThePrefixThatFillsTheQuota(t *testing.T) {
	s := startWithBystander(t, "--quota-backend-bytes=5000000")
	fillQuota(t, s.Client(t))
	waitForTop(t, s, "members", `m1: the store has \d+ % of its quota; /backups/ takes [45]\.\d MB with \d+ keys`, `alarm:NOSPACE`)
}
