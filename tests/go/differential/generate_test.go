package differential

import (
	"bytes"
	"fmt"
	"math"
	"math/rand"
	"strings"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const (
	// Numbers near now stand for revisions near the store's, so that steps stay valid when others are removed.
	now = 1_000_000
	// In a name, invalidMark is sent as bytes that are not UTF-8.
	invalidMark = "~~~"
	password    = "secret"
	// requestBytes is the limit of both servers.
	requestBytes = 400_000
)

// longLeases are the ids of the leases that outlive a test.
var longLeases = []int64{1, 2, -1, math.MaxInt64, math.MinInt64}

// step is one request of a user.
type step struct {
	user    string
	method  string
	request proto.Message
}

func (s step) String() string {
	return fmt.Sprintf("%q %s {%s}", s.user, s.method, shorten(fmt.Sprint(s.request)))
}

type generator struct{ *rand.Rand }

func (g generator) oneIn(n int) bool { return g.Intn(n) == 0 }

// mostly returns usual, and once in n times one of the rare values.
func mostly[T any](g generator, n int, usual T, rare ...T) T {
	if g.oneIn(n) {
		return harness.Pick(g.Rand, rare...)
	}
	return usual
}

// key returns one of fewer than twelve keys: up to that number, the order of ties is etcd's.
func (g generator) key() []byte {
	return []byte(mostly(g, 12, harness.Pick(g.Rand, "a", "b", "c", "d"), "", "\x00", "\xff", "a\x00", strings.Repeat("k", 40_000)))
}

func (g generator) end() []byte {
	return []byte(mostly(g, 2, "", "\x00", "\x00", "a", "c", "e", "\xff"))
}

func (g generator) value() []byte {
	size := mostly(g, 8, 1, 0, 127, 128, 16_300, 16_400, 100_000, 270_000)
	return bytes.Repeat([]byte{harness.Pick[byte](g.Rand, 'x', 'y', 'z')}, size)
}

func (g generator) number() int64 {
	return harness.Pick[int64](g.Rand, 0, 1, 2, 3, -1, -2, now, now, now-1, now-3, now+1, math.MaxInt64, math.MinInt64)
}

func (g generator) enum(count int) int32 {
	return mostly(g, 25, int32(g.Intn(count)), int32(count), -1, math.MaxInt32)
}

func (g generator) lease() int64 { return mostly(g, 3, 1, longLeases...) }

func (g generator) name() string {
	return mostly(g, 3, "ann", "root", "bob", "bob", "", "ä\x00\n", invalidMark, strings.Repeat("n", 32_768), strings.Repeat("n", 32_769))
}

func (g generator) read() *pb.RangeRequest {
	bound := func() int64 { return mostly(g, 12, 0, g.number()) }
	return &pb.RangeRequest{
		Key: g.key(), RangeEnd: g.end(), Limit: mostly(g, 3, 0, g.number()), Revision: mostly(g, 4, 0, g.number()),
		SortOrder: pb.RangeRequest_SortOrder(g.enum(3)), SortTarget: pb.RangeRequest_SortTarget(g.enum(5)),
		Serializable: g.oneIn(2), KeysOnly: g.oneIn(5), CountOnly: g.oneIn(8),
		MinModRevision: bound(), MaxModRevision: bound(), MinCreateRevision: bound(), MaxCreateRevision: bound(),
	}
}

func (g generator) put() *pb.PutRequest {
	put := &pb.PutRequest{Key: g.key(), Lease: mostly(g, 5, 0, g.lease()), PrevKv: g.oneIn(2), IgnoreValue: g.oneIn(6), IgnoreLease: g.oneIn(8)}
	if !put.IgnoreValue || g.oneIn(10) {
		put.Value = g.value()
	}
	return put
}

func (g generator) deletion() *pb.DeleteRangeRequest {
	return &pb.DeleteRangeRequest{Key: g.key(), RangeEnd: g.end(), PrevKv: g.oneIn(2)}
}

func (g generator) compare() *pb.Compare {
	c := harness.Pick(g.Rand, &pb.Compare{},
		&pb.Compare{TargetUnion: &pb.Compare_Version{Version: g.number()}},
		&pb.Compare{Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: g.number()}},
		&pb.Compare{Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{ModRevision: g.number()}},
		&pb.Compare{Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: g.value()}},
		&pb.Compare{Target: pb.Compare_LEASE, TargetUnion: &pb.Compare_Lease{Lease: g.lease()}})
	c.Key, c.RangeEnd, c.Result = g.key(), g.end(), pb.Compare_CompareResult(g.enum(4))
	c.Target = mostly(g, 4, c.Target, pb.Compare_CompareTarget(g.enum(5)))
	return c
}

func op(request proto.Message) *pb.RequestOp {
	switch request := request.(type) {
	case *pb.RangeRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: request}}
	case *pb.PutRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: request}}
	case *pb.DeleteRangeRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: request}}
	case *pb.TxnRequest:
		return &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: request}}
	}
	return &pb.RequestOp{}
}

func (g generator) ops(most int) (ops []*pb.RequestOp) {
	for range g.Intn(most + 1) {
		request := harness.Pick[proto.Message](g.Rand, g.read(), g.read(), g.put(), g.put(), g.deletion())
		if g.oneIn(8) {
			request = g.txn()
		}
		ops = append(ops, op(mostly(g, 80, request, nil)))
	}
	return ops
}

func (g generator) txn() *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: g.ops(3), Failure: g.ops(2)}
	for range g.Intn(3) {
		txn.Compare = append(txn.Compare, g.compare())
	}
	return txn
}

// txnAtLimit returns a transaction that is about as deep or as long as one of the servers allows.
func (g generator) txnAtLimit() *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: g.ops(1)}
	if g.oneIn(2) {
		for range harness.Pick(g.Rand, 47, 48, 49, 50, 51, 60, 127, 128, 129) {
			txn = &pb.TxnRequest{Success: []*pb.RequestOp{op(txn)}}
		}
		return txn
	}
	inner := harness.Pick(g.Rand, op(g.read()), op(g.deletion()), op(&pb.TxnRequest{Success: []*pb.RequestOp{op(g.read()), op(g.read())}}))
	for range 125 + g.Intn(5) {
		txn.Success = append(txn.Success, inner)
	}
	return txn
}

func (g generator) grant() *pb.LeaseGrantRequest {
	if g.oneIn(3) {
		// No other step uses a lease that may expire.
		return &pb.LeaseGrantRequest{ID: mostly(g, 3, g.Int63(), 0), TTL: harness.Pick[int64](g.Rand, math.MinInt64, -1, 0, 1, 2)}
	}
	return &pb.LeaseGrantRequest{ID: g.lease(), TTL: mostly[int64](g, 2, 3600, 9e9, 9e9+1, math.MaxInt64)}
}

func (g generator) permission() *authpb.Permission {
	key := mostly(g, 3, []byte("a"), g.key())
	return mostly(g, 20, &authpb.Permission{PermType: authpb.Permission_Type(g.enum(3)), Key: key, RangeEnd: g.end()}, nil)
}

func call(method string, request proto.Message) step { return step{"root", method, request} }

func (g generator) keyStep() step {
	large := &pb.PutRequest{Key: []byte("a"), Value: make([]byte, requestBytes+harness.Pick(g.Rand, -64, 0, 512<<10))}
	return mostly(g, 3,
		harness.Pick(g.Rand, call("KV/Put", g.put()), call("KV/Range", g.read()), call("KV/Txn", g.txn())),
		call("KV/Put", mostly(g, 4, g.put(), large)),
		call("KV/DeleteRange", g.deletion()),
		call("KV/DeleteRange", &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: g.end()}),
		call("KV/Txn", g.txnAtLimit()),
		call("KV/Compact", &pb.CompactionRequest{Revision: mostly(g, 2, now, g.number()), Physical: true}),
		call("Maintenance/HashKV", &pb.HashKVRequest{Revision: g.number()}))
}

func (g generator) leaseStep() step {
	return mostly(g, 2, call("Lease/LeaseGrant", g.grant()),
		call("Lease/LeaseRevoke", &pb.LeaseRevokeRequest{ID: mostly(g, 9, g.lease(), 0)}),
		call("Lease/LeaseKeepAlive", &pb.LeaseKeepAliveRequest{ID: g.lease()}),
		call("Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: g.lease(), Keys: g.oneIn(2)}),
		call("Lease/LeaseLeases", &pb.LeaseLeasesRequest{}))
}

func (g generator) authStep() step {
	secret := mostly(g, 4, password, "", strings.Repeat("p", 72), strings.Repeat("p", 73))
	// The test needs the password of root to read the final state.
	other := strings.Replace(g.name(), "root", "bob", 1)
	if g.oneIn(3) {
		return call("Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: g.name(), Perm: g.permission()})
	}
	return harness.Pick(g.Rand,
		call("Auth/AuthEnable", &pb.AuthEnableRequest{}),
		call("Auth/AuthDisable", &pb.AuthDisableRequest{}),
		call("Auth/AuthStatus", &pb.AuthStatusRequest{}),
		call("Auth/Authenticate", &pb.AuthenticateRequest{Name: g.name(), Password: secret}),
		call("Auth/UserAdd", &pb.AuthUserAddRequest{Name: other, Password: secret, Options: mostly(g, 2, nil, &authpb.UserAddOptions{NoPassword: g.oneIn(2)})}),
		call("Auth/UserGet", &pb.AuthUserGetRequest{Name: g.name()}),
		call("Auth/UserList", &pb.AuthUserListRequest{}),
		call("Auth/UserDelete", &pb.AuthUserDeleteRequest{Name: mostly(g, 3, "bob", g.name())}),
		call("Auth/UserChangePassword", &pb.AuthUserChangePasswordRequest{Name: other, Password: secret, HashedPassword: mostly(g, 4, "", "!", "YQ==")}),
		call("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: g.name(), Role: g.name()}),
		call("Auth/UserRevokeRole", &pb.AuthUserRevokeRoleRequest{Name: g.name(), Role: g.name()}),
		call("Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: g.name()}),
		call("Auth/RoleGet", &pb.AuthRoleGetRequest{Role: g.name()}),
		call("Auth/RoleList", &pb.AuthRoleListRequest{}),
		call("Auth/RoleDelete", &pb.AuthRoleDeleteRequest{Role: mostly(g, 3, "bob", g.name())}),
		call("Auth/RoleRevokePermission", &pb.AuthRoleRevokePermissionRequest{Role: g.name(), Key: g.key(), RangeEnd: g.end()}))
}

func (g generator) step() step {
	s := harness.Pick(g.Rand, g.keyStep, g.keyStep, g.keyStep, g.keyStep, g.keyStep, g.leaseStep, g.authStep, g.authStep)()
	if putsDeletedKey(s, false) {
		// etcd is no judge for such a revision once it is compacted.
		return g.step()
	}
	s.user = mostly(g, 3, "root", "ann", "ann", "ann", "bob", "")
	return s
}

// alarm returns steps under an alarm, which ends after them.
func (g generator) alarm() []step {
	member, kind := harness.Pick[uint64](g.Rand, 0, 7, math.MaxUint64), pb.AlarmType(g.enum(3))
	change := func(action pb.AlarmRequest_AlarmAction) step {
		return call("Maintenance/Alarm", &pb.AlarmRequest{Action: action, MemberID: member, Alarm: kind})
	}
	asked := change(pb.AlarmRequest_AlarmAction(g.enum(3)))
	asked.user = harness.Pick(g.Rand, "root", "ann", "")
	return []step{change(pb.AlarmRequest_ACTIVATE), g.step(), g.step(), g.step(), asked, g.step(), change(pb.AlarmRequest_DEACTIVATE)}
}

// sequence returns about this many steps for a new server.
func (g generator) sequence(count int) []step {
	var steps []step
	for _, name := range []string{"root", "ann"} {
		steps = append(steps,
			call("Auth/UserAdd", &pb.AuthUserAddRequest{Name: name, Password: password}),
			call("Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: name}),
			call("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: name, Role: name}))
	}
	if g.oneIn(2) {
		steps = append(steps, call("Auth/AuthEnable", &pb.AuthEnableRequest{}))
	}
	for len(steps) < count {
		if g.oneIn(60) {
			steps = append(steps, g.alarm()...)
		}
		steps = append(steps, g.step())
	}
	return steps
}
