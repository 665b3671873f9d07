// Package watch tests the Watch service: with plain streams for exact responses, and with the
// official client for resuming watches.
package watch

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	testTimeout = 4 * time.Minute
	// quiet is the time without a response after which none is expected.
	quiet = 300 * time.Millisecond
)

func TestMain(m *testing.M) { harness.Main(m) }

// fixture is a server with a plain KV client and one plain watch stream.
type fixture struct {
	testing.TB
	ctx     context.Context
	server  *harness.Server
	kv      pb.KVClient
	stream  pb.Watch_WatchClient
	replies chan *pb.WatchResponse
	ended   chan error
	// staleProgress is the number of responses to earlier progress requests that may still
	// arrive.
	staleProgress int
}

func startServer(t testing.TB, flags ...string) *fixture {
	return newFixture(t, harness.Start(t, flags...))
}

// startWithReliableProgress starts a server for tests that rely on progress responses, which
// were wrong before etcd 3.5.8.
func startWithReliableProgress(t testing.TB, flags ...string) *harness.Server {
	t.Helper()
	s := harness.Start(t, flags...)
	s.RequireVersion(t, "3.5.8")
	return s
}

func newFixture(t testing.TB, s *harness.Server) *fixture {
	conn := s.Conn(t)
	f := &fixture{TB: t, ctx: harness.Context(t, testTimeout), server: s, kv: pb.NewKVClient(conn)}
	f.open(pb.NewWatchClient(conn))
	return f
}

// open opens the stream and receives its responses in the background.
func (f *fixture) open(client pb.WatchClient) {
	f.Helper()
	stream, err := client.Watch(f.ctx)
	harness.Fatal(f, err)
	f.stream, f.replies, f.ended = stream, make(chan *pb.WatchResponse, 4096), make(chan error, 1)
	go func(replies chan *pb.WatchResponse, ended chan error) {
		for {
			reply, err := stream.Recv()
			if err != nil {
				if errors.Is(err, io.EOF) {
					err = nil
				}
				ended <- err
				return
			}
			replies <- reply
		}
	}(f.replies, f.ended)
}

func (f *fixture) send(req *pb.WatchRequest) {
	f.Helper()
	harness.Fatal(f, f.stream.Send(req))
}

// create sends a create request and returns the first response.
func (f *fixture) create(req *pb.WatchCreateRequest) *pb.WatchResponse {
	f.Helper()
	f.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: req}})
	return f.next()
}

// mustCreate is like create, fails if the watch is rejected, and returns its id.
func (f *fixture) mustCreate(req *pb.WatchCreateRequest) int64 {
	f.Helper()
	reply := f.create(req)
	if !reply.Created || reply.Canceled {
		f.Fatalf("not created: %v", reply)
	}
	return reply.WatchId
}

func (f *fixture) cancel(id int64) {
	f.Helper()
	f.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: id}}})
}

func (f *fixture) progress() {
	f.Helper()
	f.send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}})
}

func (f *fixture) next() *pb.WatchResponse {
	f.Helper()
	for {
		select {
		case reply := <-f.replies:
			if f.staleProgress > 0 && isProgress(reply) {
				f.staleProgress--
				continue
			}
			return reply
		case err := <-f.ended:
			f.Fatalf("the stream ended: %v", err)
		case <-f.ctx.Done():
			f.Fatal("no response")
		}
	}
}

// isProgress returns whether a response answers a progress request.
func isProgress(r *pb.WatchResponse) bool {
	return r.WatchId == -1 && !r.Created && !r.Canceled && len(r.Events) == 0
}

// wantNoReply checks that no response arrives for some time.
func (f *fixture) wantNoReply() {
	f.Helper()
	select {
	case reply := <-f.replies:
		f.Errorf("unexpected reply: %v", reply)
	case err := <-f.ended:
		f.Errorf("the stream ended: %v", err)
	case <-time.After(quiet):
	}
}

// events receives n events of a watch, and fails on any other response.
func (f *fixture) events(id int64, n int) string {
	f.Helper()
	var got []string
	for len(got) < n {
		reply := f.next()
		if reply.WatchId != id || reply.Created || reply.Canceled || len(reply.Events) == 0 {
			f.Fatalf("waiting for events of watch %d: %v", id, reply)
		}
		for _, e := range reply.Events {
			got = append(got, harness.FormatEvent(e))
		}
	}
	return strings.Join(got, "; ")
}

func (f *fixture) put(key, value string) int64 {
	f.Helper()
	resp, err := f.kv.Put(f.ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
	harness.Fatal(f, err)
	return resp.Header.Revision
}

func (f *fixture) delete(key, end string) {
	f.Helper()
	_, err := f.kv.DeleteRange(f.ctx, &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end)})
	harness.Fatal(f, err)
}

func (f *fixture) compact(rev int64) {
	f.Helper()
	_, err := f.kv.Compact(f.ctx, &pb.CompactionRequest{Revision: rev, Physical: true})
	harness.Fatal(f, err)
}

func keyRequest(k string) *pb.WatchCreateRequest { return &pb.WatchCreateRequest{Key: []byte(k)} }

func rangeRequest(k, end string) *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: []byte(k), RangeEnd: []byte(end)}
}

func opPut(key, value string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)}}}
}

func opDelete(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: []byte(key)}}}
}

func describe(r *pb.WatchResponse) string {
	return fmt.Sprintf("id=%d created=%v canceled=%v compact=%d reason=%q events=%d rev=%d",
		r.WatchId, r.Created, r.Canceled, r.CompactRevision, r.CancelReason, len(r.Events), r.Header.GetRevision())
}
