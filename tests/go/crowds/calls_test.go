package crowds

import (
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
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
func TestLargestListsFitIntoLittleMemory(t *testing.T) {
	const memoryBytes, valueBytes, clients = 128 << 20, 300_000, 3
	const keys = memoryBytes / 3 * 99 / 100 / valueBytes
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s, ctx := start(t, memoryBytes), harness.Context(t, limit)
		writer := s.voter.SingleClient(t)
		for n := range keys {
			put(t, writer, fmt.Sprintf("k/%03d", n), strings.Repeat("v", valueBytes))
		}
		var lists []grpc.ClientStream
		for n := range clients {
			list, err := unreadConn(t, s.Server).NewStream(ctx, &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
			harness.Fatal(t, err)
			harness.Fatal(t, list.SendMsg(&pb.RangeRequest{Key: fmt.Appendf(nil, "k/%03d", n), RangeEnd: []byte("k0")}))
			// The next list is fetched while this response is unread.
			_, err = list.Header()
			harness.Fatal(t, err)
			lists = append(lists, list)
		}
		for n, list := range lists {
			var response pb.RangeResponse
			harness.Fatal(t, list.RecvMsg(&response))
			harness.Equal(t, "keys", len(response.Kvs), keys-n)
		}
		t.Logf("peak: %d MiB", s.PeakMemory(t)>>20)
	})
}
