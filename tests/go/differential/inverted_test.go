package differential

import (
	"fmt"
	"math/rand"
	"testing"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// grantRandomly returns the steps that give ann three roles. Each has at most twelve permissions, whose order etcd keeps.
func grantRandomly(random *rand.Rand, letter func() []byte) (steps []step) {
	for _, role := range []string{"c", "a", "b"} {
		steps = append(steps,
			call("Auth/RoleDelete", &pb.AuthRoleDeleteRequest{Role: role}),
			call("Auth/RoleAdd", &pb.AuthRoleAddRequest{Name: role}),
			call("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "ann", Role: role}),
			call("Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: &authpb.Permission{
				PermType: authpb.Permission_WRITE, Key: []byte("put/"), RangeEnd: []byte("put0"),
			}}))
		for range random.Intn(12) {
			key := letter()
			end := mostly(generator{random}, 20, harness.Pick(random, nil, []byte{key[0] + 1}, []byte{key[0] + 3}), []byte{0})
			perm := &authpb.Permission{PermType: authpb.Permission_Type(random.Intn(3)), Key: key, RangeEnd: end}
			steps = append(steps, call("Auth/RoleGrantPermission", &pb.AuthRoleGrantPermissionRequest{Name: role, Perm: perm}))
		}
	}
	return steps
}

// putBesideInvertedRange returns a transaction that puts a key, and has a range that ends before it starts.
func putBesideInvertedRange(random *rand.Rand, written string, key, end []byte) *pb.TxnRequest {
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(written)}}}}}
	switch random.Intn(3) {
	case 0:
		txn.Compare = []*pb.Compare{{Key: key, RangeEnd: end, TargetUnion: &pb.Compare_Version{}}}
	case 1:
		deletion := &pb.DeleteRangeRequest{Key: key, RangeEnd: end, PrevKv: random.Intn(2) == 0}
		txn.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: deletion}}}
	default:
		read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, RangeEnd: end}}}
		txn.Failure = []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{Success: []*pb.RequestOp{read}}}}}
	}
	return txn
}

func TestWriteBesideAnInvertedRangeIsPermittedAsAtEtcdsMembers(t *testing.T) {
	t.Parallel()
	for _, version := range harness.MixedVersions {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			harness.EachSeed(t, harness.ShortOrFull(1, 10), func(t *testing.T, random *rand.Rand) { runInverted(t, version, random) })
		})
	}
}

func runInverted(t *testing.T, version string, random *rand.Rand) {
	c := harness.StartEtcds(t, version, 2, "--unsafe-no-fsync", "--bcrypt-cost=4")
	c.Members[0].SwapToCastd(t)
	ours := &member{Server: c.Members[0]}
	etcd := &member{Server: c.Members[1]}
	ours.connect(t)
	etcd.connect(t)
	// If a user is added between these two steps, etcd 3.5 can later read root's outdated record, and deny root's requests.
	etcd.send(call("Auth/UserAdd", &pb.AuthUserAddRequest{Name: "root", Password: password}))
	etcd.send(call("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
	etcd.send(call("Auth/UserAdd", &pb.AuthUserAddRequest{Name: "ann", Password: password}))
	etcd.send(call("Auth/AuthEnable", &pb.AuthEnableRequest{}))
	letter := func() []byte { return []byte{byte('A' + random.Intn(12))} }
	outcomes := map[string]int{}
	for round := range 8 {
		for _, s := range grantRandomly(random, letter) {
			etcd.send(s)
		}
		for n := range 40 {
			one, other := letter()[0], letter()[0]
			txn := putBesideInvertedRange(random, fmt.Sprint("put/", round, "/", n), []byte{max(one, other)}, []byte{min(one, other)})
			outcomes[etcd.send(step{"ann", "KV/Txn", txn}).text]++
		}
	}
	if len(outcomes) != 2 || outcomes[""] < 20 || outcomes["etcdserver: permission denied"] < 20 {
		t.Fatalf("etcd did not both permit and deny: %v", outcomes)
	}
	written := call("KV/Range", &pb.RangeRequest{Key: []byte("put/"), RangeEnd: []byte("put0")})
	harness.Fatal(t, compare(written, ours.send(written), etcd.send(written)))
}
