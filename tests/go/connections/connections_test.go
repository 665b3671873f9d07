package connections

import (
	"errors"
	"os"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

const tooManyPings = "ENHANCE_YOUR_CALM too_many_pings"

// checkWatchSurvives sends the frames of 5000 calls at once, as they arrive after a pause of the server.
func checkWatchSurvives(t *testing.T, s *harness.Server, call func(c *client)) {
	c := connect(t, s)
	watch := c.watch()
	for range 5000 {
		call(c)
	}
	harness.Equal(t, "reason to close", c.ping(), "")
	put(t, s)
	c.waitForResponse(watch)
}

func cancelCall(c *client) {
	c.WriteRSTStream(c.call(pb.KV_Range_FullMethodName, rangeRequest), http2.ErrCodeCancel)
}

func TestWatchSurvivesCanceledCalls(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) { checkWatchSurvives(t, s, cancelCall) })
}

func TestWatchSurvivesCallsAboveTheStreamLimit(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		checkWatchSurvives(t, s, func(c *client) { c.call(pb.KV_Range_FullMethodName, rangeRequest) })
	}, "--max-concurrent-streams=1")
}

func TestWatchSurvivesCallsThatAreRefusedBeforeTheirRequest(t *testing.T) {
	t.Parallel()
	checkWatchSurvives(t, start(t), func(c *client) {
		// Each call waits for its response, which adds up on a busy machine.
		harness.Fatal(t, c.conn.SetDeadline(time.Now().Add(testTimeout)))
		stream := c.open("/etcdserverpb.KV/Unknown")
		c.end(stream)
		c.WriteData(stream, true, withPrefix(0, nil))
	})
}

func TestForwardedStreamSurvivesTimeoutsDuringPauseOfMember(t *testing.T) {
	t.Parallel()
	member, name := start(t), wrapperspb.String("e")
	c := connect(t, harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+member.Addr))
	// This user agent gets the headers before the first response.
	observer := c.call("/v3electionpb.Election/Observe", name, "user-agent", "grpc-go/1.70.0")
	c.flush()
	c.next(observer)
	member.Pause(t)
	var last uint32
	for range 4000 {
		last = c.call(pb.KV_Range_FullMethodName, &pb.RangeRequest{}, "grpc-timeout", "1S")
	}
	c.end(last)
	member.Resume(t)
	c.call("/v3electionpb.Election/Campaign", name)
	c.flush()
	harness.Equal(t, "next frame of the observer", c.next(observer).Header().Type, http2.FrameData)
}

func TestFloodOfResetsPausesUntilTheClientReads(t *testing.T) {
	s := start(t)
	c := connect(t, s)
	watch := c.watch()
	// Small buffers, so that few frames are on their way.
	harness.Fatal(t, c.conn.(interface{ SetWriteBuffer(int) error }).SetWriteBuffer(64<<10))
	var err error
	for err == nil {
		if c.streams > 2_000_000 {
			t.Fatal("the server keeps reading, although nothing reads its resets")
		}
		for range 1000 {
			// HTTP/2 forbids this header, so the server resets the stream.
			c.open(pb.KV_Range_FullMethodName, "connection", "close")
		}
		harness.Fatal(t, c.conn.SetWriteDeadline(time.Now().Add(time.Second)))
		_, err = c.unsent.WriteTo(c.conn)
	}
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Fatal(err)
	}
	t.Logf("paused after %d streams", c.streams)
	put(t, s)
	c.next(watch)
	// The last stream of the last complete write.
	c.next(2*(c.streams-1000) - 1)
}

func TestFloodOfResetsNeedsLittleMemoryInProxyWithOneThread(t *testing.T) {
	t.Setenv("TOKIO_WORKER_THREADS", "1")
	proxy := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+start(t).Addr)
	c, before := connect(t, proxy), proxy.PeakMemory(t)
	// A debug build needs more than a minute for these calls on a slow and busy machine.
	harness.Fatal(t, c.conn.SetDeadline(time.Now().Add(5*testTimeout)))
	for range 120_000 {
		cancelCall(c)
	}
	harness.Equal(t, "reason to close", c.ping(), "")
	if more := proxy.PeakMemory(t) - before; more > 100<<20 {
		t.Errorf("%d bytes more memory", more)
	}
}

// pingOften returns the reason for which the server closes the connection, if it does.
func pingOften(c *client) (reason string) {
	for i := 0; i < 5 && reason == ""; i++ {
		reason = c.ping()
	}
	return reason
}

func TestEarlyPingsCloseTheConnection(t *testing.T) {
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		c := connect(t, s)
		for range 3 {
			c.watch()
			for range 3 {
				harness.Equal(t, "three pings after a response", c.ping(), "")
			}
		}
		harness.Equal(t, "more pings", pingOften(c), tooManyPings)
	}, "--grpc-keepalive-min-time=1h")
}

func TestPermittedPingsKeepTheConnection(t *testing.T) {
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		c := connect(t, s)
		c.watch()
		harness.Equal(t, "reason to close", pingOften(c), "")
	}, "--grpc-keepalive-min-time=1ns")
}

func TestKeepaliveTimeoutOfZeroTurnsPingsOff(t *testing.T) {
	c := connect(t, start(t, "--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=0"))
	// The client answers no ping while the call lasts.
	c.end(c.call(pb.Watch_Watch_FullMethodName, watchRequest, "grpc-timeout", "1300m"))
	harness.Equal(t, "reason to close", c.ping(), "")
}

func TestShortKeepaliveIntervalIsRaisedToASecond(t *testing.T) {
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		began := time.Now()
		c := connect(t, s)
		c.flush()
		for c.next(0).Header().Type != http2.FramePing {
		}
		if waited := time.Since(began); waited < time.Second {
			t.Errorf("the first ping came after %v", waited)
		}
	}, "--grpc-keepalive-interval=7200ns")
}

// curl reports an error instead of the response if the stream is reset while it sends the body.
func TestHTTP2ResponseBeforeTheRequestBodyResetsNoStream(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	if !s.IsCastd() {
		t.Skip("castd only: etcd takes all HTTP/2 without TLS for gRPC")
	}
	c := connect(t, s)
	for _, field := range [][2]string{{":method", "GET"}, {":scheme", "http"}, {":path", "/version"}, {":authority", "x"}} {
		harness.Fatal(t, c.encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]}))
	}
	harness.Fatal(t, c.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndHeaders: true, BlockFragment: c.block.Bytes()}))
	for {
		c.flush()
		frame, err := c.ReadFrame()
		harness.Fatal(t, err)
		switch frame := frame.(type) {
		case *http2.DataFrame:
			if frame.StreamEnded() {
				harness.Fatal(t, c.WriteData(1, true, []byte("body")))
				harness.Fatal(t, c.WritePing(false, [8]byte{}))
			}
		case *http2.RSTStreamFrame:
			t.Fatalf("the stream was reset: %v", frame.ErrCode)
		case *http2.PingFrame:
			if frame.IsAck() {
				return
			}
		}
	}
}

// Some versions of the Go client send their endpoints as :authority.
func TestAuthorityThatIsNoHostNameIsServed(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		for _, authority := range []string{
			"http://" + s.Addr, "https://" + s.Addr, "#initially=[" + s.Addr + "]",
			"#initially=[" + s.Addr + ";" + s.Addr + "]", "unix:/some/socket", "",
		} {
			kv := pb.NewKVClient(s.Conn(t, grpc.WithAuthority(authority)))
			// The second call refers to the value in HPACK's dynamic table.
			for range 2 {
				if _, err := kv.Range(harness.Context(t, testTimeout), rangeRequest); err != nil {
					t.Errorf("%s: %v", authority, err)
				}
			}
		}
	})
}
