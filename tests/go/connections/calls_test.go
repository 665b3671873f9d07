package connections

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"math/rand"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	grpcgzip "google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func TestGzipWorksForEachKindOfCall(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		ctx := harness.Context(t, testTimeout)
		conn := s.Conn(t, grpc.WithDefaultCallOptions(grpc.UseCompressor(grpcgzip.Name)))
		kv, leases := pb.NewKVClient(conn), pb.NewLeaseClient(conn)
		value := make([]byte, 1<<20)
		rand.New(rand.NewSource(1)).Read(value[:300_000])
		_, err := kv.Put(ctx, &pb.PutRequest{Key: key, Value: value})
		harness.Fatal(t, err)
		page := must(must(kv.RangeStream(ctx, rangeRequest)).Recv())
		harness.Equal(t, "the value is whole", bytes.Equal(page.RangeResponse.Kvs[0].Value, value), true)
		lease := must(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})).ID
		watches, renewals := must(pb.NewWatchClient(conn).Watch(ctx)), must(leases.LeaseKeepAlive(ctx))
		for range 3 {
			harness.Fatal(t, watches.Send(watchRequest))
			harness.Equal(t, "created", must(watches.Recv()).Created, true)
			harness.Fatal(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease}))
			harness.Equal(t, "lease", must(renewals.Recv()).ID, lease)
		}
	})
}

func compress(message []byte) []byte {
	var compressed bytes.Buffer
	writer := gzip.NewWriter(&compressed)
	writer.Name = "request"
	writer.Write(message)
	writer.Close()
	return compressed.Bytes()
}

func TestCompressedRequestsAreJudgedAsByEtcd(t *testing.T) {
	t.Parallel()
	const limit = 1000 + 512<<10
	flags := append([]string{"--max-request-bytes=1000"}, harness.FastFlags...)
	etcd, s := harness.StartReference(t, flags...), harness.StartAlone(t, flags...)
	harness.EachSeed(t, 100, func(t *testing.T, random *rand.Rand) {
		size := harness.Pick(random, 4, 100, 70_000, limit-1, limit, limit+1, 4*limit)
		message := must(proto.Marshal(&pb.RangeRequest{Key: make([]byte, size-4)}))
		whole, half := compress(message), len(message)/2
		body := harness.Pick(random,
			withPrefix(1, whole), withPrefix(1, whole), withPrefix(1, whole),
			withPrefix(1, slices.Concat(compress(message[:half]), compress(message[half:]))),
			withPrefix(1, whole[:random.Intn(len(whole)/8)]),
			withPrefix(1, slices.Concat(compress(key), []byte("no second member"))),
			withPrefix(0, must(proto.Marshal(rangeRequest))), withPrefix(2, whole),
			[]byte{0, 1, 0, 0, 0})
		encoding, frameBytes := harness.Pick(random, "gzip", "gzip", "gzip", "gzip", "identity", "zstd"), harness.Pick(random, 3, 16_000)
		outcome := func(s *harness.Server) string {
			c := connect(t, s)
			stream := c.open(pb.KV_Range_FullMethodName, "grpc-encoding", encoding)
			for frame := range slices.Chunk(body, frameBytes) {
				c.WriteData(stream, false, frame)
			}
			c.WriteData(stream, true, nil)
			status, text := c.end(stream)
			if status == "13" {
				return "malformed"
			}
			return status + " " + must(url.PathUnescape(text))
		}
		harness.Equal(t, fmt.Sprintf("%s, %d bytes, %.20x", encoding, size, body), outcome(s), outcome(etcd))
	})
}

func TestDecompressedRequestsShareTheMemoryOfLargeRequests(t *testing.T) {
	s := start(t)
	s.Kill(t)
	s.LimitMemory(t, 300<<20)
	s.Restart(t)
	// A call for a stream keeps its request until the client ends its side: 600 MB in all.
	c, request := connect(t, s), withPrefix(1, compress(must(proto.Marshal(&pb.RangeRequest{Key: make([]byte, 2_000_000)}))))
	var last uint32
	for range 300 {
		last = c.open(observePath, "grpc-encoding", "gzip")
		c.WriteData(last, false, request)
	}
	_, text := c.end(last)
	harness.Equal(t, "the last call", must(url.PathUnescape(text)), "etcdserver: too many requests")
	put(t, s)
}

func TestStalledRequestsEndWhenOthersNeedTheirMemory(t *testing.T) {
	t.Parallel()
	s := start(t)
	s.Kill(t)
	s.LimitMemory(t, 128<<20)
	s.Restart(t)
	c, request := connect(t, s), withPrefix(0, must(proto.Marshal(&pb.RangeRequest{Key: make([]byte, 1_000_000)})))
	var last uint32
	// Each request stalls within the window of its stream. Together they exceed the memory for requests.
	for range 100 {
		last = c.open(pb.KV_Range_FullMethodName)
		for frame := range slices.Chunk(request[:250_000], frameBytes) {
			c.WriteData(last, false, frame)
		}
	}
	c.end(last)
	kv := s.Client(t)
	harness.Eventually(t, 30*time.Second, "a large put is accepted", func() error {
		_, err := kv.Put(harness.Context(t, 10*time.Second), "k", strings.Repeat("v", 1_400_000))
		return err
	})
}

func TestWaitingCallsEndAtTheirTimeout(t *testing.T) {
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		// The name is the first field of all requests for locks and elections.
		c, name := connect(t, s), wrapperspb.String("l")
		c.waitForResponse(c.call("/v3lockpb.Lock/Lock", name))
		for method, request := range map[string]proto.Message{
			"/v3lockpb.Lock/Lock":                  name,
			"/v3electionpb.Election/Campaign":      name,
			"/v3electionpb.Election/Observe":       name,
			pb.Watch_Watch_FullMethodName:          watchRequest,
			pb.Lease_LeaseKeepAlive_FullMethodName: &pb.LeaseKeepAliveRequest{ID: 1},
		} {
			// etcd resets the stream. On a slow machine, the timeout can pass during a proposal.
			status, text := c.end(c.call(method, request, "grpc-timeout", "100m"))
			if status != "4" && status != "CANCEL" && !strings.Contains(text, "timed") {
				t.Errorf("%s: status %s, %s", method, status, text)
			}
		}
		kv, ctx := pb.NewKVClient(s.Conn(t)), harness.Context(t, testTimeout)
		harness.Eventually(t, testTimeout/2, "only the holder has a key", func() error {
			if count := must(kv.Range(ctx, &pb.RangeRequest{Key: []byte("l/"), RangeEnd: []byte("l0")})).Count; count != 1 {
				return fmt.Errorf("%d keys", count)
			}
			return nil
		})
		c.waitForResponse(c.call(pb.Watch_Watch_FullMethodName, watchRequest, "grpc-timeout", "99999999H"))
	})
}

func TestLargeMetadataIsAccepted(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		for size, count := range map[int]int{100: 1000, 100_000: 1, 250_000: 1} {
			pairs := slices.Repeat([]string{"baggage", strings.Repeat("~", size)}, count)
			ctx := metadata.AppendToOutgoingContext(harness.Context(t, testTimeout), pairs...)
			_, err := pb.NewMaintenanceClient(s.Conn(t)).Status(ctx, &pb.StatusRequest{})
			harness.Fatal(t, err)
		}
	})
}
