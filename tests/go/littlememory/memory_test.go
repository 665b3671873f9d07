// Package littlememory tests members whose requests read or write more bytes than they have memory.
package littlememory

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"math/rand"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

const (
	limitBytes = 400 << 20
	storeBytes = 80_000_000
)

func TestMain(m *testing.M) { harness.Main(m) }

// store is a server with keys under r/.
type store struct {
	*harness.Server
	ctx    context.Context
	client *clientv3.Client
	keys   int
}

func key(n int) string { return fmt.Sprintf("r/%06d", n) }

func fill(t *testing.T, server *harness.Server, valueBytes int) store {
	s := store{server, harness.Context(t, 10*time.Minute), server.Client(t), storeBytes / valueBytes}
	var puts []clientv3.Op
	for n := range s.keys {
		puts = append(puts, clientv3.OpPut(key(n), strings.Repeat(fmt.Sprintf("%010d", n*7919%s.keys), valueBytes/10)))
	}
	for ops := range slices.Chunk(puts, 1_000_000/valueBytes) {
		_, err := s.client.Txn(s.ctx).Then(ops...).Commit()
		harness.Fatal(t, err)
	}
	return s
}

// putAll returns one small transaction that writes every key.
func (s store) putAll(options ...clientv3.OpOption) clientv3.Op {
	var ops []clientv3.Op
	for n := range s.keys {
		ops = append(ops, clientv3.OpPut(key(n), "", options...))
	}
	return clientv3.OpTxn(nil, ops, nil)
}

func digest(kvs []*mvccpb.KeyValue) string {
	hash := crc32.NewIEEE()
	for _, kv := range kvs {
		fmt.Fprint(hash, kv.GetKey(), kv.GetModRevision(), kv.GetVersion(), crc32.ChecksumIEEE(kv.GetValue()))
	}
	return fmt.Sprintf("%d pairs, %x", len(kvs), hash.Sum32())
}

// A request returns the pairs of its response.
type request func(s store) ([]*mvccpb.KeyValue, error)

func do(op clientv3.Op) request {
	return func(s store) (kvs []*mvccpb.KeyValue, err error) {
		response, err := s.client.Do(s.ctx, op)
		for _, result := range (*pb.TxnResponse)(response.Txn()).GetResponses() {
			kvs = append(append(kvs, result.GetResponseRange().GetKvs()...), result.GetResponsePut().GetPrevKv())
		}
		return slices.Concat(kvs, (*pb.RangeResponse)(response.Get()).GetKvs(), (*pb.DeleteRangeResponse)(response.Del()).GetPrevKvs()), err
	}
}

func getJSON(s store) (kvs []*mvccpb.KeyValue, err error) {
	encode := base64.StdEncoding.EncodeToString
	body := fmt.Appendf(nil, `{"key":%q,"range_end":%q}`, encode([]byte("r/")), encode([]byte("r0")))
	reply, err := http.Post(s.URL()+"/v3/kv/range", "application/json", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	var response struct{ Kvs []struct{ Key, Value []byte } }
	err = json.NewDecoder(reply.Body).Decode(&response)
	for _, kv := range response.Kvs {
		kvs = append(kvs, &mvccpb.KeyValue{Key: kv.Key, Value: kv.Value})
	}
	return kvs, err
}

var allKeys = &pb.RangeRequest{Key: []byte("r/"), RangeEnd: []byte("r0")}

func getStream(s store) (kvs []*mvccpb.KeyValue, err error) {
	stream, err := pb.NewKVClient(s.client.ActiveConnection()).RangeStream(s.ctx, allKeys, grpc.MaxCallRecvMsgSize(math.MaxInt32))
	for err == nil {
		var page *pb.RangeStreamResponse
		page, err = stream.Recv()
		kvs = append(kvs, page.GetRangeResponse().GetKvs()...)
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return kvs, err
}

// watch starts a watcher, and returns the request for its first response.
func (s store) watch(t *testing.T, options ...clientv3.OpOption) request {
	ctx, cancel := context.WithCancel(s.ctx)
	t.Cleanup(cancel)
	events := s.Client(t).Watch(ctx, "r/", append(options, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())...)
	<-events
	return func(store) (kvs []*mvccpb.KeyValue, err error) {
		defer cancel()
		response := <-events
		for _, event := range response.Events {
			kvs = append(kvs, event.Kv, event.PrevKv)
		}
		return kvs, response.Err()
	}
}

// together makes the requests at the same time, and describes their responses.
func (s store) together(t *testing.T, requests ...request) string {
	digests, failures := make([]string, len(requests)), make([]error, len(requests))
	var all sync.WaitGroup
	for at, request := range requests {
		all.Go(func() {
			kvs, err := request(s)
			digests[at], failures[at] = digest(kvs), err
		})
	}
	all.Wait()
	harness.Fatal(t, errors.Join(failures...))
	return strings.Join(digests, "; ")
}

// stall requests all keys on a connection of its own, and does not read the response.
func (s store) stall(t *testing.T) grpc.ClientStream {
	conn := s.Conn(t, grpc.WithInitialWindowSize(1<<16), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	stream, err := conn.NewStream(s.ctx, &grpc.StreamDesc{}, pb.KV_Range_FullMethodName)
	harness.Fatal(t, err)
	harness.Fatal(t, stream.SendMsg(allKeys))
	_, err = stream.Header()
	harness.Fatal(t, err)
	return stream
}

// The long election timeout also lengthens the timeout of requests.
var flags = []string{"--max-txn-ops=100000", "--election-timeout=10000", "--heartbeat-interval=100"}

func startLimited(t *testing.T) *harness.Server { return startWithin(t, limitBytes) }

func startWithin(t *testing.T, bytes int64, more ...string) *harness.Server {
	cluster := harness.PrepareCluster(t, 1, slices.Concat(flags, more)...)
	cluster.Members[0].LimitMemory(t, bytes)
	cluster.StartAll(t)
	return cluster.Members[0]
}

// castd in little memory gives the responses of an etcd that has all the memory it wants.
func TestGeneratedLargeResponsesAreThoseOfEtcd(t *testing.T) {
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		valueBytes := harness.Pick(random, 4000, 10_000, 120_000, 1_000_000)
		ours, etcd := fill(t, startLimited(t), valueBytes), fill(t, harness.StartReference(t, flags...), valueBytes)
		get := func() clientv3.Op {
			target := harness.Pick(random, clientv3.SortByKey, clientv3.SortByKey, clientv3.SortByValue)
			limit := harness.Pick(random, 0, ours.keys-1, ours.keys)
			return clientv3.OpGet("r/", clientv3.WithPrefix(), clientv3.WithLimit(int64(limit)), clientv3.WithSort(target, clientv3.SortOrder(random.Intn(3))))
		}
		for range 100 {
			ours.stall(t)
		}
		reads := []request{getJSON, getStream, do(get()), do(get()), do(clientv3.OpTxn(nil, []clientv3.Op{get(), get()}, nil))}
		reads = append(reads, slices.Repeat([]request{do(clientv3.OpGet(key(0)))}, 300)...)
		harness.Equal(t, "reads", ours.together(t, reads...), etcd.together(t, reads...))

		for _, write := range []clientv3.Op{
			clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpDelete(key(1)), get(), clientv3.OpPut(key(2), "new")}, nil),
			clientv3.OpPut(key(1), ""),
			ours.putAll(clientv3.WithIgnoreValue()),
			harness.Pick(random, ours.putAll(clientv3.WithPrevKV()), clientv3.OpDelete("r/", clientv3.WithPrefix(), clientv3.WithPrevKV())),
		} {
			// etcd's fragments take quadratic time. The client joins them, so the responses are the same.
			got := ours.together(t, ours.watch(t), ours.watch(t, clientv3.WithFragment()), do(write))
			harness.Equal(t, "a write and its events", got, etcd.together(t, etcd.watch(t), etcd.watch(t), do(write)))
		}
		ours.Kill(t)
		ours.Restart(t)
		harness.Equal(t, "hash after a restart", ours.hash(t), etcd.hash(t))
	})
}

func (s store) hash(t *testing.T) uint32 {
	found, err := s.SingleClient(t).HashKV(s.ctx, s.Addr, 0)
	harness.Fatal(t, err)
	return found.Hash
}

func TestStalledResponseSurvivesACompaction(t *testing.T) {
	s := fill(t, startLimited(t), 1_000_000)
	want, stream := s.together(t, getStream), s.stall(t)
	deleted, err := s.client.Delete(s.ctx, "r/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	_, err = s.client.Compact(s.ctx, deleted.Header.Revision, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	var response pb.RangeResponse
	harness.Fatal(t, stream.RecvMsg(&response))
	harness.Equal(t, "pairs", digest(response.Kvs), want)
}

func TestSmallEntriesThatCopyMoreThanTheMemoryAreApplied(t *testing.T) {
	s := fill(t, startLimited(t), 1_000_000)
	s.together(t, slices.Repeat([]request{do(s.putAll(clientv3.WithIgnoreValue()))}, 6)...)
	want := s.hash(t)
	s.Kill(t)
	s.Restart(t)
	harness.Equal(t, "hash after a restart", s.hash(t), want)
}

func TestManyJSONClientsThatDoNotReadLeaveTheMemberServing(t *testing.T) {
	s := fill(t, startLimited(t), 10_000)
	const body = `{"key":"AA==","range_end":"AA==","limit":1000}`
	for range 600 {
		conn, err := net.Dial("tcp", s.Addr)
		harness.Fatal(t, err)
		defer conn.Close()
		fmt.Fprintf(conn, "POST /v3/kv/range HTTP/1.1\r\nHost: castd\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
		_, err = conn.Read(make([]byte, 1))
		harness.Fatal(t, err)
	}
	kvs, err := getStream(s)
	harness.Fatal(t, err)
	harness.Equal(t, "keys", len(kvs), s.keys)
}

func TestManyLargeJSONPutsWaitForTheirTurn(t *testing.T) {
	s := store{Server: startLimited(t)}
	body := fmt.Sprintf(`{"key":"YQ==","value":%q}`, strings.Repeat("AAAA", 333_333))
	put := func(s store) ([]*mvccpb.KeyValue, error) {
		reply, err := http.Post(s.URL()+"/v3/kv/put", "application/json", strings.NewReader(body))
		if err != nil {
			return nil, err
		}
		harness.Equal(t, "status", reply.StatusCode, http.StatusOK)
		return nil, reply.Body.Close()
	}
	s.together(t, slices.Repeat([]request{put}, 300)...)
}

func TestPutsLargerThanTheMemoryAreAppliedOrRefused(t *testing.T) {
	s, value := store{Server: startLimited(t)}, strings.Repeat("v", 1_000_000)
	ctx, client := harness.Context(t, 5*time.Minute), s.Client(t)
	put := func(store) ([]*mvccpb.KeyValue, error) {
		if _, err := client.Put(ctx, "k", value); !errors.Is(err, rpctypes.ErrTooManyRequests) {
			return nil, err
		}
		return nil, nil
	}
	s.together(t, slices.Repeat([]request{put}, 800)...)
	// Close to the limit, it is luck whether the kernel ends the member.
	if peak := s.PeakMemory(t); peak > limitBytes*3/4 {
		t.Errorf("the member took %d MiB of %d", peak>>20, limitBytes>>20)
	}
	_, err := client.Put(ctx, "k", value)
	harness.Fatal(t, err)
}

func TestLargePutsAtFullSpeedFitIntoLittleMemory(t *testing.T) {
	const limit = 192 << 20
	s, value := store{Server: startWithin(t, limit)}, strings.Repeat("v", 1_400_000)
	ctx, client := harness.Context(t, 5*time.Minute), s.Client(t)
	puts := func(store) ([]*mvccpb.KeyValue, error) {
		for n := range 40 {
			if _, err := client.Put(ctx, key(n), value); err != nil {
				return nil, err
			}
		}
		return nil, nil
	}
	s.together(t, slices.Repeat([]request{puts}, 8)...)
	if peak := s.PeakMemory(t); peak > limit*7/8 {
		t.Errorf("the member took %d MiB of %d", peak>>20, limit>>20)
	}
}

// The kernel would not take freed memory back while it is locked.
func TestMemoryMlockOnlyWarns(t *testing.T) {
	s := harness.StartAlone(t, "--memory-mlock")
	s.WaitForLog(t, "MemorySwapMax=0")
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", s.Pid()))
	harness.Fatal(t, err)
	harness.Matches(t, string(status), `VmLck:\s+0 kB`)
}
