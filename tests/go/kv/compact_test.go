package kv

import (
	"fmt"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
)

const (
	textCompacted = "etcdserver: mvcc: required revision has been compacted"
	textFuture    = "etcdserver: mvcc: required revision is a future revision"
)

func (f *fixture) compact(rev int64, physical bool) (*pb.CompactionResponse, error) {
	return f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: rev, Physical: physical})
}

func TestCompactRemovesOlderRevisions(t *testing.T) {
	t.Parallel()
	for _, physical := range []bool{false, true} {
		t.Run(fmt.Sprintf("physical=%v", physical), func(t *testing.T) {
			f := startServer(t)
			writeHistory(f)
			resp, err := f.compact(5, physical)
			harness.Fatal(t, err)
			harness.Equal(t, "header revision", resp.Header.Revision, 10)
			wantHistoryFrom5(t, f)
			_, err = f.compact(5, physical)
			harness.WantError(t, err, codes.OutOfRange, textCompacted)
			_, err = f.compact(4, physical)
			harness.WantError(t, err, codes.OutOfRange, textCompacted)
			_, err = f.compact(11, physical)
			harness.WantError(t, err, codes.OutOfRange, textFuture)
			_, err = f.compact(10, physical)
			harness.Fatal(t, err)
			harness.Equal(t, "after compacting everything", harness.FormatKVs(f.read(prefixK()).Kvs),
				"k/a=0 c2 m9 v2; k/b=2 c3 m5 v2; k/c=9 c8 m8 v1; k/d=1 c6 m6 v1")
		})
	}
}

// wantHistoryFrom5 checks what is left of writeHistory's revisions after compaction at 5.
func wantHistoryFrom5(t *testing.T, f *fixture) {
	t.Helper()
	_, err := f.kv.Range(f.ctx, withK(func(r *pb.RangeRequest) { r.Revision = 4 }))
	harness.WantError(t, err, codes.OutOfRange, textCompacted)
	at := f.read(withK(func(r *pb.RangeRequest) { r.Revision = 5 }))
	harness.Equal(t, "pairs at the compacted revision", harness.FormatKVs(at.Kvs),
		"k/a=5 c2 m2 v1; k/b=2 c3 m5 v2; k/c=3 c4 m4 v1")
	later := f.read(withK(func(r *pb.RangeRequest) { r.Revision = 7 }))
	harness.Equal(t, "keys at a later revision", harness.FormatKeys(later.Kvs), "k/a k/b k/d")
}

func TestCompactRejectsInvalidRevisions(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	_, err := f.compact(2, false)
	harness.WantError(t, err, codes.OutOfRange, textFuture)
	f.put("a", "1")
	f.put("a", "2")
	_, err = f.compact(-1, false)
	harness.WantError(t, err, codes.OutOfRange, textCompacted)
	_, err = f.compact(3, true)
	harness.Fatal(t, err)
	harness.Equal(t, "revision is unchanged", f.get("a").Header.Revision, 3)
}

func TestCompactDropsDeletedKeys(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.put("a", "1") // 2
	f.delete("a")   // 3
	f.put("b", "1") // 4
	f.put("a", "2") // 5
	f.delete("b")   // 6
	_, err := f.compact(4, true)
	harness.Fatal(t, err)
	at := f.read(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Revision: 4})
	harness.Equal(t, "at 4", harness.FormatKVs(at.Kvs), "b=1 c4 m4 v1")
	_, err = f.compact(6, true)
	harness.Fatal(t, err)
	now := f.read(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	harness.Equal(t, "at 6", harness.FormatKVs(now.Kvs), "a=2 c5 m5 v1")
}

func TestCompactSurvivesKill(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	writeHistory(f)
	_, err := f.compact(5, true)
	harness.Fatal(t, err)
	f.server.Kill(t)
	f.server.Restart(t)
	again := newFixture(t, f.server)
	wantHistoryFrom5(t, again)
	harness.Equal(t, "now", harness.FormatKVs(again.read(prefixK()).Kvs),
		"k/a=0 c2 m9 v2; k/b=2 c3 m5 v2; k/c=9 c8 m8 v1; k/d=1 c6 m6 v1")
	harness.Equal(t, "next revision", again.put("n", "1").Header.Revision, 11)
}
