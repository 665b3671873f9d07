package loadtest

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

// pairsOf decodes a response, and returns its pairs by the place at which they occur.
func pairsOf(method string, response proto.Message) (proto.Message, map[string][]*mvccpb.KeyValue) {
	pairs := map[string][]*mvccpb.KeyValue{}
	read, txn, watch := new(pb.RangeResponse), new(pb.TxnResponse), new(pb.WatchResponse)
	switch {
	case method == pb.KV_Range_FullMethodName && convert(response, read):
		pairs["read"] = read.Kvs
		return read, pairs
	case method == pb.KV_Txn_FullMethodName && convert(response, txn):
		for _, op := range txn.Responses {
			pairs["conflict"] = append(pairs["conflict"], op.GetResponseRange().GetKvs()...)
		}
		return txn, pairs
	case method == pb.Watch_Watch_FullMethodName && convert(response, watch):
		for _, event := range watch.Events {
			pairs["event"] = append(pairs["event"], event.Kv)
			pairs["prev_kv"] = append(pairs["prev_kv"], event.PrevKv)
		}
		return watch, pairs
	}
	return response, pairs
}

func TestWrongValueFailsTheRunWhereverItOccurs(t *testing.T) {
	t.Parallel()
	const valueBytes = 100
	flip := func(kv *mvccpb.KeyValue) { kv.Value[valueBytes/2] ^= 1 }
	s := harness.StartAlone(t)
	for _, c := range []struct {
		place, workload string
		spoil           func(*mvccpb.KeyValue)
	}{
		{"read", "get, rate = 20", flip},
		{"read", "get, rate = 20", func(kv *mvccpb.KeyValue) { kv.Value = nil }},
		{"read", "pages, rate = 20", func(kv *mvccpb.KeyValue) { kv.Key[len(kv.Key)-1] ^= 1 }},
		{"conflict", "txn, clients = 8", flip},
		{"event", "put, rate = 20, watchers = 1", flip},
		{"event", "watch, rate = 20, watchers = 2", func(kv *mvccpb.KeyValue) { kv.Value = kv.Value[:valueBytes-1] }},
		{"prev_kv", "put, rate = 20, watchers = 1, prev_kv = true", flip},
		{"prev_kv", "delete, rate = 20, watchers = 1, prev_kv = true", flip},
	} {
		front := startRelay(t, s, func(method string, response proto.Message) proto.Message {
			decoded, pairs := pairsOf(method, response)
			for _, kv := range pairs[c.place] {
				if len(kv.GetValue()) == valueBytes {
					c.spoil(kv)
				}
			}
			return decoded
		})
		path := profile(t, workloads(fmt.Sprint("keys = 2, value_size = ", valueBytes), c.workload))
		result := decode[report](start(t, nil, "run --duration 1s --json --endpoints", front, path), 1)
		contains(t, fmt.Sprint(c.place, c.workload, result.Verdict.Reasons), " wrong values")
	}
}

func TestRightValuesOfAnySizePassAndShortOnesAreNamed(t *testing.T) {
	t.Parallel()
	// Each call has a client of its own, so that a busy machine leaves none unsent.
	path := profile(t, `name = "watched", kind = "txn", rate = 300, clients = 600, keys = 5, value_size = "0..30", watchers = 1, prev_kv = true },
		{ name = "reader", kind = "pages", rate = 50, clients = 100, keys_of = "watched" },
		{ name = "keys", kind = "pages", rate = 50, clients = 100, keys_of = "watched", keys_only = true },
		{ name = "short", kind = "get", rate = 300, clients = 600, keys = 50, value_size = "0..8" },
		{ name = "long", kind = "get", rate = 50, clients = 100, keys = 5, value_size = 4`)
	notes := fmt.Sprint(decode[report](start(t, variables(harness.StartAlone(t)), "run --duration 2s --json", path), 0).Notes)
	contains(t, notes, "watched: values below 20 bytes are too short", "reader: values below 20 bytes", "short: values below 4 bytes")
	harness.Equal(t, "long values are named", strings.Contains(notes, "long:"), false)
}
