package proxy

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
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

// These clients do not log in again, as Go's client would.
func TestAllCallsBehindABalancerReachTheMemberThatKeepsTheirToken(t *testing.T) {
	t.Parallel()
	cluster := harness.StartCluster(t, 3, "--auth-token-ttl=3", "--bcrypt-cost=4")
	cluster.Members[0].EnableAuth(t)
	balancer := harness.StartBalancer(t, cluster)
	proxy := harness.StartProxyOf(t, harness.ToolPath("castd"), &harness.Server{Addr: balancer.Addr})
	conn, ctx := proxy.Conn(t), harness.Context(t, timeout)
	login, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "x"})
	harness.Fatal(t, err)
	ctx = metadata.AppendToOutgoingContext(ctx, "token", login.Token)
	kv := pb.NewKVClient(conn)
	for began := time.Now(); time.Since(began) < 6*time.Second; {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("other")})
		harness.Fatal(t, err)
	}
	_, err = kv.Range(ctx, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
	harness.Fatal(t, err)

	// More watches catch up than fit beside the calls.
	var streams []pb.Watch_WatchClient
	for n := range 30 {
		streams = append(streams, openWatch(t, ctx, conn, &pb.WatchCreateRequest{Key: []byte("other"), RangeEnd: fmt.Append(nil, "other", n), StartRevision: 1}))
	}
	for _, stream := range streams {
		harness.Equal(t, "first version", firstEvent(t, stream).Kv.Version, 1)
	}
}

func openWatch(t *testing.T, ctx context.Context, conn *grpc.ClientConn, create *pb.WatchCreateRequest) pb.Watch_WatchClient {
	t.Helper()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	harness.Fatal(t, err)
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	return stream
}

func firstEvent(t *testing.T, stream pb.Watch_WatchClient) *mvccpb.Event {
	t.Helper()
	for {
		response, err := stream.Recv()
		harness.Fatal(t, err)
		harness.Equal(t, "canceled: "+response.CancelReason, response.Canceled, false)
		if len(response.Events) > 0 {
			return response.Events[0]
		}
	}
}

func TestListsAreServedWhileTheMemberAcceptsNoConnection(t *testing.T) {
	t.Parallel()
	relay := harness.StartProxy(t, harness.StartAlone(t))
	c := harness.StartProxyOf(t, harness.ToolPath("castd"), &harness.Server{Addr: relay.Addr}).Client(t)
	put(t, c, "k", "v")
	relay.SetSetupTime(time.Hour)
	list, err := c.Get(harness.Context(t, timeout), "k", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "keys", len(list.Kvs), 1)
}

// etcd's proxy answers create requests in any order.
func TestWatchersBehindEtcdsProxyGetTheEventsOfTheirOwnKeys(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	proxy := harness.StartProxyOf(t, harness.ToolPath("castd"), harness.StartProxyOf(t, harness.Etcd(t, "3.7"), member))
	conn, writer, ctx := proxy.Conn(t), member.Client(t), harness.Context(t, timeout)
	for round := range 5 {
		key := func(n int) string { return fmt.Sprint(round, "/", n) }
		var streams []pb.Watch_WatchClient
		for n := range 100 {
			streams = append(streams, openWatch(t, ctx, conn, &pb.WatchCreateRequest{Key: []byte(key(n))}))
		}
		for n, stream := range streams {
			_, err := stream.Recv()
			harness.Fatal(t, err)
			put(t, writer, key(n), "v")
		}
		for n, stream := range streams {
			harness.Equal(t, "key", string(firstEvent(t, stream).Kv.Key), key(n))
		}
	}
}

func TestProgressRequestIsAnsweredAfterAReconnectionToAQuietEtcd(t *testing.T) {
	t.Parallel()
	member := harness.StartReference(t)
	relay := harness.StartProxy(t, member)
	c, ctx := harness.StartProxyOf(t, harness.ToolPath("castd"), &harness.Server{Addr: relay.Addr}).Client(t), harness.Context(t, timeout)
	responses := watch(t, ctx, c)
	put(t, c, "k", "first")
	wantEvent(t, responses, "first")
	relay.CloseConnections()
	harness.Fatal(t, c.RequestProgress(ctx))
	answer := <-responses
	harness.Equal(t, "is a progress notification", answer.IsProgressNotify(), true)
	put(t, member.Client(t), "k", "second")
	wantEvent(t, responses, "second")
}

func TestQuietWatchesThatResumeAtAnOldEtcdShareAStream(t *testing.T) {
	t.Parallel()
	member := harness.StartBinary(t, harness.Etcd(t, "3.4"))
	c, ctx := harness.StartProxyOf(t, harness.ToolPath("castd"), member).Client(t), harness.Context(t, timeout)
	put(t, c, "k", "missed")
	put(t, c, "other", "")
	for n := range 50 {
		<-c.Watch(ctx, fmt.Sprint("quiet/", n), clientv3.WithRev(2), clientv3.WithCreatedNotify())
	}
	harness.Equal(t, "streams", member.Metric(t, watchStreams), 1)
	// This watch needs a second stream if its event reaches the proxy before the watcher is ready.
	resumed := watch(t, ctx, c, clientv3.WithRev(2))
	wantEvent(t, resumed, "missed")
	put(t, c, "k", "new")
	wantEvent(t, resumed, "new")
}

func TestHealthCheckDoesNotWaitForAQuorum(t *testing.T) {
	t.Parallel()
	cluster := harness.StartCluster(t, 2)
	proxy := harness.StartProxyOf(t, harness.ToolPath("castd"), cluster.Members[0])
	cluster.Members[1].Kill(t)
	proxy.WaitForPage(t, "/health", 503, "context deadline exceeded")
	cluster.Members[0].Kill(t)
	proxy.WaitForPage(t, "/health", 503, "onnection refused")
	proxy.WaitForLog(t, "cannot connect")
}

// A catch-up at etcd takes up to 100 ms, and so learns of revisions that the live watch has not reported.
func TestQuietWatcherMissesNoEventWhenTheClusterGoesBackBehindACatchUp(t *testing.T) {
	t.Parallel()
	member := harness.StartReference(t, harness.FastFlags...)
	c, ctx := harness.StartProxyOf(t, harness.ToolPath("castd"), member).Client(t), harness.Context(t, timeout)
	responses := watch(t, ctx, c, clientv3.WithRev(1))
	put(t, c, "other", "")
	harness.Eventually(t, timeout, "the catch-up has ended", func() error {
		if member.Metric(t, "etcd_debugging_mvcc_watch_stream_total") > 1 {
			return harness.ErrNotYet
		}
		return nil
	})
	member.Kill(t)
	emptied := harness.StartReferenceAt(t, member)
	// Write only after the proxy has reconnected. Once the new cluster has reached the old revision,
	// no client can tell that the revision went back.
	hasNoticed := false
	harness.Eventually(t, timeout, "the proxy notices that the cluster went back, or watches again", func() error {
		select {
		case got := <-responses:
			harness.Equal(t, "is compacted", got.CompactRevision > 0, true)
			hasNoticed = true
		default:
			if emptied.Metric(t, watchStreams) == 0 {
				return harness.ErrNotYet
			}
		}
		return nil
	})
	if !hasNoticed {
		put(t, emptied.Client(t), "k", "first")
		wantEvent(t, responses, "first")
	}
}
