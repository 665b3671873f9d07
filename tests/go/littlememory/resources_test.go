package littlememory

import (
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
)

func contains(t *testing.T, text, part string) {
	t.Helper()
	if !strings.Contains(text, part) {
		t.Errorf("%q is not in:\n%s", part, text)
	}
}

// unreadConn has a fixed window, so that a stream which is not read stops its sender.
func unreadConn(t *testing.T, s *harness.Server) *grpc.ClientConn {
	return s.Conn(t, grpc.WithInitialWindowSize(64<<10))
}

func TestStalledWatchersOnManyCoresFitIntoLittleMemory(t *testing.T) {
	s := startWithin(t, 128<<20, "--cores=64")
	ctx, puts := harness.Context(t, 5*time.Minute), []clientv3.Op{}
	for n := range 16 {
		watch, err := pb.NewWatchClient(unreadConn(t, s)).Watch(ctx)
		harness.Fatal(t, err)
		create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key(n))}}
		harness.Fatal(t, watch.Send(&pb.WatchRequest{RequestUnion: create}))
		_, err = watch.Recv()
		harness.Fatal(t, err)
		puts = append(puts, clientv3.OpPut(key(n), strings.Repeat("v", 10_000)))
	}
	c := s.Client(t)
	for range 800 {
		_, err := c.Txn(ctx).Then(puts...).Commit()
		harness.Fatal(t, err)
	}
	contains(t, s.Log(t), "for 128 MiB of memory, 64 cores")
}

func TestManyClientsOnManyCoresLeaveDescriptorsForTheStore(t *testing.T) {
	s := harness.StartAlone(t, "--cores=64")
	s.RestartThrough(t, `ulimit -n 1024; exec "$@"`)
	c, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	_, err := c.Put(ctx, "connected", "")
	harness.Fatal(t, err)
	for range 1000 {
		conn, err := net.Dial("tcp", s.Addr)
		harness.Fatal(t, err)
		defer conn.Close()
		fmt.Fprint(conn, "GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n")
	}
	for n := range 80 {
		_, err = c.Put(ctx, key(n), strings.Repeat("v", 1_000_000))
		harness.Fatal(t, err)
	}
	if open := s.OpenFiles(t); open < 800 || open > 1024-86 {
		t.Errorf("%d files are open, and 86 are for metrics and peers", open)
	}
}

func TestLongHistoryFitsIntoLittleMemoryAndCheckKnowsItsLimit(t *testing.T) {
	s := startWithin(t, 128<<20)
	c, ctx, puts := s.Client(t), harness.Context(t, 5*time.Minute), []clientv3.Op{}
	for n := range 1000 {
		puts = append(puts, clientv3.OpPut(key(n)+strings.Repeat("k", 100), ""))
	}
	for range 500 {
		_, err := c.Txn(ctx).Then(puts...).Commit()
		harness.Fatal(t, err)
	}
	s.Stop(t)
	tool, check := harness.ToolPath, append([]string{"check"}, s.Flags()...)
	_, err := harness.RunWithin(t, 128<<20, tool("castutl"), "export", "--in-place", "--data-dir", s.DataDir())
	harness.Fatal(t, err)
	report, _ := harness.RunWithin(t, 64<<20, tool("castd"), check...)
	contains(t, report, "FAIL memory")
	contains(t, report, "for 64 MiB of memory")
	report, _ = harness.RunWithin(t, 128<<20, tool("castd"), check...)
	contains(t, report, "ok   memory")
	s.Restart(t)
	deleted, err := s.Client(t).Delete(ctx, "r/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "deleted keys", deleted.Deleted, 1000)
}

func TestBackupEndsAStalledOneAndIsRestoredInLittleMemory(t *testing.T) {
	s := fill(t, startLimited(t), 1_000_000)
	var stalled []pb.Maintenance_SnapshotClient
	for range 4 {
		stream, err := pb.NewMaintenanceClient(unreadConn(t, s.Server)).Snapshot(s.ctx, &pb.SnapshotRequest{})
		harness.Fatal(t, err)
		_, err = stream.Recv()
		harness.Fatal(t, err)
		stalled = append(stalled, stream)
	}
	backup, ended := s.Backup(t), 0
	for _, stream := range stalled {
		var err error
		for err == nil {
			_, err = stream.Recv()
		}
		if !errors.Is(err, io.EOF) {
			ended++
			harness.WantError(t, err, codes.Unavailable, "castd: the client has stopped reading its snapshot, and another snapshot waits")
		}
	}
	harness.Equal(t, "ended backups", ended, 1)
	output, err := harness.RunWithin(t, 48<<20, harness.ToolPath("castutl"), "snapshot", "restore", backup, "--data-dir", filepath.Join(t.TempDir(), "new"))
	if err != nil {
		t.Errorf("%v: %s", err, output)
	}
}

// A file of etcd's log has 64 MB.
func TestLogOfEtcdIsConvertedInLittleMemory(t *testing.T) {
	s := harness.StartReference(t)
	c, ctx := s.Client(t), harness.Context(t, 5*time.Minute)
	for range 80 {
		_, err := c.Put(ctx, "k", strings.Repeat("v", 1_000_000))
		harness.Fatal(t, err)
	}
	s.Stop(t)
	s.UseBinary(harness.ToolPath("castd"))
	s.LimitMemory(t, 96<<20)
	s.Restart(t)
	found, err := s.Client(t).Get(ctx, "k")
	harness.Fatal(t, err)
	harness.Equal(t, "version", found.Kvs[0].Version, 80)
}
