// Package connections tests listeners and HTTP/2 connections: addresses, compression, deadlines,
// resets and pings.
package connections

import (
	"bytes"
	"encoding/binary"
	"net"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const testTimeout = 60 * time.Second

var (
	key          = []byte("k")
	rangeRequest = &pb.RangeRequest{Key: key}
	watchRequest = &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: key}}}
)

func TestMain(m *testing.M) { harness.Main(m) }

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func start(t *testing.T, flags ...string) *harness.Server {
	return harness.StartAlone(t, append(flags, harness.FastFlags...)...)
}

// onMemberAndProxy runs a test on a member with these flags, and on a gRPC proxy with these flags.
func onMemberAndProxy(t *testing.T, test func(t *testing.T, s *harness.Server), flags ...string) {
	t.Run("member", func(t *testing.T) { test(t, start(t, flags...)) })
	t.Run("proxy", func(t *testing.T) {
		test(t, harness.StartServerProxy(t, "grpc-proxy", append(flags, "--endpoints="+start(t).Addr)...))
	})
}

// client sends single frames. Unlike a gRPC client, it never cancels a call or reconnects by itself.
// Frames are written to a buffer, which cannot fail, until flush.
type client struct {
	*http2.Framer
	t             *testing.T
	conn          net.Conn
	unsent, block bytes.Buffer
	encoder       *hpack.Encoder
	streams       uint32
	contentType   string
}

func connect(t *testing.T, s *harness.Server) *client {
	return newClient(t, must(net.Dial("tcp", s.Addr)))
}

func newClient(t *testing.T, conn net.Conn) *client {
	t.Cleanup(func() { conn.Close() })
	harness.Fatal(t, conn.SetDeadline(time.Now().Add(testTimeout)))
	c := &client{t: t, conn: conn, contentType: "application/grpc"}
	c.Framer, c.encoder = http2.NewFramer(&c.unsent, conn), hpack.NewEncoder(&c.block)
	c.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	c.unsent.WriteString(http2.ClientPreface)
	c.WriteSettings()
	c.WriteWindowUpdate(0, 1<<30)
	c.flush()
	c.next(0)
	c.WriteSettingsAck()
	return c
}

func (c *client) flush() {
	_, err := c.unsent.WriteTo(c.conn)
	harness.Fatal(c.t, err)
}

// open starts a call, with pairs of names and values as metadata, and returns its stream.
func (c *client) open(method string, metadata ...string) uint32 {
	fields := append([]string{":method", "POST", ":scheme", "http", ":path", method, ":authority", "x",
		"content-type", c.contentType}, metadata...)
	c.block.Reset()
	for i := 0; i < len(fields); i += 2 {
		c.encoder.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]})
	}
	stream := 2*c.streams + 1
	c.streams++
	c.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, EndHeaders: true, BlockFragment: c.block.Bytes()})
	return stream
}

func withPrefix(flag byte, message []byte) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{flag}, uint32(len(message))), message...)
}

// call opens a stream and writes a request.
func (c *client) call(method string, request proto.Message, metadata ...string) uint32 {
	stream := c.open(method, metadata...)
	isLast := method != pb.Watch_Watch_FullMethodName && method != pb.Lease_LeaseKeepAlive_FullMethodName
	c.WriteData(stream, isLast, withPrefix(0, must(proto.Marshal(request))))
	return stream
}

// next returns the next frame of a stream, and drops the frames of other streams.
func (c *client) next(stream uint32) http2.Frame {
	for {
		frame, err := c.ReadFrame()
		harness.Fatal(c.t, err)
		if frame.Header().StreamID == stream {
			return frame
		}
		if end, ok := frame.(*http2.GoAwayFrame); ok {
			c.t.Fatalf("the connection was closed: %s", end.DebugData())
		}
	}
}

// end waits until a call has ended. It returns the gRPC status and message, or the code of the reset.
func (c *client) end(stream uint32) (status, message string) {
	c.flush()
	for status == "" {
		switch frame := c.next(stream).(type) {
		case *http2.RSTStreamFrame:
			status = frame.ErrCode.String()
		case *http2.MetaHeadersFrame:
			for _, field := range frame.Fields {
				switch field.Name {
				case "grpc-status":
					status = field.Value
				case "grpc-message":
					message = field.Value
				}
			}
		}
	}
	return status, message
}

func (c *client) waitForResponse(stream uint32) {
	c.flush()
	for c.next(stream).Header().Type != http2.FrameData {
	}
}

// watch returns the stream of a watch that the server has created.
func (c *client) watch() uint32 {
	stream := c.call(pb.Watch_Watch_FullMethodName, watchRequest)
	c.waitForResponse(stream)
	return stream
}

// ping returns the reason if the server closes the connection before it answers.
func (c *client) ping() string {
	c.WritePing(false, [8]byte{})
	// If the connection is closed, the reason can still be read.
	_, _ = c.unsent.WriteTo(c.conn)
	for {
		switch frame := c.next(0).(type) {
		case *http2.GoAwayFrame:
			return frame.ErrCode.String() + " " + string(frame.DebugData())
		case *http2.PingFrame:
			if frame.IsAck() {
				return ""
			}
		}
	}
}

func put(t *testing.T, s *harness.Server) {
	_, err := pb.NewKVClient(s.Conn(t)).Put(harness.Context(t, testTimeout), &pb.PutRequest{Key: key})
	harness.Fatal(t, err)
}
