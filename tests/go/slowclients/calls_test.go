package slowclients

import (
	"fmt"
	"strings"
	"testing"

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

func TestResponseLargerThanTheMemoryWaitsForItsClient(t *testing.T) {
	const memoryBytes, valueBytes = 128 << 20, 300_000
	const keys = memoryBytes * 3 / 2 / valueBytes
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s, ctx := start(t, memoryBytes), harness.Context(t, limit)
		writer := s.voter.SingleClient(t)
		for n := range keys {
			put(t, writer, fmt.Sprintf("k/%04d", n), strings.Repeat("v", valueBytes))
		}
		last := func(count int) *pb.RangeRequest {
			return &pb.RangeRequest{Key: fmt.Appendf(nil, "k/%04d", keys-count), RangeEnd: []byte("k0")}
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
		list(keys - 1)

		var response pb.TxnResponse
		harness.Fatal(t, unread.RecvMsg(&response))
		harness.Equal(t, "keys", len(response.Responses[1].GetResponseRange().Kvs), keys)
		list(keys)
		t.Logf("peak: %d MiB", s.PeakMemory(t)>>20)
	})
}

// A namespace needs the whole response in memory.
func TestProxyWithANamespaceListsUpToAThirdOfItsMemory(t *testing.T) {
	const memoryBytes, valueBytes = 64 << 20, 100_000
	const keys = memoryBytes / 3 * 99 / 100 / valueBytes
	s, ctx := startWithin(t, "proxy", memoryBytes, "--namespace=app/"), harness.Context(t, limit)
	c := s.SingleClient(t)
	for n := range keys {
		put(t, c, fmt.Sprint("k", n), strings.Repeat("v", valueBytes))
	}
	var listers group
	for range 5 {
		listers.run(func() error {
			list, err := c.Get(ctx, "k", clientv3.WithPrefix())
			if err == nil && (len(list.Kvs) != keys || string(list.Kvs[0].Key) != "k0") {
				return fmt.Errorf("%d keys, from %s on", len(list.Kvs), list.Kvs[0].Key)
			}
			return err
		})
	}
	listers.wait(t)
	put(t, c, "k-one-more", strings.Repeat("v", 1_000_000))
	_, err := c.Get(ctx, "k", clientv3.WithPrefix())
	harness.Equal(t, "code of a larger list", status.Code(err), codes.ResourceExhausted)
	_, err = c.Delete(ctx, "k", clientv3.WithPrefix(), clientv3.WithPrevKV())
	harness.Equal(t, "code of an applied write", status.Code(err), codes.DataLoss)
}
