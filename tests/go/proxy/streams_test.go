package proxy

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const watchStreams = `grpc_server_started_total{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}`

func TestWatchesOfOneCallerShareAStreamOnTheConnectionOfCalls(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	relay := harness.StartProxy(t, member)
	proxy, ctx := harness.StartProxyOf(t, harness.ToolPath("castd"), &harness.Server{Addr: relay.Addr}), harness.Context(t, timeout)
	connections := relay.Accepted()
	for client := range 5 {
		c := proxy.Client(t)
		for n := range 40 {
			<-c.Watch(ctx, fmt.Sprint(client, "/", n), clientv3.WithCreatedNotify())
		}
		put(t, c, "k", "v")
	}
	harness.Equal(t, "streams", member.Metric(t, watchStreams), 1)
	harness.Equal(t, "further connections", relay.Accepted()-connections, 0)
}

func TestConnectionOfListsClosesWhenItIsIdle(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	c := startProxy(t, member).Client(t)
	put(t, c, "k", "v")
	before := member.Metric(t, "castd_client_connections")
	_, err := c.Get(harness.Context(t, timeout), "k", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "connections beside the list", member.Metric(t, "castd_client_connections"), before+1)
	harness.Eventually(t, timeout, "the connection has closed", func() error {
		if member.Metric(t, "castd_client_connections") > before {
			return harness.ErrNotYet
		}
		return nil
	})
}

func TestProgressRequestIsAnsweredOnlyToItsClient(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	proxy, ctx := startProxy(t, member), harness.Context(t, timeout)
	asker := proxy.Client(t)
	asking, other := watch(t, ctx, asker), watch(t, ctx, proxy.Client(t), clientv3.WithProgressNotify())
	put(t, asker, "other", "")
	harness.Fatal(t, asker.RequestProgress(ctx))
	harness.Equal(t, "revision of the answer", (<-asking).Header.Revision, 2)
	put(t, asker, "k", "v")
	wantEvent(t, other, "v")
}

// The member's limit is lower than the proxy's, and the member ends the stream that all clients share.
func TestOversizedWatchRequestEndsOnlyItsOwnStream(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t, "--max-request-bytes=10000")
	proxy, ctx := startProxy(t, member), harness.Context(t, timeout)
	running := watch(t, ctx, proxy.Client(t))
	stream, err := pb.NewWatchClient(proxy.Conn(t)).Watch(ctx)
	harness.Fatal(t, err)
	create := &pb.WatchCreateRequest{Key: []byte(strings.Repeat("k", 1_000_000))}
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	_, err = stream.Recv()
	harness.Matches(t, fmt.Sprint(err), "ResourceExhausted.*larger than max")
	put(t, member.Client(t), "k", "v")
	wantEvent(t, running, "v")
}

func TestNewWatchBehindABalancerUsesTheMemberThatKeepsItsToken(t *testing.T) {
	t.Parallel()
	cluster := harness.StartCluster(t, 3, "--auth-token-ttl=3", "--bcrypt-cost=4")
	cluster.Members[0].EnableAuth(t)
	balancer := harness.StartBalancer(t, cluster)
	c, ctx := logIn(t, harness.StartProxyOf(t, harness.ToolPath("castd"), &harness.Server{Addr: balancer.Addr}), "root"), harness.Context(t, timeout)
	watch(t, ctx, c)
	for began := time.Now(); time.Since(began) < 6*time.Second; {
		put(t, c, "other", "")
	}
	watch(t, ctx, c, clientv3.WithPrefix(), clientv3.WithRev(1))
}
