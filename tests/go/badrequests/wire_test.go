// Package badrequests sends invalid requests: malformed messages, strings that are not
// UTF-8, unknown methods, canceled streams. The server must return an error and
// continue to serve.
package badrequests

import (
	"bytes"
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

const testTimeout = 30 * time.Second

func TestMain(m *testing.M) { harness.Main(m) }

// rawCodec sends and receives messages as plain bytes.
type rawCodec struct{}

func (rawCodec) Marshal(v any) ([]byte, error) { return *v.(*[]byte), nil }

func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = bytes.Clone(data)
	return nil
}

func (rawCodec) Name() string { return "proto" }

type fixture struct {
	testing.TB
	ctx    context.Context
	server *harness.Server
	raw    *grpc.ClientConn
}

func sharedServer(t testing.TB) *fixture {
	s := harness.Shared(t)
	raw := s.Conn(t, grpc.WithDefaultCallOptions(grpc.ForceCodec(rawCodec{})))
	return &fixture{TB: t, ctx: harness.Context(t, testTimeout), server: s, raw: raw}
}

func (f *fixture) call(method string, request []byte) ([]byte, error) {
	var reply []byte
	err := f.raw.Invoke(f.ctx, method, &request, &reply)
	return reply, err
}

// checkServing checks that the server still answers a valid request.
func (f *fixture) checkServing() {
	f.Helper()
	_, err := pb.NewKVClient(f.server.Conn(f)).Range(f.ctx, &pb.RangeRequest{Key: []byte("still there")})
	harness.Fatal(f, err)
}

// field encodes a length-delimited protobuf field.
func field(number int, content string) []byte {
	return append([]byte{byte(number<<3 | 2), byte(len(content))}, content...)
}

func TestMalformedMessagesAreRejected(t *testing.T) {
	f := sharedServer(t)
	malformed := map[string][]byte{
		"length past the end": {0x0a, 0x7f, 'k'},
		"endless varint":      bytes.Repeat([]byte{0xff}, 40),
		"cut varint":          {0x18, 0x80},
		"field number 0":      {0x02, 0x01, 'k'},
		"wire type 7":         {0x0f, 0x01},
		"huge length":         {0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f},
		"end of group":        {0x0c},
		"text":                []byte("GET / HTTP/1.1\r\n\r\n"),
	}
	for _, method := range []string{"/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Txn", "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Maintenance/Status"} {
		for name, message := range malformed {
			t.Run(method+" "+name, func(t *testing.T) {
				_, err := f.call(method, message)
				code, text := harness.ErrorParts(err)
				if err == nil || code == codes.Unavailable || code == codes.DeadlineExceeded {
					t.Errorf("got %s %q, want an error about the message", code, text)
				}
				t.Logf("%s %q", code, text)
			})
		}
	}
	f.checkServing()
}

func TestStringsMustBeUTF8(t *testing.T) {
	f := sharedServer(t)
	f.server.RequireVersion(t, "3.7") // older versions do not check strings
	reply, err := f.call("/etcdserverpb.Auth/AuthEnable", nil)
	t.Logf("AuthEnable without root: %q %v", reply, err)
	bad := field(1, "\xff\xfe bad")
	_, err = f.call("/etcdserverpb.Cluster/MemberAdd", bad)
	code, text := harness.ErrorParts(err)
	if err == nil || code == codes.Unavailable {
		t.Errorf("a string that is not UTF-8: %s %q", code, text)
	}
	t.Logf("%s %q", code, text)
	_, err = f.call("/etcdserverpb.KV/Range", bad)
	harness.Fatal(t, err)
	f.checkServing()
}

func TestUnknownFieldsAreIgnored(t *testing.T) {
	f := sharedServer(t)
	unknown := append(field(1, "k"), 0xf8, 0x3f, 0x2a)    // field 1023, varint
	unknown = append(unknown, 0xfa, 0x3f, 0x02, 'h', 'i') // field 1023, bytes
	_, err := f.call("/etcdserverpb.KV/Range", unknown)
	harness.Fatal(t, err)
}

func TestLastOfRepeatedSingularFieldsCounts(t *testing.T) {
	f := sharedServer(t)
	put := append(append(field(1, "first"), field(1, "last")...), field(2, "v")...)
	_, err := f.call("/etcdserverpb.KV/Put", put)
	harness.Fatal(t, err)
	resp, err := pb.NewKVClient(f.server.Conn(t)).Range(f.ctx, &pb.RangeRequest{Key: []byte("last")})
	harness.Fatal(t, err)
	harness.Equal(t, "count", resp.Count, 1)
}

func TestUnknownMethodsAreUnimplemented(t *testing.T) {
	f := sharedServer(t)
	cases := map[string]string{
		"/etcdserverpb.KV/Nope": "unknown method Nope for service etcdserverpb.KV",
		"/nope.Service/Nope":    "unknown service nope.Service",
	}
	for method, text := range cases {
		_, err := f.call(method, nil)
		code, got := harness.ErrorParts(err)
		harness.Equal(t, method, code, codes.Unimplemented)
		if got != text {
			t.Logf("%s: text %q, etcd's is %q", method, got, text)
		}
	}
	f.checkServing()
}

func TestTooDeeplyNestedTxnIsRejected(t *testing.T) {
	f := sharedServer(t)
	for _, depth := range []int{40, 500, 5_000} {
		message := []byte{}
		for range depth {
			message = wrapTxn(message)
		}
		_, err := f.call("/etcdserverpb.KV/Txn", message)
		code, text := harness.ErrorParts(err)
		if code == codes.Unavailable || code == codes.DeadlineExceeded || (code == codes.OK) != (depth == 40) {
			t.Errorf("depth %d: %s %q", depth, code, text)
		}
		t.Logf("depth %d (%d bytes): %s %q", depth, len(message), code, text)
	}
	f.checkServing()
}

// wrapTxn encodes a txn whose only operation is the encoded txn inner.
func wrapTxn(inner []byte) []byte {
	op := append([]byte{4<<3 | 2}, append(varint(len(inner)), inner...)...)
	return append([]byte{2<<3 | 2}, append(varint(len(op)), op...)...)
}

func varint(n int) []byte {
	var out []byte
	for ; n >= 0x80; n >>= 7 {
		out = append(out, byte(n)|0x80)
	}
	return append(out, byte(n))
}

func TestUnknownEnumValuesAreIgnored(t *testing.T) {
	f := sharedServer(t)
	conn := f.server.Conn(t)
	kv := pb.NewKVClient(conn)
	unknown := func(target pb.Compare_CompareTarget, result pb.Compare_CompareResult) *pb.TxnRequest {
		return &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("enum"), Target: target, Result: result}}}
	}
	// A compare with an unknown operator or target succeeds.
	for _, req := range []*pb.TxnRequest{unknown(pb.Compare_VERSION, 77), unknown(77, pb.Compare_EQUAL), unknown(-1, -1)} {
		resp, err := kv.Txn(f.ctx, req)
		harness.Fatal(t, err)
		harness.Equal(t, "succeeded", resp.Succeeded, true)
	}
	stream, err := pb.NewWatchClient(conn).Watch(f.ctx)
	harness.Fatal(t, err)
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("enum"), Filters: []pb.WatchCreateRequest_FilterType{99}}}}))
	reply, err := stream.Recv()
	harness.Fatal(t, err)
	harness.Equal(t, "watch with an unknown filter is created", reply.Created && !reply.Canceled, true)
	f.checkServing()
}

// An unknown alarm action crashes etcd (up to 3.7) with a nil dereference.
func TestUnknownAlarmActionIsHarmless(t *testing.T) {
	f := sharedServer(t)
	if !f.server.IsCastd() {
		t.Skip("crashes etcd")
	}
	reply, err := pb.NewMaintenanceClient(f.server.Conn(t)).Alarm(f.ctx, &pb.AlarmRequest{Action: 77})
	code, text := harness.ErrorParts(err)
	if code == codes.Unavailable || code == codes.DeadlineExceeded || len(reply.GetAlarms()) != 0 {
		t.Errorf("%v, %s %q", reply, code, text)
	}
	f.checkServing()
}

func TestCompareWithValueOfAnotherTargetUsesZero(t *testing.T) {
	f := sharedServer(t)
	kv := pb.NewKVClient(f.server.Conn(t))
	key := []byte(harness.Prefix(t))
	_, err := kv.Put(f.ctx, &pb.PutRequest{Key: key, Value: []byte("v")})
	harness.Fatal(t, err)
	for target, want := range map[pb.Compare_CompareTarget]bool{pb.Compare_VERSION: false, pb.Compare_LEASE: true} {
		resp, err := kv.Txn(f.ctx, &pb.TxnRequest{Compare: []*pb.Compare{{
			Key: key, Target: target, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_Value{Value: []byte("1")}}}})
		harness.Fatal(t, err)
		harness.Equal(t, target.String(), resp.Succeeded, want)
	}
}

func TestUnusedMetadataIsIgnored(t *testing.T) {
	f := sharedServer(t)
	kv := pb.NewKVClient(f.server.Conn(t))
	with := func(pairs ...string) error {
		_, err := kv.Range(metadata.AppendToOutgoingContext(f.ctx, pairs...), &pb.RangeRequest{Key: []byte("a")})
		return err
	}
	harness.Fatal(t, with("hasleader", "true"))
	harness.Fatal(t, with("hasleader", "nonsense"))
	harness.Fatal(t, with("client-api-version", "3.7.1"))
	if !f.server.IsOlderThan("3.6") { // older versions check tokens even without auth
		harness.Fatal(t, with("token", "unused"))
		harness.Fatal(t, with("authorization", "Bearer nothing"))
	}
	harness.Fatal(t, with("x-anything", strings.Repeat("y", 4000)))
}

func TestServerSurvivesNonHTTPConnections(t *testing.T) {
	f := sharedServer(t)
	for _, garbage := range []string{"\x00\x01\x02\x03", "\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + strings.Repeat("\xff", 200), "GET\r\n\r\n", strings.Repeat("A", 100_000)} {
		conn, err := net.DialTimeout("tcp", f.server.Addr, time.Second)
		harness.Fatal(t, err)
		_, _ = conn.Write([]byte(garbage))
		_ = conn.SetReadDeadline(time.Now().Add(200 * time.Millisecond))
		buffer := make([]byte, 256)
		n, _ := conn.Read(buffer)
		t.Logf("%.12q: %d bytes back", garbage, n)
		_ = conn.Close()
	}
	f.checkServing()
}

func TestIdleConnectionsDoNotBlockOthers(t *testing.T) {
	f := sharedServer(t)
	for range 200 {
		conn, err := net.DialTimeout("tcp", f.server.Addr, 5*time.Second)
		harness.Fatal(t, err)
		defer conn.Close()
	}
	f.checkServing()
}
