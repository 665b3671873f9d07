package proxy

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// laggingMember answers serializable reads at its own revision, and other reads at the cluster's.
type laggingMember struct {
	mutedMember
	own, cluster atomic.Int64
}

func (m *laggingMember) Range(_ context.Context, request *pb.RangeRequest) (*pb.RangeResponse, error) {
	revision := m.cluster.Load()
	if request.Serializable {
		revision = m.own.Load()
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: revision}}, nil
}

func (m *laggingMember) Txn(ctx context.Context, request *pb.TxnRequest) (*pb.TxnResponse, error) {
	response, err := m.Range(ctx, request.Success[0].GetRequestRange())
	return &pb.TxnResponse{Header: response.Header}, err
}

func TestOrderedSerializableReadsNeverGoBack(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	server, member := grpc.NewServer(), &laggingMember{}
	member.cluster.Store(5)
	pb.RegisterKVServer(server, member)
	pb.RegisterMaintenanceServer(server, member)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	proxy := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+listener.Addr().String(), "--experimental-serializable-ordering")
	client, ctx := proxy.Client(t), harness.Context(t, time.Minute)
	for _, c := range []struct {
		key                string
		own, cluster, want int64
	}{{"a", 4, 6, 6}, {"b", 7, 9, 7}, {"c", 6, 9, 9}, {"b", 7, 9, 9}} {
		member.own.Store(c.own)
		member.cluster.Store(c.cluster)
		read, err := client.Get(ctx, c.key, clientv3.WithSerializable())
		harness.Fatal(t, err)
		harness.Equal(t, "revision of "+c.key, read.Header.Revision, c.want)
	}
	txn, err := client.Txn(ctx).Then(clientv3.OpGet("a", clientv3.WithSerializable())).Commit()
	harness.Fatal(t, err)
	harness.Equal(t, "revision of the transaction", txn.Header.Revision, 9)
}
