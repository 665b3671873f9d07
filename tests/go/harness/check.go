package harness

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

var quietLogger = zap.NewNop()

var prefixes atomic.Int64

// Prefix returns a key prefix that no other test of the package uses.
func Prefix(t testing.TB) string {
	return fmt.Sprintf("%s/%d/", t.Name(), prefixes.Add(1))
}

// Context returns a context with a timeout for all calls of a test.
func Context(t testing.TB, limit time.Duration) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	t.Cleanup(cancel)
	return ctx
}

// Fatal ends the test if err is not nil.
func Fatal(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// WantError checks the exact gRPC code and text of an error, from the official
// client or from a plain connection.
func WantError(t testing.TB, err error, code codes.Code, text string) {
	t.Helper()
	gotCode, gotText := ErrorParts(err)
	if gotCode != code || gotText != text {
		t.Errorf("error: got %s %q, want %s %q", gotCode, gotText, code, text)
	}
}

// ErrorParts returns the gRPC code and the text of an error.
func ErrorParts(err error) (codes.Code, string) {
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return known.Code(), known.Error()
	}
	s, _ := status.FromError(err)
	return s.Code(), s.Message()
}

// Equal fails the test if the values differ.
func Equal[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s:\n got %v\nwant %v", what, got, want)
	}
}

// FormatKV formats all fields of a pair, and the lease if there is one.
func FormatKV(kv *mvccpb.KeyValue) string {
	if kv == nil {
		return "<none>"
	}
	out := fmt.Sprintf("%s=%s c%d m%d v%d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version)
	if kv.Lease != 0 {
		out += fmt.Sprintf(" l%d", kv.Lease)
	}
	return out
}

// FormatKVs formats a list of pairs.
func FormatKVs(kvs []*mvccpb.KeyValue) string {
	out := make([]string, len(kvs))
	for i, kv := range kvs {
		out[i] = FormatKV(kv)
	}
	return strings.Join(out, "; ")
}

// FormatKeys formats the keys of a list of pairs.
func FormatKeys(kvs []*mvccpb.KeyValue) string {
	out := make([]string, len(kvs))
	for i, kv := range kvs {
		out[i] = string(kv.Key)
	}
	return strings.Join(out, " ")
}

// FormatEvent formats an event with its previous pair.
func FormatEvent(e *mvccpb.Event) string {
	out := fmt.Sprintf("%s %s", e.Type, FormatKV(e.Kv))
	if e.PrevKv != nil {
		out += " was " + FormatKV(e.PrevKv)
	}
	return out
}
