package differential

import (
	"fmt"
	"math/rand"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// isSafeAtEtcd returns whether a cluster of this version stays whole and equal when etcd gets the step.
func isSafeAtEtcd(version string, s step, hasAlarm bool) bool {
	txn, _ := s.request.(*pb.TxnRequest)
	mayFailAtProposer := slices.ContainsFunc(slices.Concat(txn.GetSuccess(), txn.GetFailure()), func(op *pb.RequestOp) bool {
		return op.GetRequestRange() != nil && (s.user != "root" || op.GetRequestRange().Revision != 0)
	})
	hasUnknownSort := false
	visit(s.request, func(message proto.Message) {
		read, _ := message.(*pb.RangeRequest)
		hasUnknownSort = hasUnknownSort || uint32(read.GetSortTarget()) > 4
	})
	return !hasUnknownSort && !keepsDeletedKey(s) && !isUnknownAlarm(s) && !addsLongName(s) &&
		!(version < "3.7" && mayFailAtProposer) && !(version == "3.5" && hasAlarm && s.user != "root")
}

// addUnknownFields gives some messages of a request a field that decoders treat differently. etcd logs it.
func addUnknownFields(random *rand.Rand, request proto.Message) {
	field := harness.Pick(random,
		"\x78\x01", "\x0d1234", "\x151234", "\x251234", "\x7b\x74", "\xa0\x81\x80\x80\x10\x01",
		"\x78"+strings.Repeat("\xff", 9)+"\x7f", strings.Repeat("\x7b", 150)+strings.Repeat("\x7c", 150))
	var messages []proto.Message
	visit(request, func(message proto.Message) { messages = append(messages, message) })
	for range 3 {
		harness.Pick(random, messages...).ProtoReflect().SetUnknown([]byte(field))
	}
}

func TestGeneratedRequestsKeepAMixedClusterEqual(t *testing.T) {
	t.Parallel()
	for _, version := range harness.MixedVersions {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) { runMixed(t, version, random) })
		})
	}
}

func runMixed(t *testing.T, version string, random *rand.Rand) {
	c := harness.StartEtcds(t, version, 2, fmt.Sprint("--max-request-bytes=", requestBytes))
	c.Members[0].SwapToCastd(t)
	c.MakeLeader(t, harness.Pick(random, c.Members...))
	ours, etcd := &member{Server: c.Members[0], revision: 1}, &member{Server: c.Members[1], revision: 1}
	ours.connect(t)
	etcd.connect(t)
	// Tokens of either program are used at both.
	etcd.tokens = ours.tokens
	agree := func(after any, read step) {
		t.Helper()
		harness.Eventually(t, 20*time.Second, fmt.Sprint("the members agree after ", after), func() error {
			return compare(read, ours.send(read), etcd.send(read))
		})
	}
	hasAlarm := false
	for _, s := range (generator{random}).sequence(stepsPerSeed) {
		if fillsRole(etcd, s) {
			continue
		}
		target, user := harness.Pick(random, ours, etcd), s.user
		if s = etcd.resolve(s); target == ours || !isSafeAtEtcd(version, s, hasAlarm) {
			target, s.user = ours, user
		}
		// An alarm must end, so its request must not be refused.
		if target == etcd && s.method != "Maintenance/Alarm" && random.Intn(3) == 0 {
			addUnknownFields(random, s.request)
		}
		got := target.send(s)
		if response, ok := got.response.(*pb.TxnResponse); ok {
			txn := s.request.(*pb.TxnRequest)
			harness.Equal(t, "results", len(response.Responses), map[bool]int{true: len(txn.Success), false: len(txn.Failure)}[response.Succeeded])
		}
		if alarm, ok := s.request.(*pb.AlarmRequest); ok && got.response != nil && alarm.Action != pb.AlarmRequest_GET {
			hasAlarm = alarm.Action == pb.AlarmRequest_ACTIVATE
		}
		// Both have applied the step after these reads, and the response has both revisions.
		agree(fmt.Sprint(s, " at ", target.Name, ": ", got), call("Auth/AuthStatus", &pb.AuthStatusRequest{}))
	}
	for _, read := range stateSteps() {
		// etcd 3.5 shows the stored permissions of this role, later versions all permissions.
		if role, ok := read.request.(*pb.AuthRoleGetRequest); !ok || role.Role != "root" || version != "3.5" {
			agree("all steps", read)
		}
	}
}
