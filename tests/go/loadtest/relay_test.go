package loadtest

import (
	"errors"
	"io"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"castd.test/conformance/harness"
)

// startRelay stands for a faulty server: it passes each response of s through change, which drops
// the response by returning nil. It returns the relay's address, at which there are no metrics.
func startRelay(t *testing.T, s *harness.Server, change func(method string, response proto.Message) proto.Message) string {
	return startStreamRelay(t, s, func(method string) filter {
		return func(response proto.Message) []proto.Message {
			if changed := change(method, response); changed != nil {
				return []proto.Message{changed}
			}
			return nil
		}
	})
}

// A filter returns the messages that replace a response of its stream.
type filter func(response proto.Message) []proto.Message

func startStreamRelay(t *testing.T, s *harness.Server, newFilter func(method string) filter) string {
	conn := s.Conn(t)
	// An empty message keeps all fields as unknown ones.
	relay := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, client grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(client)
		headers, _ := metadata.FromIncomingContext(client.Context())
		ctx := metadata.NewOutgoingContext(client.Context(), metadata.MD{"token": headers["token"]})
		server, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
		if err != nil {
			return err
		}
		go func() {
			for request := new(emptypb.Empty); client.RecvMsg(request) == nil && server.SendMsg(request) == nil; {
			}
			_ = server.CloseSend()
		}()
		change := newFilter(method)
		for err == nil {
			response := new(emptypb.Empty)
			if err = server.RecvMsg(response); err == nil {
				for _, changed := range change(response) {
					err = client.SendMsg(changed)
				}
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	go func() { _ = relay.Serve(listener) }()
	t.Cleanup(relay.Stop)
	return listener.Addr().String()
}

func convert(from, to proto.Message) bool {
	encoded, err := proto.Marshal(from)
	return err == nil && proto.Unmarshal(encoded, to) == nil
}
