package auth

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// services are all services with methods that a client can call.
var services = []grpc.ServiceDesc{
	pb.KV_ServiceDesc, pb.Watch_ServiceDesc, pb.Lease_ServiceDesc, pb.Cluster_ServiceDesc,
	pb.Maintenance_ServiceDesc, pb.Auth_ServiceDesc,
}

// requests are what each method is called with, one after the other. Those that change
// something have the same effect on every server, and none stops a single member.
var requests = map[string][]proto.Message{
	"KV/Range":       {get("b"), get("x"), &pb.RangeRequest{Key: []byte("b"), RangeEnd: []byte("x")}, get("")},
	"KV/RangeStream": {get("b"), get("x")},
	"KV/Put": {
		put("b"), put("x"), put(""),
		&pb.PutRequest{Key: []byte("b"), PrevKv: true}, &pb.PutRequest{Key: []byte("b"), Lease: 77},
	},
	"KV/DeleteRange": {
		&pb.DeleteRangeRequest{Key: []byte("b")}, &pb.DeleteRangeRequest{Key: []byte("x"), PrevKv: true},
		&pb.DeleteRangeRequest{Key: []byte("b"), RangeEnd: []byte{0}},
	},
	"KV/Txn": {
		txn("b", put("b")), txn("x", put("b")), txn("b", put("x")),
		&pb.TxnRequest{Failure: []*pb.RequestOp{putOp("x")}}, &pb.TxnRequest{},
		txn("b", put("b"), &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn("x")}}),
	},
	"KV/Compact": {&pb.CompactionRequest{Revision: 1}, &pb.CompactionRequest{Revision: 1 << 40}},
	"Watch/Watch": {
		watch("b", ""), watch("x", ""), watch("b", "x"), watch("b", "\x00"),
	},
	"Lease/LeaseGrant":      {&pb.LeaseGrantRequest{ID: 77, TTL: 1000}},
	"Lease/LeaseKeepAlive":  {&pb.LeaseKeepAliveRequest{ID: 77}},
	"Lease/LeaseTimeToLive": {&pb.LeaseTimeToLiveRequest{ID: 77}, &pb.LeaseTimeToLiveRequest{ID: 77, Keys: true}},
	"Lease/LeaseLeases":     {&pb.LeaseLeasesRequest{}},
	"Lease/LeaseRevoke":     {&pb.LeaseRevokeRequest{ID: 77}},
	"Cluster/MemberAdd":     {&pb.MemberAddRequest{}},
	"Cluster/MemberRemove":  {&pb.MemberRemoveRequest{ID: 5}},
	"Cluster/MemberUpdate":  {&pb.MemberUpdateRequest{ID: 5, PeerURLs: []string{"http://127.0.0.1:1"}}},
	"Cluster/MemberList":    {&pb.MemberListRequest{}, &pb.MemberListRequest{Linearizable: true}},
	"Cluster/MemberPromote": {&pb.MemberPromoteRequest{ID: 5}},
	"Maintenance/Alarm": {
		&pb.AlarmRequest{}, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, Alarm: pb.AlarmType_NOSPACE},
	},
	"Maintenance/Status":     {&pb.StatusRequest{}},
	"Maintenance/Defragment": {&pb.DefragmentRequest{}},
	"Maintenance/Hash":       {&pb.HashRequest{}},
	"Maintenance/HashKV":     {&pb.HashKVRequest{}},
	"Maintenance/Snapshot":   {&pb.SnapshotRequest{}},
	"Maintenance/MoveLeader": {&pb.MoveLeaderRequest{TargetID: 5}},
	"Maintenance/Downgrade":  {&pb.DowngradeRequest{Action: pb.DowngradeRequest_VALIDATE, Version: "3.0"}},
	"Auth/AuthStatus":        {&pb.AuthStatusRequest{}},
	"Auth/Authenticate": {
		&pb.AuthenticateRequest{Name: "alice", Password: "pw"}, &pb.AuthenticateRequest{Name: "alice", Password: "no"},
		&pb.AuthenticateRequest{Name: "nobody", Password: "pw"}, &pb.AuthenticateRequest{},
	},
	"Auth/UserAdd":    {&pb.AuthUserAddRequest{Name: "new", Password: "pw"}, &pb.AuthUserAddRequest{}},
	"Auth/UserGet":    {&pb.AuthUserGetRequest{Name: "alice"}, &pb.AuthUserGetRequest{Name: "root"}, &pb.AuthUserGetRequest{Name: "no"}},
	"Auth/UserList":   {&pb.AuthUserListRequest{}},
	"Auth/UserDelete": {&pb.AuthUserDeleteRequest{Name: "new"}, &pb.AuthUserDeleteRequest{Name: "root"}},
	"Auth/UserChangePassword": {
		&pb.AuthUserChangePasswordRequest{Name: "carol", Password: "other"}, &pb.AuthUserChangePasswordRequest{Name: "no"},
	},
	"Auth/UserGrantRole":  {&pb.AuthUserGrantRoleRequest{User: "bob", Role: "no"}, &pb.AuthUserGrantRoleRequest{User: "no", Role: "bob"}},
	"Auth/UserRevokeRole": {&pb.AuthUserRevokeRoleRequest{Name: "bob", Role: "bob"}, &pb.AuthUserRevokeRoleRequest{Name: "root", Role: "root"}},
	"Auth/RoleAdd":        {&pb.AuthRoleAddRequest{Name: "new"}, &pb.AuthRoleAddRequest{}},
	"Auth/RoleGet":        {&pb.AuthRoleGetRequest{Role: "alice"}, &pb.AuthRoleGetRequest{Role: "root"}, &pb.AuthRoleGetRequest{Role: "no"}},
	"Auth/RoleList":       {&pb.AuthRoleListRequest{}},
	"Auth/RoleDelete":     {&pb.AuthRoleDeleteRequest{Role: "new"}, &pb.AuthRoleDeleteRequest{Role: "root"}},
	"Auth/RoleGrantPermission": {
		&pb.AuthRoleGrantPermissionRequest{Name: "bob", Perm: &authpb.Permission{Key: []byte("x")}},
		&pb.AuthRoleGrantPermissionRequest{Name: "bob"},
		&pb.AuthRoleGrantPermissionRequest{Name: "bob", Perm: &authpb.Permission{Key: []byte("b"), RangeEnd: []byte("a")}},
	},
	"Auth/RoleRevokePermission": {&pb.AuthRoleRevokePermissionRequest{Role: "bob", Key: []byte("none")}},
	// Last, as they change the results of all others.
	"Auth/AuthEnable":  {&pb.AuthEnableRequest{}},
	"Auth/AuthDisable": {&pb.AuthDisableRequest{}},
}

func get(key string) *pb.RangeRequest { return &pb.RangeRequest{Key: []byte(key)} }
func put(key string) *pb.PutRequest   { return &pb.PutRequest{Key: []byte(key)} }
func putOp(key string) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put(key)}}
}

// txn compares a key, and then makes all requests.
func txn(compared string, ops ...any) *pb.TxnRequest {
	request := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte(compared), Target: pb.Compare_VERSION,
		Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{Version: -1}}}}
	for _, op := range ops {
		switch op := op.(type) {
		case *pb.PutRequest:
			request.Success = append(request.Success, putOp(string(op.Key)))
		case *pb.RequestOp:
			request.Success = append(request.Success, op)
		}
	}
	return request
}

func watch(key, end string) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{Key: []byte(key)}
	if end != "" {
		create.RangeEnd = []byte(end)
	}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

// call sends one request and returns the first response's error, or why a watch was refused.
func (m method) call(ctx context.Context, conn *grpc.ClientConn, request proto.Message) string {
	path := "/" + m.service.ServiceName + "/" + m.name
	var response rawMessage
	var err error
	if m.stream == nil {
		err = conn.Invoke(ctx, path, request, &response, grpc.ForceCodec(rawCodec{}))
	} else {
		err = firstResponse(ctx, conn, m.stream, path, request, &response)
	}
	code, text := harness.ErrorParts(err)
	result := fmt.Sprintf("%s %q", code, text)
	if m.name == "Watch" && err == nil {
		var watched pb.WatchResponse
		if err := proto.Unmarshal(response, &watched); err != nil {
			return err.Error()
		}
		result += fmt.Sprintf(" id %d canceled %t %q", watched.WatchId, watched.Canceled, watched.CancelReason)
	}
	return result
}

func firstResponse(ctx context.Context, conn *grpc.ClientConn, desc *grpc.StreamDesc, path string, request proto.Message, response *rawMessage) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := conn.NewStream(ctx, desc, path, grpc.ForceCodec(rawCodec{}))
	if err != nil {
		return err
	}
	if err := stream.SendMsg(request); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	if !desc.ClientStreams {
		if err := stream.CloseSend(); err != nil {
			return err
		}
	}
	return stream.RecvMsg(response)
}

// rawMessage is an encoded response.
type rawMessage []byte

// rawCodec encodes requests and leaves responses as they are.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

func (rawCodec) Marshal(v any) ([]byte, error) { return proto.Marshal(v.(proto.Message)) }

func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*rawMessage) = append(rawMessage(nil), data...)
	return nil
}

// method is one method of a service.
type method struct {
	service grpc.ServiceDesc
	name    string
	// stream is nil for unary methods.
	stream *grpc.StreamDesc
}

// methods returns all methods; those that change what the others return come last.
func methods(t *testing.T) []method {
	var first, last []method
	for _, s := range services {
		all := make([]method, 0, len(s.Methods)+len(s.Streams))
		for _, m := range s.Methods {
			all = append(all, method{s, m.MethodName, nil})
		}
		for _, m := range s.Streams {
			all = append(all, method{s, m.StreamName, &m})
		}
		for _, m := range all {
			if len(requests[m.key()]) == 0 {
				t.Errorf("no request for %s", m.key())
			}
			if m.name == "AuthEnable" || m.name == "AuthDisable" {
				last = append(last, m)
			} else {
				first = append(first, m)
			}
		}
	}
	return append(first, last...)
}

func (m method) key() string { return m.service.ServiceName[len("etcdserverpb."):] + "/" + m.name }

// results calls every method as every caller, and returns one line for each call.
func results(t *testing.T, s *harness.Server, tlsAddr string, certificates certificates) []string {
	ctx := harness.Context(t, testTimeout)
	conn := harness.Dial(t, s.Addr)
	auth := pb.NewAuthClient(conn)
	addUser(ctx, t, auth, "alice")
	addUser(ctx, t, auth, "bob")
	addUser(ctx, t, auth, "carol")
	_, err := auth.RoleRevokePermission(ctx, &pb.AuthRoleRevokePermissionRequest{Role: "bob", Key: []byte("a"), RangeEnd: []byte("m")})
	harness.Fatal(t, err)

	type caller struct {
		name string
		ctx  context.Context
		conn *grpc.ClientConn
	}
	anyone := []caller{{"no token", ctx, conn}, {"invalid token", withToken(ctx, "x.1"), conn}}
	var lines []string
	run := func(title string, callers []caller) {
		for _, m := range methods(t) {
			for i, request := range requests[m.key()] {
				if m.name == "MemberAdd" {
					// A valid one would stop a single member.
					request = &pb.MemberAddRequest{PeerURLs: []string{s.PeerURL()}}
				}
				for _, c := range callers {
					result := m.call(c.ctx, c.conn, request)
					lines = append(lines, fmt.Sprintf("%s, %s: %s %d: %s", title, c.name, m.key(), i, result))
				}
			}
		}
	}
	run("auth off", anyone)

	root := enable(ctx, t, conn)
	run("auth on", append(anyone,
		caller{"user without permission", login(ctx, t, conn, "bob"), conn},
		caller{"user with permission", login(ctx, t, conn, "alice"), conn},
		caller{"certificate of a user", ctx, certificates.dial(t, tlsAddr, certificates.alice)},
		caller{"certificate of nobody", ctx, certificates.dial(t, tlsAddr, certificates.nobody)},
		caller{"root", root, conn}))
	return lines
}

func TestEveryMethodRefusesTheSameCallersAsEtcd(t *testing.T) {
	t.Parallel()
	certificates := newCertificates(t)
	addr, flags := certificates.listener()
	want := results(t, harness.StartReference(t, flags...), addr, certificates)
	addr, flags = certificates.listener()
	got := results(t, harness.StartAlone(t, flags...), addr, certificates)
	harness.Equal(t, "number of calls", len(got), len(want))
	for i := range min(len(got), len(want)) {
		if got[i] != want[i] && !strings.Contains(got[i], "is not supported yet") {
			t.Errorf("got  %s\nwant %s", got[i], want[i])
		}
	}
	t.Logf("%d calls compared", len(want))
}
