package kv

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

// receiveChunks returns all responses of a RangeStream.
func (f *fixture) receiveChunks(req *pb.RangeRequest) ([]*pb.RangeResponse, error) {
	f.Helper()
	stream, err := f.kv.RangeStream(f.ctx, req)
	if err != nil {
		return nil, err
	}
	var all []*pb.RangeResponse
	for {
		chunk, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return all, nil
		}
		if err != nil {
			return all, err
		}
		all = append(all, chunk.RangeResponse)
	}
}

// The chunks together contain what Range returns. Only the last one has header, count
// and more.
func TestRangeStreamEqualsRange(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.server.RequireVersion(t, "3.7")
	const keys = 1000
	for i := 0; i < keys; i += 100 {
		ops := make([]*pb.RequestOp, 100)
		for j := range ops {
			ops[j] = opPut(fmt.Sprintf("s/%04d", i+j), strings.Repeat("v", 100))
		}
		f.txn(&pb.TxnRequest{Success: ops})
	}
	f.put("t", "1")
	requests := map[string]*pb.RangeRequest{
		"all":          {Key: []byte("s/"), RangeEnd: []byte("s0")},
		"serializable": {Key: []byte("s/"), RangeEnd: []byte("s0"), Serializable: true},
		"limit":        {Key: []byte("s/"), RangeEnd: []byte("s0"), Limit: 333},
		"past":         {Key: []byte("s/"), RangeEnd: []byte("s0"), Revision: 5},
		"keys only":    {Key: []byte("s/"), RangeEnd: []byte("s0"), KeysOnly: true},
		"count only":   {Key: []byte("s/"), RangeEnd: []byte("s0"), CountOnly: true},
		"one key":      {Key: []byte("t")},
		"absent":       {Key: []byte("u")},
		"from key":     {Key: []byte("s/0990"), RangeEnd: []byte{0}},
		"key ascending": {Key: []byte("s/"), RangeEnd: []byte("s0"),
			SortTarget: pb.RangeRequest_KEY, SortOrder: pb.RangeRequest_ASCEND},
	}
	for name, req := range requests {
		t.Run(name, func(t *testing.T) {
			want := f.read(req)
			got, err := f.receiveChunks(req)
			harness.Fatal(t, err)
			if len(got) == 0 {
				t.Fatal("no chunks")
			}
			last := got[len(got)-1]
			var printed []string
			for i, chunk := range got {
				if len(chunk.Kvs) > 0 {
					printed = append(printed, harness.FormatKVs(chunk.Kvs))
				}
				if i < len(got)-1 && (chunk.Header != nil || chunk.Count != 0 || chunk.More) {
					t.Errorf("chunk %d of %d has header, count or more", i, len(got))
				}
			}
			harness.Equal(t, "pairs", strings.Join(printed, "; "), harness.FormatKVs(want.Kvs))
			harness.Equal(t, "count", last.Count, want.Count)
			harness.Equal(t, "more", last.More, want.More)
			harness.Equal(t, "revision", last.Header.GetRevision(), want.Header.Revision)
		})
	}
	whole, err := f.receiveChunks(requests["all"])
	harness.Fatal(t, err)
	if len(whole) < 2 {
		t.Errorf("%d pairs arrived in %d chunk", keys, len(whole))
	}
}

func TestRangeStreamSortsByTargetWithoutOrder(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.server.RequireVersion(t, "3.7")
	// etcd sorts each chunk by itself, and loses or repeats keys if there are several.
	keys := 10
	if f.server.IsCastd() {
		keys = 40
	}
	for i := range keys + 3 {
		f.put(fmt.Sprintf("s/%02d", i*7%keys), fmt.Sprint(100-i))
	}
	for target, name := range pb.RangeRequest_SortTarget_name {
		for _, limit := range []int64{0, 3, 25} {
			req := &pb.RangeRequest{Key: []byte("s/"), RangeEnd: []byte("s0"), Limit: limit, SortTarget: pb.RangeRequest_SortTarget(target)}
			chunks, err := f.receiveChunks(req)
			harness.Fatal(t, err)
			got, want := &pb.RangeResponse{}, f.read(req)
			for _, chunk := range chunks {
				got.Kvs, got.More = append(got.Kvs, chunk.Kvs...), chunk.More
			}
			harness.Equal(t, "pairs by "+name, harness.FormatKVs(got.Kvs), harness.FormatKVs(want.Kvs))
			harness.Equal(t, "more", got.More, want.More)
		}
	}
}

func TestInvalidRangeStreamsAreRejected(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.server.RequireVersion(t, "3.7")
	f.put("a", "1")
	f.put("a", "2")
	_, err := f.compact(3, true)
	harness.Fatal(t, err)
	const noSort, noFilter = "RangeStream does not support custom sort orders", "RangeStream does not support revision filters"
	cases := []struct {
		name string
		req  *pb.RangeRequest
		code codes.Code
		text string
	}{
		{"no key", &pb.RangeRequest{}, codes.InvalidArgument, textEmptyKey},
		{"descending", &pb.RangeRequest{Key: []byte("a"), SortOrder: pb.RangeRequest_DESCEND}, codes.Unimplemented, noSort},
		{"by value", &pb.RangeRequest{Key: []byte("a"), SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_ASCEND}, codes.Unimplemented, noSort},
		{"min mod", &pb.RangeRequest{Key: []byte("a"), MinModRevision: 1}, codes.Unimplemented, noFilter},
		{"max mod", &pb.RangeRequest{Key: []byte("a"), MaxModRevision: 1}, codes.Unimplemented, noFilter},
		{"min create", &pb.RangeRequest{Key: []byte("a"), MinCreateRevision: 1}, codes.Unimplemented, noFilter},
		{"max create", &pb.RangeRequest{Key: []byte("a"), MaxCreateRevision: 1}, codes.Unimplemented, noFilter},
		{"future", &pb.RangeRequest{Key: []byte("a"), Revision: 9}, codes.OutOfRange, textFuture},
		{"compacted", &pb.RangeRequest{Key: []byte("a"), Revision: 2}, codes.OutOfRange, textCompacted},
		{"unknown order", &pb.RangeRequest{Key: []byte("a"), SortOrder: 9}, codes.InvalidArgument, "etcdserver: invalid sort option"},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			_, err := f.receiveChunks(c.req)
			harness.WantError(t, err, c.code, c.text)
		})
	}
}

func TestClientGetStreamReturnsAllPairs(t *testing.T) {
	t.Parallel()
	f := startServer(t)
	f.server.RequireVersion(t, "3.7")
	writeHistory(f)
	stream, err := f.server.Client(t).GetStream(f.ctx, "k/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	resp, err := clientv3.GetStreamToGetResponse(stream)
	harness.Fatal(t, err)
	harness.Equal(t, "keys", harness.FormatKeys(resp.Kvs), "k/a k/b k/c k/d")
	harness.Equal(t, "count", resp.Count, 4)
	harness.Equal(t, "revision", resp.Header.Revision, 10)
}
