package proxy

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// watchPlainly watches the key k on its own connection, which buffers little.
func watchPlainly(t *testing.T, ctx context.Context, s *harness.Server) pb.Watch_WatchClient {
	t.Helper()
	conn := s.Conn(t, grpc.WithInitialWindowSize(1<<16), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1<<30)))
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	harness.Fatal(t, err)
	create := &pb.WatchCreateRequest{Key: []byte("k")}
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	_, err = stream.Recv()
	harness.Fatal(t, err)
	return stream
}

// receiveVersions receives the first versions of the key in order, and calls handle after each event.
func receiveVersions(stream pb.Watch_WatchClient, count int64, handle func()) error {
	for next := int64(1); next <= count; {
		response, err := stream.Recv()
		if err != nil || response.Canceled {
			return fmt.Errorf("after %d of %d events: %v %v", next-1, count, response, err)
		}
		for _, event := range response.Events {
			if event.Kv.Version != next {
				return fmt.Errorf("version %d, want %d", event.Kv.Version, next)
			}
			next++
			handle()
		}
	}
	return nil
}

// The slow reader never stalls, but would need over seven minutes for all events. The fast reader's timeout is three minutes.
// The events exceed all buffers.
func TestSlowReaderDelaysNoOtherWatcherOfItsRange(t *testing.T) {
	t.Parallel()
	const events, valueBytes, pause, outstandingMax = 2500, 10_000, 180 * time.Millisecond, 20
	member := harness.StartAlone(t, "--unsafe-no-fsync")
	proxy := startProxy(t, member)
	slow := watchPlainly(t, harness.Context(t, 12*timeout), proxy)
	ctx, hurry := context.WithCancel(harness.Context(t, 6*timeout))
	defer hurry()
	fast := watchPlainly(t, ctx, proxy)
	slowResult := make(chan error, 1)
	go func() {
		slowResult <- receiveVersions(slow, events, func() {
			select {
			case <-time.After(pause):
			case <-ctx.Done():
			}
		})
	}()

	// The writes follow the fast reader, which therefore never falls behind by itself.
	writer, value, written := member.Client(t), strings.Repeat("v", valueBytes), 0
	write := func() {
		if written++; written <= events {
			put(t, writer, "k", value)
		}
	}
	for range outstandingMax {
		write()
	}
	if err := receiveVersions(fast, events, write); err != nil {
		t.Fatalf("the fast reader: %v", err)
	}
	hurry()
	if err := <-slowResult; err != nil {
		t.Fatalf("the slow reader: %v", err)
	}
}
