package auth

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/protobuf/proto"
)

const (
	// attackMemoryMax is how much more memory an attack may cost the server.
	attackMemoryMax = 100 << 20
	// responseBudget is the memory that a large machine sets aside for responses: see docs/internals/CONCURRENCY.md.
	responseBudget = 256 << 20
	// attackBytes is how much each attack tries to send.
	attackBytes = 256 << 20
)

func TestAttackedServerServesOthersWithBoundedMemory(t *testing.T) {
	c := newCertificates(t)
	attacks := []struct {
		name string
		// run attacks one of the two addresses until it is done or rejected. Connections
		// that it leaves open are closed when the test ends.
		run       func(t *testing.T, plain, tls string)
		memoryMax float64
	}{
		{"half handshakes", halfHandshakes, attackMemoryMax},
		{"endless header of HTTP/1", endlessHeader, attackMemoryMax},
		{"endless headers of HTTP/2", endlessContinuation, attackMemoryMax},
		{"token of a megabyte", largeToken, attackMemoryMax},
		{"requests that are reset at once", rapidReset, attackMemoryMax},
		{"responses that are not read", tinyWindows, attackMemoryMax + responseBudget},
	}
	for _, attack := range attacks {
		t.Run(attack.name, func(t *testing.T) {
			addr, flags := c.listener()
			s := harness.StartAlone(t, flags...)
			_, err := pb.NewKVClient(s.Conn(t)).Put(harness.Context(t, testTimeout),
				&pb.PutRequest{Key: []byte("large"), Value: make([]byte, 1<<20)})
			harness.Fatal(t, err)
			before := s.Metric(t, "process_resident_memory_bytes")
			attack.run(t, s.Addr, addr)
			harness.Fatal(t, c.read(t, addr, c.alice))
			_, err = pb.NewKVClient(s.Conn(t)).Put(harness.Context(t, testTimeout), put("b"))
			harness.Fatal(t, err)
			more := s.Metric(t, "process_resident_memory_bytes") - before
			t.Logf("%.0f MiB more memory", more/(1<<20))
			if more > attack.memoryMax {
				t.Errorf("%.0f bytes more memory", more)
			}
		})
	}
}

func open(t *testing.T, addr string) net.Conn {
	t.Helper()
	conn, err := net.DialTimeout("tcp", addr, testTimeout)
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(testTimeout))
	return conn
}

func halfHandshakes(t *testing.T, _, tls string) {
	for range 500 {
		// The head of a record with a client hello of 512 bytes, and its first bytes.
		_, err := open(t, tls).Write([]byte{22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3})
		harness.Fatal(t, err)
	}
}

// writeUntilRejected writes the same bytes until the server closes the connection.
func writeUntilRejected(t *testing.T, conn net.Conn, chunk []byte) {
	t.Helper()
	for range attackBytes / len(chunk) {
		if _, err := conn.Write(chunk); err != nil {
			return
		}
	}
	t.Errorf("the server has read %d bytes", attackBytes)
}

func endlessHeader(t *testing.T, plain, _ string) {
	conn := open(t, plain)
	_, err := conn.Write([]byte("GET /health HTTP/1.1\r\nHost: "))
	harness.Fatal(t, err)
	writeUntilRejected(t, conn, bytes.Repeat([]byte("x"), 16<<10))
}

// http2Client returns a framer for a new connection, after the settings were exchanged.
func http2Client(t *testing.T, addr string, settings ...http2.Setting) (*http2.Framer, net.Conn) {
	t.Helper()
	conn := open(t, addr)
	_, err := io.WriteString(conn, http2.ClientPreface)
	harness.Fatal(t, err)
	framer := http2.NewFramer(conn, conn)
	harness.Fatal(t, framer.WriteSettings(settings...))
	_, err = framer.ReadFrame()
	harness.Fatal(t, err)
	harness.Fatal(t, framer.WriteSettingsAck())
	return framer, conn
}

// requestHeader returns the header block of a gRPC request, with further pairs of names and
// values.
func requestHeader(t *testing.T, method string, more ...string) []byte {
	t.Helper()
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	// Without additions to the table, the block is valid at any time.
	encoder.SetMaxDynamicTableSize(0)
	fields := append([]string{":method", "POST", ":scheme", "http", ":path", method, ":authority", "x",
		"content-type", "application/grpc", "te", "trailers"}, more...)
	for i := 0; i < len(fields); i += 2 {
		harness.Fatal(t, encoder.WriteField(hpack.HeaderField{Name: fields[i], Value: fields[i+1]}))
	}
	return block.Bytes()
}

func endlessContinuation(t *testing.T, plain, _ string) {
	framer, conn := http2Client(t, plain)
	head := requestHeader(t, pb.KV_Range_FullMethodName)
	harness.Fatal(t, framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: head}))
	var frame bytes.Buffer
	more := requestHeader(t, "", "x-more", strings.Repeat("~", 10_000))
	harness.Fatal(t, http2.NewFramer(&frame, nil).WriteContinuation(1, false, more[len(requestHeader(t, "")):]))
	writeUntilRejected(t, conn, frame.Bytes())
}

func largeToken(t *testing.T, plain, _ string) {
	framer, _ := http2Client(t, plain)
	rest := requestHeader(t, pb.KV_Range_FullMethodName, "token", strings.Repeat("~", 1<<20))
	const frameBytes = 16 << 10
	err := framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, EndStream: true, BlockFragment: rest[:frameBytes]})
	for rest = rest[frameBytes:]; err == nil && len(rest) > 0; {
		length := min(len(rest), frameBytes)
		err = framer.WriteContinuation(1, length == len(rest), rest[:length])
		rest = rest[length:]
	}
	if err != nil {
		return
	}
	for {
		frame, err := framer.ReadFrame()
		if err != nil {
			return
		}
		switch frame.(type) {
		case *http2.GoAwayFrame, *http2.RSTStreamFrame:
			return
		case *http2.HeadersFrame:
			// A response of HTTP with the status 431.
			return
		}
	}
}

func rapidReset(t *testing.T, plain, _ string) {
	framer, conn := http2Client(t, plain)
	go func() { _, _ = io.Copy(io.Discard, conn) }()
	head := requestHeader(t, pb.KV_Range_FullMethodName)
	for stream := uint32(1); stream < 150_000; stream += 2 {
		err := framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, EndHeaders: true, BlockFragment: head})
		if err == nil {
			err = framer.WriteRSTStream(stream, http2.ErrCodeCancel)
		}
		if err != nil {
			return
		}
	}
}

// tinyWindows requests a gigabyte and reads none of it.
func tinyWindows(t *testing.T, plain, _ string) {
	framer, conn := http2Client(t, plain, http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1})
	go func() { _, _ = io.Copy(io.Discard, conn) }()
	head := requestHeader(t, pb.KV_Range_FullMethodName)
	message, err := proto.Marshal(get("large"))
	harness.Fatal(t, err)
	body := append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(message))), message...)
	for stream := uint32(1); stream < 2000; stream += 2 {
		harness.Fatal(t, framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, EndHeaders: true, BlockFragment: head}))
		harness.Fatal(t, framer.WriteData(stream, true, body))
	}
	// The server answers pings after it has read all requests.
	harness.Fatal(t, framer.WritePing(false, [8]byte{}))
}
