package badnetworks

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The history takes 16 s on this link, and the lease has 10 s. Lost packets alone can delay a renewal by 4 s.
func TestWatchersThatCatchUpAtAProxyEndNoLeaseOnANarrowLink(t *testing.T) {
	t.Parallel()
	const watchers, eventsEach, valueBytes = 250, 2, 16_000
	n := harness.StartNetwork(t, harness.Binary(), 1, 1)
	proxy := n.StartGRPCProxy(t, 0, harness.Path{Delay: time.Millisecond, BitsPerSecond: 4_000_000})
	writer, holder, ctx := n.Members[0].SingleClient(t), proxy.SingleClient(t), harness.Context(t, 3*time.Minute)
	for i := range watchers * eventsEach {
		_, err := writer.Put(ctx, fmt.Sprint(i%watchers), strings.Repeat("v", valueBytes))
		harness.Fatal(t, err)
	}
	lease, err := holder.Grant(ctx, 10)
	harness.Fatal(t, err)
	_, err = holder.KeepAlive(ctx, lease.ID)
	harness.Fatal(t, err)

	conn := proxy.Conn(t)
	var streams []pb.Watch_WatchClient
	for i := range watchers {
		stream, err := pb.NewWatchClient(conn).Watch(ctx)
		harness.Fatal(t, err)
		create := &pb.WatchCreateRequest{Key: fmt.Append(nil, i), StartRevision: 1}
		harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		streams = append(streams, stream)
	}
	for _, stream := range streams {
		for received := 0; received < eventsEach; {
			response, err := stream.Recv()
			harness.Fatal(t, err)
			received += len(response.Events)
		}
	}
	_, err = writer.Put(ctx, "leased", "", clientv3.WithLease(lease.ID))
	harness.Fatal(t, err)
}
