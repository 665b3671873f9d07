package harness

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// KeepWriting overwrites the key "load" until it is stopped or the test ends. It ignores errors.
func (s *Server) KeepWriting(t testing.TB, writers, valueBytes int, pause time.Duration) (stop func()) {
	kv := pb.NewKVClient(s.Conn(t))
	ctx, stop := context.WithCancel(t.Context())
	for range writers {
		go func() {
			for turns := time.Tick(pause); ctx.Err() == nil; <-turns {
				_, _ = kv.Put(ctx, &pb.PutRequest{Key: []byte("load"), Value: make([]byte, valueBytes)})
			}
		}()
	}
	return stop
}

// DamageEtcd replaces a value by another value of the same length, in the database of a stopped etcd.
func (s *Server) DamageEtcd(t testing.TB, right, wrong string) {
	t.Helper()
	path := filepath.Join(s.DataDir(), "member/snap/db")
	db, err := os.ReadFile(path)
	Fatal(t, err)
	Equal(t, "has the value", bytes.Contains(db, []byte(right)), true)
	Fatal(t, os.WriteFile(path, bytes.ReplaceAll(db, []byte(right), []byte(wrong)), 0o600))
}
