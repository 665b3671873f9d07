package httpapi

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"math/rand"
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"github.com/gorilla/websocket"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Clients such as etcd3gw parse each HTTP chunk or WebSocket frame as one response of the gateway.

const (
	// The keys under bulk/ have 6 MB, more than the buffers of a socket take.
	bulkKeys, bulkValueBytes = 200, 30_000
	// bulkRange has the JSON fields for the prefix bulk/.
	bulkRange = `"key":"YnVsay8=","range_end":"YnVsazA="`
)

// valueSizes are around 24 KiB, before and after the encoding as JSON, and far from that size.
func valueSizes() []int {
	sizes := []int{1, 2000, 24<<10 - 1, 24 << 10, 24<<10 + 1, 30_000, 64 << 10, 1_000_000}
	for size := 18_150; size <= 18_450; size += 10 {
		sizes = append(sizes, size)
	}
	return sizes
}

// valueOfSize returns the same random bytes for each call with a size.
func valueOfSize(size int) string {
	value := make([]byte, size)
	rand.New(rand.NewSource(int64(size))).Read(value)
	return string(value)
}

type pair struct{ Key, Value []byte }

// response has the fields of all responses that these tests read.
type response struct {
	Result            *response
	Created, Fragment bool
	Events            []struct {
		Kv     pair
		PrevKv pair `json:"prev_kv"`
	}
	Kv      pair
	Kvs     []pair
	PrevKvs []pair `json:"prev_kvs"`
	Blob    []byte
	ID, TTL string
}

// parseResponse parses a chunk or frame, which must be exactly one response.
func parseResponse(t *testing.T, data []byte) *response {
	t.Helper()
	var r response
	if err := json.Unmarshal(data, &r); err != nil {
		t.Fatalf("%d bytes are not one response: %v: %.100s", len(data), err, data)
	}
	if r.Result != nil {
		return r.Result
	}
	return &r
}

// A transport sends a request to the gateway. The function that it returns reads the next response.
type transport func(t *testing.T, s *harness.Server, path, body string) (next func() *response)

func onBothTransports(t *testing.T, test func(t *testing.T, s *harness.Server, call transport)) {
	for name, call := range map[string]transport{"chunks": callOverHTTP, "frames": callOverWebSocket} {
		t.Run(name, func(t *testing.T) { test(t, harness.StartAlone(t, harness.FastFlags...), call) })
	}
}

// onBothTransportsWithOneRequest is like onBothTransports, for methods that take no stream of requests.
func onBothTransportsWithOneRequest(t *testing.T, test func(t *testing.T, s *harness.Server, call transport)) {
	onBothTransports(t, func(t *testing.T, s *harness.Server, call transport) {
		if strings.HasSuffix(t.Name(), "/frames") && !s.IsCastd() {
			t.Skip("castd only: etcd waits for the end of the request, which a WebSocket cannot signal")
		}
		test(t, s, call)
	})
}

func formatPost(path, body string) string {
	return fmt.Sprintf("POST /v3%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", path, len(body), body)
}

// sendPost sends a request over a new connection.
func sendPost(t *testing.T, s *harness.Server, path, body string) net.Conn {
	t.Helper()
	conn, err := net.Dial("tcp", s.Addr)
	harness.Fatal(t, err)
	t.Cleanup(func() { conn.Close() })
	harness.Fatal(t, conn.SetDeadline(time.Now().Add(2*testTimeout)))
	_, err = io.WriteString(conn, formatPost(path, body))
	harness.Fatal(t, err)
	return conn
}

func readBytes(t *testing.T, from io.Reader, count int64) []byte {
	t.Helper()
	data := make([]byte, count)
	_, err := io.ReadFull(from, data)
	harness.Fatal(t, err)
	return data
}

func callOverHTTP(t *testing.T, s *harness.Server, path, body string) func() *response {
	return readChunks(t, sendPost(t, s, path, body))
}

// readChunks reads the head of an HTTP response. The function that it returns reads the next chunk.
func readChunks(t *testing.T, conn net.Conn) func() *response {
	t.Helper()
	socket := bufio.NewReader(conn)
	head, err := http.ReadResponse(socket, nil)
	harness.Fatal(t, err)
	harness.Equal(t, "status", head.StatusCode, http.StatusOK)
	return func() *response {
		t.Helper()
		if head.ContentLength >= 0 {
			return parseResponse(t, readBytes(t, socket, head.ContentLength))
		}
		for {
			line, err := socket.ReadString('\n')
			harness.Fatal(t, err)
			size, err := strconv.ParseInt(strings.TrimSpace(line), 16, 32)
			harness.Fatal(t, err)
			if size == 0 {
				t.Fatal("the body has ended")
			}
			chunk := readBytes(t, socket, size)
			harness.Equal(t, "end of a chunk", string(readBytes(t, socket, 2)), "\r\n")
			// etcd may send the newline after a response as a chunk of its own.
			if string(chunk) != "\n" {
				return parseResponse(t, chunk)
			}
		}
	}
}

// readFrameHeader reads the header of a frame, which must be a whole message. The library would hide frames.
func readFrameHeader(t *testing.T, conn *websocket.Conn, opcode byte) (size int64) {
	t.Helper()
	const final = 0x80
	harness.Fatal(t, conn.SetReadDeadline(time.Now().Add(testTimeout)))
	header := readBytes(t, conn.NetConn(), 2)
	if header[0] != final|opcode {
		t.Fatalf("a frame begins with %#x, want %#x", header[0], final|opcode)
	}
	switch header[1] {
	case 126:
		return int64(binary.BigEndian.Uint16(readBytes(t, conn.NetConn(), 2)))
	case 127:
		return int64(binary.BigEndian.Uint64(readBytes(t, conn.NetConn(), 8)))
	}
	return int64(header[1])
}

func readFrame(t *testing.T, conn *websocket.Conn, opcode byte) []byte {
	t.Helper()
	return readBytes(t, conn.NetConn(), readFrameHeader(t, conn, opcode))
}

// callOverWebSocket sends each line of the body as one message.
func callOverWebSocket(t *testing.T, s *harness.Server, path, body string) func() *response {
	conn := dialWebSocket(t, s, path)
	for line := range strings.Lines(body) {
		send(t, conn, strings.TrimSpace(line))
	}
	return func() *response {
		t.Helper()
		return parseResponse(t, readFrame(t, conn, websocket.TextMessage))
	}
}

func do(t *testing.T, c *clientv3.Client, ops ...clientv3.Op) {
	t.Helper()
	_, err := c.Txn(harness.Context(t, testTimeout)).Then(ops...).Commit()
	harness.Fatal(t, err)
}

func bulkKey(n int) string { return fmt.Sprintf("bulk/%03d", n) }

// putBulk writes the keys under bulk/, in revisions of one key and of many keys.
func putBulk(t *testing.T, c *clientv3.Client) {
	t.Helper()
	var puts []clientv3.Op
	for n := range bulkKeys {
		if puts = append(puts, clientv3.OpPut(bulkKey(n), valueOfSize(bulkValueBytes+n))); n < 20 || n%20 == 19 {
			do(t, c, puts...)
			puts = nil
		}
	}
}

func deleteBulk(t *testing.T, c *clientv3.Client) {
	t.Helper()
	do(t, c, clientv3.OpDelete("bulk/", clientv3.WithPrefix()))
}

func wantBulk(t *testing.T, pairs []pair) {
	t.Helper()
	harness.Equal(t, "pairs", len(pairs), bulkKeys)
	for n, p := range pairs {
		if string(p.Key) != bulkKey(n) || string(p.Value) != valueOfSize(bulkValueBytes+n) {
			t.Fatalf("pair %d is wrong: it has the key %s and a value of %d bytes", n, p.Key, len(p.Value))
		}
	}
}

func wantValue(t *testing.T, p pair, size int) {
	t.Helper()
	if string(p.Value) != valueOfSize(size) {
		t.Fatalf("a wrong value of %d bytes, want %d", len(p.Value), size)
	}
}

func previousPairs(r *response) (pairs []pair) {
	for _, event := range r.Events {
		pairs = append(pairs, event.PrevKv)
	}
	return pairs
}

func startWatch(t *testing.T, s *harness.Server, call transport, fields string) func() *response {
	t.Helper()
	next := call(t, s, "/watch", `{"create_request":{`+fields+`}}`)
	harness.Equal(t, "created", next().Created, true)
	return next
}

func TestEventOfAnySizeIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransports(t, func(t *testing.T, s *harness.Server, call transport) {
		c, next := s.Client(t), startWatch(t, s, call, `"key":"aw=="`)
		for _, size := range valueSizes() {
			do(t, c, clientv3.OpPut("k", valueOfSize(size)))
			wantValue(t, next().Events[0].Kv, size)
		}
	})
}

func TestDeletionOfMegabytesIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransports(t, func(t *testing.T, s *harness.Server, call transport) {
		c := s.Client(t)
		putBulk(t, c)
		next := startWatch(t, s, call, bulkRange+`,"prev_kv":true`)
		deleteBulk(t, c)
		do(t, c, clientv3.OpPut("bulk/later", valueOfSize(1)))
		wantBulk(t, previousPairs(next()))
		wantValue(t, next().Events[0].Kv, 1)
	})
}

func TestEachFragmentIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransports(t, func(t *testing.T, s *harness.Server, call transport) {
		c := s.Client(t)
		putBulk(t, c)
		next := startWatch(t, s, call, bulkRange+`,"prev_kv":true,"fragment":true`)
		deleteBulk(t, c)
		r := next()
		harness.Equal(t, "the first response is a fragment", r.Fragment, true)
		pairs := previousPairs(r)
		for r.Fragment {
			r = next()
			pairs = append(pairs, previousPairs(r)...)
		}
		wantBulk(t, pairs)
	})
}

func TestEachResponseWithHistoryIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransports(t, func(t *testing.T, s *harness.Server, call transport) {
		putBulk(t, s.Client(t))
		next := startWatch(t, s, call, bulkRange+`,"start_revision":1`)
		var pairs []pair
		for len(pairs) < bulkKeys {
			for _, event := range next().Events {
				pairs = append(pairs, event.Kv)
			}
		}
		wantBulk(t, pairs)
	})
}

func TestObservedLeaderIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransportsWithOneRequest(t, func(t *testing.T, s *harness.Server, call transport) {
		// The oldest key under the election's name leads.
		c := s.Client(t)
		do(t, c, clientv3.OpPut("e/1", valueOfSize(50_000)))
		next := call(t, s, "/election/observe", `{"name":"ZQ=="}`)
		wantValue(t, next().Kv, 50_000)
		for _, size := range valueSizes() {
			do(t, c, clientv3.OpPut("e/1", valueOfSize(size)))
			wantValue(t, next().Kv, size)
		}
	})
}

func TestUnaryResponseIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransportsWithOneRequest(t, func(t *testing.T, s *harness.Server, call transport) {
		c := s.Client(t)
		for _, size := range []int{24 << 10, 1_000_000} {
			do(t, c, clientv3.OpPut("k", valueOfSize(size)))
			wantValue(t, call(t, s, "/kv/range", `{"key":"aw=="}`)().Kvs[0], size)
		}
		putBulk(t, c)
		wantBulk(t, call(t, s, "/kv/range", `{`+bulkRange+`}`)().Kvs)
		wantBulk(t, call(t, s, "/kv/deleterange", `{`+bulkRange+`,"prev_kv":true}`)().PrevKvs)
	})
}

func TestEachPartOfSnapshotIsOneChunkOrFrame(t *testing.T) {
	t.Parallel()
	onBothTransportsWithOneRequest(t, func(t *testing.T, s *harness.Server, call transport) {
		putBulk(t, s.Client(t))
		next, hash, size := call(t, s, "/maintenance/snapshot", `{}`), sha256.New(), 0
		// The last part is the hash of the other parts.
		for part := next().Blob; !bytes.Equal(part, hash.Sum(nil)); part = next().Blob {
			hash.Write(part)
			size += len(part)
		}
		harness.Equal(t, "the snapshot has room for the values", size > bulkKeys*bulkValueBytes, true)
	})
}

func TestKeepAlivesAreAnsweredInOrderWithOneChunkOrFrameEach(t *testing.T) {
	t.Parallel()
	onBothTransports(t, func(t *testing.T, s *harness.Server, call transport) {
		// Over HTTP/1, etcd drops the part of a body that it has not read before its first response.
		count := 30
		if s.IsCastd() {
			count = 3000
		}
		// The lease 3 does not exist.
		ttls := []string{"1000", "2000", ""}
		for i, ttl := range ttls[:2] {
			post(t, s, "/lease/grant", fmt.Sprintf(`{"ID":%d,"TTL":%s}`, i+1, ttl), 0, false)
		}
		var body strings.Builder
		for n := range count {
			fmt.Fprintf(&body, "{\"ID\":%d}\n", n%3+1)
		}
		next := call(t, s, "/lease/keepalive", body.String())
		for n := range count {
			if r := next(); r.ID != fmt.Sprint(n%3+1) || r.TTL != ttls[n%3] {
				t.Fatalf("answer %d has the ID %q and the TTL %q", n, r.ID, r.TTL)
			}
		}
	})
}

func TestPingDuringLargeFrameIsAnsweredAfterIt(t *testing.T) {
	s := harness.StartAlone(t, harness.FastFlags...)
	c, conn := s.Client(t), dialWebSocket(t, s, "/watch")
	harness.Fatal(t, conn.NetConn().(*net.TCPConn).SetReadBuffer(256<<10))
	putBulk(t, c)
	send(t, conn, `{"create_request":{`+bulkRange+`,"prev_kv":true}}`)
	readFrame(t, conn, websocket.TextMessage)
	deleteBulk(t, c)
	ping := func(text string) {
		harness.Fatal(t, conn.WriteControl(websocket.PingMessage, []byte(text), time.Now().Add(testTimeout)))
	}

	size := readFrameHeader(t, conn, websocket.TextMessage)
	ping("during")
	wantBulk(t, previousPairs(parseResponse(t, readBytes(t, conn.NetConn(), size))))
	// etcd drops a pong that cannot be sent within a second.
	if s.IsCastd() {
		harness.Equal(t, "pong", string(readFrame(t, conn, websocket.PongMessage)), "during")
	}
	ping("after")
	for string(readFrame(t, conn, websocket.PongMessage)) != "after" {
	}
	do(t, c, clientv3.OpPut("bulk/later", valueOfSize(1)))
	wantValue(t, parseResponse(t, readFrame(t, conn, websocket.TextMessage)).Events[0].Kv, 1)
}
