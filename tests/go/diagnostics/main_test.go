// Package diagnostics tests what castd tells its operator: logs, castctl top, metrics, alerts,
// traces and profiles.
package diagnostics

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const limit = 90 * time.Second

func TestMain(m *testing.M) { harness.Main(m) }

func ctx(t *testing.T) context.Context { return harness.Context(t, limit) }

func put(t *testing.T, client *clientv3.Client, key string, valueBytes int) int64 {
	t.Helper()
	response, err := client.Put(ctx(t), key, strings.Repeat("v", valueBytes))
	harness.Fatal(t, err)
	return response.Header.Revision
}

// top returns one update of castctl top.
func top(t *testing.T, s *harness.Server, args ...string) string {
	t.Helper()
	args = append([]string{"top", "--count=1", "--interval=500ms", "--endpoints=" + s.Addr}, args...)
	result := harness.NewShell(t).Exec(t, harness.ToolPath("castctl"), args...)
	harness.Fatal(t, result.Err())
	return result.Stdout
}

func matches(text string, patterns ...string) error {
	for _, pattern := range patterns {
		if !regexp.MustCompile(pattern).MatchString(text) {
			return fmt.Errorf("no match of %s in:\n%s", pattern, text)
		}
	}
	return nil
}

// waitForTop waits until one update matches all patterns.
func waitForTop(t *testing.T, s *harness.Server, view string, patterns ...string) {
	t.Helper()
	harness.Eventually(t, limit, "top", func() error { return matches(top(t, s, "--view="+view), patterns...) })
}

// logLines waits for lines with this message that contain the text, and returns their fields.
func logLines(t *testing.T, s *harness.Server, message, text string) (found []map[string]any) {
	t.Helper()
	harness.Eventually(t, limit, message+" with "+text, func() error {
		for line := range strings.Lines(s.Log(t)) {
			var fields map[string]any
			if strings.Contains(line, text) && json.Unmarshal([]byte(line), &fields) == nil && fields["msg"] == message {
				found = append(found, fields)
			}
		}
		if found == nil {
			return harness.ErrNotYet
		}
		return nil
	})
	return found
}

// repeat calls work again and again, at most once in each interval, until stop is called or the test ends.
func repeat(t *testing.T, interval time.Duration, work func(context.Context)) (stop func()) {
	running, cancel := context.WithCancel(context.Background())
	var done sync.WaitGroup
	done.Go(func() {
		for ticks := time.Tick(interval); running.Err() == nil; <-ticks {
			work(running)
		}
	})
	stop = func() { cancel(); done.Wait() }
	t.Cleanup(stop)
	return stop
}

// connect opens a connection, and returns its local address, by which castd names the client.
func connect(t *testing.T, s *harness.Server) (*grpc.ClientConn, string) {
	socket, err := net.Dial("tcp", s.Addr)
	harness.Fatal(t, err)
	dial := func(context.Context, string) (net.Conn, error) { return socket, nil }
	return s.Conn(t, grpc.WithContextDialer(dial), grpc.WithInitialWindowSize(1<<16)), socket.LocalAddr().String()
}

// stallWatcher watches /config/, stops reading, and writes more than the buffers take. It returns
// the watcher's address.
func stallWatcher(t *testing.T, s *harness.Server) string {
	conn, address := connect(t, s)
	stream, err := pb.NewWatchClient(conn).Watch(harness.Context(t, 10*time.Minute))
	harness.Fatal(t, err)
	create := &pb.WatchCreateRequest{Key: []byte("/config/"), RangeEnd: []byte("/config0")}
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
	_, err = stream.Recv()
	harness.Fatal(t, err)
	client := s.SingleClient(t)
	for range 60 {
		put(t, client, "/config/flags", 20_000)
	}
	return address
}

// slowDownDisk makes each fdatasync of the member's log take 400 ms longer, until stop is called.
func slowDownDisk(t *testing.T, s *harness.Server) (stop func()) {
	return s.DelayFsyncs(t, 400*time.Millisecond)
}

// fillQuota writes under /backups/ until the store is full.
func fillQuota(t *testing.T, client *clientv3.Client) {
	for n := 0; ; n++ {
		if _, err := client.Put(ctx(t), fmt.Sprint("/backups/", n), strings.Repeat("v", 100_000)); err != nil {
			harness.Fatal(t, matches(err.Error(), "database space exceeded"))
			return
		}
	}
}

// abandon makes calls at the same time that their clients give up after 600 ms.
func abandon(t *testing.T, count int, call func(context.Context) error) {
	var all sync.WaitGroup
	for range count {
		all.Go(func() {
			ctx, cancel := context.WithCancel(context.Background())
			time.AfterFunc(600*time.Millisecond, cancel)
			if call(ctx) == nil {
				t.Error("a call has succeeded")
			}
		})
	}
	all.Wait()
}

func putCall(kv pb.KVClient) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := kv.Put(ctx, &pb.PutRequest{Key: []byte("given-up")})
		return err
	}
}

func rangeCall(kv pb.KVClient) func(context.Context) error {
	return func(ctx context.Context) error {
		_, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("never-read")})
		return err
	}
}
