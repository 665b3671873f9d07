package slowclients

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"golang.org/x/sys/unix"
	"google.golang.org/protobuf/proto"
)

// A rawWatcher has large HTTP/2 windows and a small socket, so what it does not read waits in the server's socket.
type rawWatcher struct{ *http2.Framer }

// watchRaw returns a created watcher of the key "k". The clients' numbers spread them over source addresses.
func watchRaw(t testing.TB, s *harness.Server, client int) rawWatcher {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(client%200+1))}, KeepAlive: -1}
	dialer.Control = func(_, _ string, socket syscall.RawConn) error {
		return socket.Control(func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVBUF, 4096) })
	}
	conn, err := dialer.Dial("tcp", s.Addr)
	harness.Fatal(t, err)
	t.Cleanup(func() { conn.Close() })
	harness.Fatal(t, conn.SetDeadline(time.Now().Add(30*time.Minute)))
	var headers bytes.Buffer
	encoder := hpack.NewEncoder(&headers)
	for _, field := range [][2]string{{":method", "POST"}, {":scheme", "http"}, {":path", pb.Watch_Watch_FullMethodName}, {":authority", "castd"}, {"content-type", "application/grpc"}} {
		harness.Fatal(t, encoder.WriteField(hpack.HeaderField{Name: field[0], Value: field[1]}))
	}
	create, err := proto.Marshal(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")}}})
	harness.Fatal(t, err)
	request := bytes.NewBufferString(http2.ClientPreface)
	frames := http2.NewFramer(request, conn)
	harness.Fatal(t, frames.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30}))
	harness.Fatal(t, frames.WriteWindowUpdate(0, 1<<30))
	harness.Fatal(t, frames.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: headers.Bytes(), EndHeaders: true}))
	harness.Fatal(t, frames.WriteData(1, false, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(create))), create...)))
	_, err = request.WriteTo(conn)
	harness.Fatal(t, err)
	watcher := rawWatcher{frames}
	watcher.receive(t)
	return watcher
}

// receive reads the next frame with data.
func (w rawWatcher) receive(t testing.TB) {
	t.Helper()
	for {
		frame, err := w.ReadFrame()
		harness.Fatal(t, err)
		if frame.Header().Type == http2.FrameData {
			return
		}
	}
}

// Only cgroup v2 charges the server for these sockets, so `.ci/run cgroup_v2` repeats the test there.
func TestServerOutlivesAFleetWhoseSocketsFill(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		s := start(t, 128<<20)
		writer := s.voter.SingleClient(t)
		put(t, writer, "other", "")
		idle := watch(t, s.SingleClient(t), "idle")
		for client := range 1500 {
			watchRaw(t, s.Server, client)
		}
		responses := watch(t, s.SingleClient(t), "k")
		for range 4 {
			put(t, writer, "k", strings.Repeat("v", 30_000))
			harness.Equal(t, "events", len((<-responses).Events), 1)
		}
		put(t, s.SingleClient(t), "idle", "a new client gets in")
		harness.Equal(t, "events", len((<-idle).Events), 1)
		harness.Equal(t, "the server has exited", s.Exited(), false)
	})
}

// A reader that waits for a core looks frozen, and may be closed. Its client then resumes the watch.
func TestReadersGetLargeEventsFromAMemberThatIsNearlyFull(t *testing.T) {
	const clients, puts = 300, 4
	s := startWithin(t, "member", 256<<20)
	c := s.SingleClient(t)
	var readers group
	for range clients {
		responses := watch(t, s.SingleClient(t), "k")
		readers.run(func() error {
			for events := 0; events < puts; {
				response, isOpen := <-responses
				if !isOpen || response.Canceled {
					return fmt.Errorf("after %d events: %v", events, response.Err())
				}
				events += len(response.Events)
			}
			return nil
		})
	}
	for n := 0; s.Memory(t) < 100<<20; n++ {
		watch(t, c, fmt.Sprint(n, strings.Repeat("q", 100_000)))
	}
	s.ChangeMemory(t, s.Memory(t)*100/91>>20<<20, false)
	for range puts {
		put(t, c, "k", strings.Repeat("v", 100_000))
	}
	readers.wait(t)
}

// While unsent responses have no room, each watcher's large event is read again on a read thread.
func TestFrozenWatchersSendNoReaderToTheStore(t *testing.T) {
	s, ctx := startWithin(t, "member", smallMemory), harness.Context(t, limit)
	c := s.SingleClient(t)
	responses := watch(t, c, "k")
	for n := range 20 {
		openWatch(t, ctx, s.Server, &pb.WatchCreateRequest{Key: fmt.Append(nil, n)})
		put(t, c, fmt.Sprint(n), strings.Repeat("v", 1_000_000))
	}
	put(t, c, "k", strings.Repeat("v", 30_000))
	harness.Equal(t, "events", len((<-responses).Events), 1)
	threads, err := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/comm", s.Pid()))
	harness.Fatal(t, err)
	for _, thread := range threads {
		if name, _ := os.ReadFile(thread); string(name) == "read\n" {
			t.Fatal("an event was read from the store")
		}
	}
}

// BenchmarkCrowd gives each of 100,000 watchers its own connection. Each process needs 150,000 open files.
func BenchmarkCrowd(b *testing.B) {
	const clients = 100_000
	s := harness.StartAlone(b, "--unsafe-no-fsync")
	writer := s.SingleClient(b)
	watchers := make([]rawWatcher, clients)
	for client := range watchers {
		watchers[client] = watchRaw(b, s, client)
	}
	_, err := writer.Put(b.Context(), "k", "v")
	harness.Fatal(b, err)
	for _, watcher := range watchers {
		watcher.receive(b)
	}
	b.ReportMetric(float64(s.Memory(b))/1024/clients, "KiB/client")
	b.ReportMetric(float64(s.OpenFiles(b)), "files")
}
