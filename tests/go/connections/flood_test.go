package connections

import (
	"context"
	"net/http"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	health "google.golang.org/grpc/health/grpc_health_v1"
)

// flood keeps puts in flight until the test ends. It returns when each writer has had a response.
func flood(t *testing.T, conn *grpc.ClientConn, puts int) {
	ctx, cancel := context.WithCancel(context.Background())
	var answered, writers sync.WaitGroup
	t.Cleanup(func() { cancel(); writers.Wait() })
	request := &pb.PutRequest{Key: []byte("flood"), Value: make([]byte, 256)}
	answered.Add(puts)
	writers.Add(puts)
	for range puts {
		go func() {
			defer writers.Done()
			// The puts may be refused.
			_, _ = pb.NewKVClient(conn).Put(ctx, request)
			answered.Done()
			for ctx.Err() == nil {
				_, _ = pb.NewKVClient(conn).Put(ctx, request)
			}
		}()
	}
	answered.Wait()
}

func TestKeepAlivesAndHealthChecksPassAFloodOfPuts(t *testing.T) {
	// The checks share the CPU with the flood, so on a busy machine each can take seconds.
	s, ctx := harness.Start(t), harness.Context(t, 5*time.Minute)
	flooded := s.Conn(t)
	lease, err := pb.NewLeaseClient(flooded).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 300})
	harness.Fatal(t, err)
	// A connection replicates 256 puts at a time, so most of these wait.
	puts := 1000
	if harness.IsFull() {
		puts = 4000
	}
	flood(t, flooded, puts)
	for _, conn := range []*grpc.ClientConn{flooded, s.Conn(t)} {
		keepAlives, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
		harness.Fatal(t, err)
		for range 5 {
			harness.Fatal(t, keepAlives.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID}))
			renewed, err := keepAlives.Recv()
			harness.Fatal(t, err)
			harness.Equal(t, "TTL", renewed.TTL, 300)
			checked, err := health.NewHealthClient(conn).Check(ctx, &health.HealthCheckRequest{})
			harness.Fatal(t, err)
			harness.Equal(t, "health", checked.Status, health.HealthCheckResponse_SERVING)
			for _, path := range []string{"/health", "/livez", "/readyz"} {
				response, err := harness.CurrentSecurity().HTTPClient().Get(s.URL() + path)
				harness.Fatal(t, err)
				harness.Fatal(t, response.Body.Close())
				harness.Equal(t, path, response.StatusCode, http.StatusOK)
			}
		}
	}
}
