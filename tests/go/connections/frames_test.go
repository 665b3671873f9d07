package connections

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

const (
	frameBytes  = 16 << 10
	observePath = "/v3electionpb.Election/Observe"
	// resumableHeader is castd's own, and is listed in DIFFERENCES.md.
	resumableHeader = "castd-resumable-created"
)

// A transcript describes the frames of one stream, without the content of its responses.
type transcript struct {
	*client
	stream uint32
	lines  []string
	// unread is the start of a response, and sizes are the sizes of its frames.
	unread    []byte
	sizes     []int
	responses [][]byte
	hasEnded  bool
}

func record(c *client, stream uint32) *transcript {
	c.flush()
	return &transcript{client: c, stream: stream}
}

func (r *transcript) add(frame http2.Frame) {
	switch frame := frame.(type) {
	case *http2.MetaHeadersFrame:
		var fields []string
		for _, field := range frame.Fields {
			if field.Name != resumableHeader {
				fields = append(fields, field.Name+": "+field.Value)
			}
		}
		r.hasEnded = frame.StreamEnded()
		r.lines = append(r.lines, fmt.Sprintf("headers %q, last: %v", fields, r.hasEnded))
	case *http2.DataFrame:
		r.addData(frame.Data())
	case *http2.RSTStreamFrame:
		r.hasEnded = true
		r.lines = append(r.lines, "reset "+frame.ErrCode.String())
	}
}

func (r *transcript) addData(data []byte) {
	r.unread = append(r.unread, data...)
	r.sizes = append(r.sizes, len(data))
	for len(r.unread) >= 5 {
		end := 5 + int(binary.BigEndian.Uint32(r.unread[1:]))
		if len(r.unread) < end {
			return
		}
		r.responses = append(r.responses, r.unread[5:end])
		r.unread = r.unread[end:]
		isShort := func(size int) bool { return size != frameBytes }
		line := "responses in their own frames"
		if len(r.unread) > 0 || slices.ContainsFunc(r.sizes[:len(r.sizes)-1], isShort) {
			line = "responses in shared or short frames"
		}
		// The number of responses can depend on timing, and on the size of a backup.
		if !slices.Contains(r.lines, line) {
			r.lines = append(r.lines, line)
		}
		r.sizes = []int{len(r.unread)}
	}
	if len(r.unread) == 0 {
		r.sizes = nil
	}
}

// until reads until the condition holds or the stream has ended.
func (r *transcript) until(isDone func() bool) *transcript {
	r.flush()
	for !r.hasEnded && !isDone() {
		r.add(r.next(r.stream))
	}
	return r
}

func (r *transcript) untilEnd() *transcript { return r.until(func() bool { return false }) }

func (r *transcript) untilResponses(count int) *transcript {
	return r.until(func() bool { return len(r.responses) >= count })
}

// during records the frames that arrive while a few further calls are answered.
func (r *transcript) during(what string) *transcript {
	for range 20 {
		other := r.call(pb.KV_Range_FullMethodName, rangeRequest)
		r.flush()
		for hasEnded := false; !hasEnded; {
			frame := must(r.ReadFrame())
			if frame.Header().StreamID == r.stream {
				r.add(frame)
			}
			headers, isHeaders := frame.(*http2.MetaHeadersFrame)
			hasEnded = isHeaders && headers.StreamID == other && headers.StreamEnded()
		}
	}
	r.lines = append(r.lines, what)
	return r
}

func (r *transcript) send(request proto.Message) {
	r.WriteData(r.stream, false, withPrefix(0, must(proto.Marshal(request))))
}

// write makes a put on its own connection.
func write(t *testing.T, s *harness.Server, key string, valueBytes int) {
	request := &pb.PutRequest{Key: []byte(key), Value: make([]byte, valueBytes)}
	must(pb.NewKVClient(s.Conn(t)).Put(harness.Context(t, testTimeout), request))
}

func watchOf(key string) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{Key: []byte(key)}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

type exchange func(t *testing.T, s *harness.Server, c *client) *transcript

func wholeCall(method string, request proto.Message, metadata ...string) exchange {
	return func(_ *testing.T, _ *harness.Server, c *client) *transcript {
		return record(c, c.call(method, request, metadata...)).untilEnd()
	}
}

func readOf(method string, valueBytes int) exchange {
	return func(t *testing.T, s *harness.Server, c *client) *transcript {
		name := fmt.Sprint("read", valueBytes)
		write(t, s, name, valueBytes)
		return record(c, c.call(method, &pb.RangeRequest{Key: []byte(name)})).untilEnd()
	}
}

func eventsOf(valueBytes int) exchange {
	return func(t *testing.T, s *harness.Server, c *client) *transcript {
		const watchers = 20
		name := fmt.Sprint("events", valueBytes)
		r := record(c, c.call(pb.Watch_Watch_FullMethodName, watchOf(name)))
		for range watchers - 1 {
			r.send(watchOf(name))
		}
		r.untilResponses(watchers)
		// etcd's proxy may report a watch before the member has it.
		r.during("created")
		write(t, s, name, valueBytes)
		return r.untilResponses(2 * watchers)
	}
}

func withContentType(contentType string) exchange {
	return func(_ *testing.T, _ *harness.Server, c *client) *transcript {
		c.contentType = contentType
		return record(c, c.call(pb.KV_Range_FullMethodName, rangeRequest)).untilEnd()
	}
}

func withBody(method string, isLast bool, body ...[]byte) exchange {
	return func(_ *testing.T, _ *harness.Server, c *client) *transcript {
		stream := c.open(method)
		c.WriteData(stream, isLast, bytes.Join(body, nil))
		return record(c, stream).untilEnd()
	}
}

func exchanges() map[string]exchange {
	request := withPrefix(0, must(proto.Marshal(rangeRequest)))
	future := &pb.RangeRequest{Key: key, Revision: 1 << 40}
	all := map[string]exchange{
		"put":                       wholeCall(pb.KV_Put_FullMethodName, &pb.PutRequest{Key: key}),
		"put with an unknown lease": wholeCall(pb.KV_Put_FullMethodName, &pb.PutRequest{Key: key, Lease: 7}),
		"range without a key":       wholeCall(pb.KV_Range_FullMethodName, &pb.RangeRequest{}),
		"range in the future":       wholeCall(pb.KV_Range_FullMethodName, future),
		"status":                    wholeCall(pb.Maintenance_Status_FullMethodName, &pb.StatusRequest{}),
		"unknown user":              wholeCall(pb.Auth_UserGet_FullMethodName, &pb.AuthUserGetRequest{Name: "nobody"}),
		"unknown method":            wholeCall(`/etcdserverpb.KV/a"b{c}%20~`, rangeRequest),
		"unknown service":           wholeCall("/a.B/C", rangeRequest),
		"unknown encoding":          wholeCall(pb.KV_Range_FullMethodName, rangeRequest, "grpc-encoding", "zstd"),
		"accepted encodings":        wholeCall(pb.KV_Range_FullMethodName, rangeRequest, "grpc-accept-encoding", "gzip,identity"),
		"invalid timeout":           wholeCall(pb.KV_Range_FullMethodName, rangeRequest, "grpc-timeout", "soon"),
		"content type with proto":   withContentType("application/grpc+proto"),
		"no request":                withBody(pb.KV_Range_FullMethodName, true),
		"two requests":              withBody(pb.KV_Range_FullMethodName, true, request, request),
		"request without an end":    withBody(pb.KV_Range_FullMethodName, false, request),
		"request above the limit":   withBody(pb.KV_Range_FullMethodName, false, []byte{0, 1, 0, 0, 0}),
		"health":                    wholeCall(healthpb.Health_Check_FullMethodName, &healthpb.HealthCheckRequest{}),
		"health of no service":      wholeCall(healthpb.Health_Check_FullMethodName, &healthpb.HealthCheckRequest{Service: "x"}),
		"health list":               wholeCall(healthpb.Health_List_FullMethodName, &healthpb.HealthListRequest{}),
		"backup":                    wholeCall(pb.Maintenance_Snapshot_FullMethodName, &pb.SnapshotRequest{}),
		"range stream":              readOf(pb.KV_RangeStream_FullMethodName, 40_000),
		"range stream, future":      wholeCall(pb.KV_RangeStream_FullMethodName, future),
		"range stream, no request":  withBody(pb.KV_RangeStream_FullMethodName, true),
		"health watch": func(_ *testing.T, _ *harness.Server, c *client) *transcript {
			return record(c, c.call(healthpb.Health_Watch_FullMethodName, &healthpb.HealthCheckRequest{})).untilResponses(1)
		},
		"observe": func(t *testing.T, s *harness.Server, c *client) *transcript {
			// The name is the first field of the request.
			r := record(c, c.call(observePath, wrapperspb.String("election"))).during("no leader yet")
			write(t, s, "election/1", 10)
			return r.untilResponses(1)
		},
		"keep-alives": func(t *testing.T, s *harness.Server, c *client) *transcript {
			const leases = 20
			r := record(c, c.open(pb.Lease_LeaseKeepAlive_FullMethodName))
			for range leases {
				lease := must(pb.NewLeaseClient(s.Conn(t)).LeaseGrant(harness.Context(t, testTimeout), &pb.LeaseGrantRequest{TTL: 600}))
				r.send(&pb.LeaseKeepAliveRequest{ID: lease.ID})
			}
			r.untilResponses(leases)
			r.WriteData(r.stream, true, nil)
			return r.untilEnd()
		},
		"watch request above the limit": func(_ *testing.T, _ *harness.Server, c *client) *transcript {
			r := record(c, c.watch())
			r.WriteData(r.stream, false, []byte{0, 1, 0, 0, 0})
			return r.untilEnd()
		},
	}
	// At and around a frame, and the sizes from which castd sends values without a copy, or in pieces.
	for _, size := range []int{10, 4000, 4500, frameBytes - 80, frameBytes, 140_000, 1_200_000} {
		all[fmt.Sprint("range of ", size)] = readOf(pb.KV_Range_FullMethodName, size)
		all[fmt.Sprint("events of ", size)] = eventsOf(size)
	}
	return all
}

// connectWithRoom returns a client whose windows never split a frame.
func connectWithRoom(t *testing.T, s *harness.Server) *client {
	c := connect(t, s)
	c.WriteSettings(http2.Setting{ID: http2.SettingInitialWindowSize, Val: 1 << 30})
	return c
}

// ownAnswers are the listed differences for invalid calls, each with a part of castd's frames.
var ownAnswers = map[string]string{
	"invalid timeout":          "grpc-status: 0",
	"no request":               `"grpc-status: 13" "grpc-message: Missing request message."], last: true`,
	"two requests":             `"grpc-status: 13" "grpc-message: More than one request message."], last: true`,
	"range stream, no request": `"grpc-status: 13" "grpc-message: Missing request message."], last: true`,
}

// passedOn are the calls that castd's proxy answers as a member does, unlike etcd's proxy.
var passedOn = []string{
	"health", "health list", "health of no service", "health watch", "range stream", "range stream, future",
	"put with an unknown lease", "range in the future", "range without a key",
	"request above the limit", "watch request above the limit", "keep-alives",
}

// compareFrames runs all exchanges with a server, and with the etcd that judges each.
func compareFrames(t *testing.T, s *harness.Server, judge func(name string) *harness.Server) {
	for name, exchange := range exchanges() {
		t.Run(name, func(t *testing.T) {
			frames := func(s *harness.Server) string {
				return strings.Join(exchange(t, s, connectWithRoom(t, s)).lines, "\n     ")
			}
			if part, isOwn := ownAnswers[name]; isOwn && s.IsCastd() {
				harness.Matches(t, frames(s), regexp.QuoteMeta(part))
			} else {
				harness.Equal(t, "frames", frames(s), frames(judge(name)))
			}
		})
	}
}

func TestFramesOfAMemberAreThoseOfEtcd(t *testing.T) {
	t.Parallel()
	etcd := harness.StartReference(t, harness.FastFlags...)
	compareFrames(t, start(t), func(string) *harness.Server { return etcd })
}

func TestFramesOfTheProxyAreThoseOfEtcd(t *testing.T) {
	t.Parallel()
	etcd := harness.StartReference(t, harness.FastFlags...)
	s, proxy := start(t).StartOwnProxy(t), etcd.StartOwnProxy(t)
	compareFrames(t, s, func(name string) *harness.Server {
		if s.IsCastd() && slices.Contains(passedOn, name) {
			return etcd
		}
		return proxy
	})
}

func TestEarlyHeadersAreForLibrariesAndStreamsOfRequests(t *testing.T) {
	t.Parallel()
	onMemberAndProxy(t, func(t *testing.T, s *harness.Server) {
		c, election := connect(t, s), wrapperspb.String("election")
		wantHeaders := func(stream uint32) {
			c.flush()
			harness.Equal(t, "the first frame", c.next(stream).Header().Type, http2.FrameHeaders)
		}
		wantHeaders(c.open(pb.Watch_Watch_FullMethodName))
		wantHeaders(c.open(pb.Lease_LeaseKeepAlive_FullMethodName))
		for _, agent := range []string{"grpc-go/1.82.1", "my-program/1 tonic/0.14.2", "grpc-python/1.70.0 grpc-c/45.0.0 (linux; chttp2)",
			"grpc-java-netty/1.70.0", "grpc-node-js/1.12.0", "grpc-dotnet/2.67.0 (.NET 8.0)"} {
			wantHeaders(c.call(observePath, election, "user-agent", agent))
		}
		// These libraries are not gRPC's own.
		for _, agent := range []string{"grpc-erlang/0.9.2", "grpc-elixir/0.9.0", "mint/1.6.2"} {
			r := record(c, c.call(observePath, election, "user-agent", agent)).during("no leader yet")
			harness.Equal(t, agent, r.lines[0], "no leader yet")
		}
	})
}

func TestHealthListIsThatOfEtcd(t *testing.T) {
	t.Parallel()
	list := func(s *harness.Server) *healthpb.HealthListResponse {
		return must(healthpb.NewHealthClient(s.Conn(t)).List(harness.Context(t, testTimeout), &healthpb.HealthListRequest{}))
	}
	got, want := list(start(t)), list(harness.StartReference(t, harness.FastFlags...))
	if !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
