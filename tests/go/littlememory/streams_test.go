package littlememory

import (
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

func TestManyLaggingWatchStreamsFitASmallMember(t *testing.T) {
	const streams, puts = 900, 1200
	s, ctx := harness.StartAlone(t), harness.Context(t, 5*time.Minute)
	s.Stop(t)
	s.LimitMemory(t, 128<<20)
	s.Restart(t)
	link := harness.StartProxy(t, s)
	// With these windows, only the stalled link holds the events back.
	conn := (&harness.Server{Addr: link.Addr}).Conn(t, grpc.WithInitialWindowSize(1<<20), grpc.WithInitialConnWindowSize(1<<30))
	var watch pb.Watch_WatchClient
	for range streams {
		var err error
		watch, err = pb.NewWatchClient(conn).Watch(ctx)
		harness.Fatal(t, err)
		harness.Fatal(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}))
		_, err = watch.Recv()
		harness.Fatal(t, err)
	}
	link.Stall()
	client := s.Client(t)
	for range puts {
		_, err := client.Put(harness.Context(t, 30*time.Second), "k", strings.Repeat("v", 256))
		harness.Fatal(t, err)
	}
	link.Resume()
	for events := 0; events < puts; {
		response, err := watch.Recv()
		harness.Fatal(t, err)
		events += len(response.Events)
	}
}
