package proxy

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"net"
	"os"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// backUp copies the data of a member. The function that it returns takes the member back to this state.
func backUp(t *testing.T, member *harness.Server) (restore func()) {
	backup := t.TempDir()
	member.Kill(t)
	harness.Fatal(t, os.CopyFS(backup, os.DirFS(member.DataDir())))
	member.Restart(t)
	return func() {
		member.Kill(t)
		harness.Fatal(t, os.RemoveAll(member.DataDir()))
		harness.Fatal(t, os.CopyFS(member.DataDir(), os.DirFS(backup)))
		member.Restart(t)
	}
}

// logIn returns a client with a user, which is ignored while auth is disabled.
func logIn(t *testing.T, s *harness.Server, user string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{s.Addr}, Username: user, Password: "x", DialTimeout: timeout, Logger: zap.NewNop()})
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// nextResponse returns the next events, or the end of the watch.
func nextResponse(t *testing.T, responses clientv3.WatchChan) clientv3.WatchResponse {
	t.Helper()
	limit := time.After(timeout)
	for {
		select {
		case response := <-responses:
			if !response.IsProgressNotify() {
				return response
			}
		case <-limit:
			t.Fatal("the watcher is silent: no event and no error")
		}
	}
}

// Each watcher gets each write once. Only a restore ends watches, with an error.
func TestWatchersGetEveryEventOrAnErrorAfterFaults(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(2, 5), func(t *testing.T, random *rand.Rand) {
		member := harness.StartAlone(t)
		link := harness.StartProxy(t, member)
		if !member.IsCastd() {
			t.Skip("etcd's proxy promises less")
		}
		proxy, restore := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+link.Addr), backUp(t, member)
		faults := []string{"kill", "stop", "disconnect", "progress", "restore", "restore"}
		if random.Intn(2) == 0 {
			member.EnableAuth(t)
			// A client that has logged in again after a restore waits for its revision, as without a proxy.
			faults = faults[:4]
		}
		clients := []*clientv3.Client{logIn(t, proxy, "root"), logIn(t, proxy, "root")}
		var watches []clientv3.WatchChan
		write := func() {
			value := fmt.Sprint(random.Int())
			put(t, logIn(t, member, "root"), "k", value)
			for _, responses := range watches {
				if got := nextResponse(t, responses); len(got.Events) != 1 || string(got.Events[0].Kv.Value) != value {
					t.Fatalf("got %v (%v), want k=%s", got.Events, got.Err(), value)
				}
			}
		}
		addWatch := func() {
			option := harness.Pick(random, clientv3.WithPrefix(), clientv3.WithPrefix(), clientv3.WithPrevKV())
			watches = append(watches, watch(t, t.Context(), harness.Pick(random, clients...), option))
		}
		// These keep the stream of each client open.
		for _, c := range clients {
			watches = append(watches, watch(t, t.Context(), c))
		}
		for range 6 {
			addWatch()
			write()
			fault := harness.Pick(random, faults...)
			t.Log(fault)
			switch fault {
			case "kill":
				member.Kill(t)
				member.Restart(t)
			case "stop":
				member.Stop(t)
				member.Restart(t)
			case "disconnect":
				link.CloseConnections()
			case "progress":
				harness.Fatal(t, harness.Pick(random, clients...).RequestProgress(t.Context()))
			case "restore":
				restore()
				old := watches
				watches = nil
				addWatch()
				for _, responses := range old {
					if got := nextResponse(t, responses); !errors.Is(got.Err(), rpctypes.ErrCompacted) {
						t.Fatalf("got %v (%v), want a compaction", got.Events, got.Err())
					}
				}
			}
			write()
		}
	})
}

func TestWatcherWithoutPermissionEndsWhenTheMemberRestarts(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	responses := watch(t, t.Context(), startProxy(t, member).Client(t))
	member.EnableAuth(t)
	member.Kill(t)
	member.Restart(t)
	got, want := nextResponse(t, responses), nextResponse(t, member.Client(t).Watch(t.Context(), "k"))
	harness.Equal(t, "error", fmt.Sprint(got.Err()), fmt.Sprint(want.Err()))
}

func TestProgressRequestAfterARestoreIsAnswered(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	restore := backUp(t, member)
	stream, err := pb.NewWatchClient(startProxy(t, member).Conn(t)).Watch(harness.Context(t, timeout))
	harness.Fatal(t, err)
	await := func(isWanted func(*pb.WatchResponse) bool) {
		t.Helper()
		for done := false; !done; {
			response, err := stream.Recv()
			harness.Fatal(t, err)
			done = isWanted(response)
		}
	}
	create := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}}
	harness.Fatal(t, stream.Send(create))
	await((*pb.WatchResponse).GetCreated)
	put(t, member.Client(t), "k", "v")
	await(func(response *pb.WatchResponse) bool { return len(response.Events) > 0 })
	restore()
	harness.Fatal(t, stream.Send(create))
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}))
	await(func(response *pb.WatchResponse) bool { return response.WatchId == -1 && response.Header.Revision == 1 })
}

// mutedMember creates watches and answers a progress request with an event, but never with its progress.
type mutedMember struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedWatchServer
}

func (mutedMember) Range(context.Context, *pb.RangeRequest) (*pb.RangeResponse, error) {
	return &pb.RangeResponse{}, nil
}

func (mutedMember) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{}, nil
}

func (mutedMember) Watch(stream pb.Watch_WatchServer) error {
	event := &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte("k"), Value: []byte("v"), ModRevision: 2}}
	for _, response := range []*pb.WatchResponse{
		{Header: &pb.ResponseHeader{Revision: 1}, Created: true},
		{Header: &pb.ResponseHeader{Revision: 2}, Events: []*mvccpb.Event{event}},
	} {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		if err := stream.Send(response); err != nil {
			return err
		}
	}
	<-stream.Context().Done()
	return nil
}

func TestUnansweredProgressRequestDoesNotStopEvents(t *testing.T) {
	t.Parallel()
	if !harness.Shared(t).IsCastd() {
		t.Skip("etcd's proxy promises less")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	member := grpc.NewServer()
	pb.RegisterKVServer(member, mutedMember{})
	pb.RegisterMaintenanceServer(member, mutedMember{})
	pb.RegisterWatchServer(member, mutedMember{})
	go func() { _ = member.Serve(listener) }()
	t.Cleanup(member.Stop)
	c := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+listener.Addr().String()).Client(t)
	ctx := harness.Context(t, timeout)
	responses := watch(t, ctx, c)
	harness.Fatal(t, c.RequestProgress(ctx))
	wantEvent(t, responses, "v")
}
