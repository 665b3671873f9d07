package slowclients

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestWritesThatReturnALargeValueFitIntoLittleMemory(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s, ctx, value := start(t, 128<<20), harness.Context(t, limit), strings.Repeat("v", 1_000_000)
		put(t, s.voter.SingleClient(t), "k", value)
		var clients []*clientv3.Client
		for range 250 {
			clients = append(clients, s.SingleClient(t))
			put(t, clients[len(clients)-1], "connected", "")
		}
		var writers group
		for _, c := range clients {
			writers.run(func() error {
				response, err := c.Txn(ctx).Then(clientv3.OpGet("k"), clientv3.OpPut("other", "")).Commit()
				if err == nil && string(response.Responses[0].GetResponseRange().Kvs[0].Value) != value {
					return fmt.Errorf("the value differs at revision %d", response.Header.Revision)
				}
				return err
			})
		}
		writers.wait(t)
	})
}

// A proxy accepts a response of up to a third of its memory.
func TestLargestResponseWaitsForItsClientInLittleMemory(t *testing.T) {
	const memoryBytes, valueBytes = 128 << 20, 300_000
	const keys = memoryBytes / 3 * 99 / 100 / valueBytes
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s, ctx := start(t, memoryBytes), harness.Context(t, limit)
		writer := s.voter.SingleClient(t)
		for n := range keys {
			put(t, writer, fmt.Sprintf("k/%03d", n), strings.Repeat("v", valueBytes))
		}
		last := func(count int) *pb.RangeRequest {
			return &pb.RangeRequest{Key: fmt.Appendf(nil, "k/%03d", keys-count), RangeEnd: []byte("k0")}
		}
		other := pb.NewKVClient(unreadConn(t, s.Server))
		list := func(count int) {
			response, err := other.Range(ctx, last(count))
			harness.Fatal(t, err)
			harness.Equal(t, "keys", len(response.Kvs), count)
		}

		unread, err := unreadConn(t, s.Server).NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Txn_FullMethodName)
		harness.Fatal(t, err)
		harness.Fatal(t, unread.SendMsg(&pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("written")}}},
			{Request: &pb.RequestOp_RequestRange{RequestRange: last(keys)}},
		}}))
		_, err = unread.Header()
		harness.Fatal(t, err)
		// A proxy has no room for a second response of this size.
		if _, err := other.Range(harness.Context(t, 2*time.Second), last(keys-1)); status.Code(err) != codes.DeadlineExceeded {
			harness.Fatal(t, err)
		}
		list(keys / 2)

		var response pb.TxnResponse
		harness.Fatal(t, unread.RecvMsg(&response))
		harness.Equal(t, "keys", len(response.Responses[1].GetResponseRange().Kvs), keys)
		list(keys)
		t.Logf("peak: %d MiB", s.PeakMemory(t)>>20)
	})
}
