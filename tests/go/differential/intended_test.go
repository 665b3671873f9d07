package differential

import (
	"bytes"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

// intended has the differences from etcd, by their names in DIFFERENCES.md. Each function gets a step
// that castd has answered and etcd has not seen. It returns true if castd's answer is the intended one,
// and etcd must not get the step.
var intended = map[string]func(etcd *member, s step, got outcome) bool{
	"deep transactions": func(_ *member, s step, got outcome) bool {
		txn, _ := s.request.(*pb.TxnRequest)
		return depth(txn) > 49 && strings.Contains(got.text, "recursion limit")
	},
	"puts that keep a deleted key": func(_ *member, s step, got outcome) bool {
		return keepsDeletedKey(s) && strings.Contains(got.text, "duplicate key")
	},
	"unknown alarms": func(_ *member, s step, got outcome) bool {
		return isUnknownAlarm(s) && got.code == codes.InvalidArgument
	},
	"long names": func(_ *member, s step, got outcome) bool {
		return addsLongName(s) && got.code != codes.OK
	},
	"malformed requests": func(etcd *member, s step, got outcome) bool {
		const prefix = "grpc: error unmarshalling request"
		return strings.HasPrefix(got.text, prefix) && strings.Contains(got.text, "UTF-8") && strings.HasPrefix(etcd.send(s).text, prefix)
	},
	"two reasons to refuse": func(etcd *member, s step, got outcome) bool {
		secret, ok := s.request.(interface{ GetPassword() string })
		isLong := ok && len(secret.GetPassword()) > 72 && s.method != "Auth/Authenticate"
		user, ok := s.request.(*pb.AuthUserGetRequest)
		isNameless := ok && user.Name == "" && s.user == "" && got.text == "etcdserver: user name is empty"
		return (isLong && got.code != codes.OK || isNameless || got.text == "etcdserver: too large lease TTL") && etcd.send(s).code != codes.OK
	},
	"leases with `keys_only`":        elsewhere, // dropLeases
	"empty ranges":                   elsewhere, // hasEmptyRange
	"compaction at revision 0":       elsewhere, // isHashOfCompactionZero
	"a sort target without an order": elsewhere, // withSortOrder
	"order of ties":                  elsewhere, // fillsRole, generator.key
	"repeated grants": func(etcd *member, s step, got outcome) bool {
		grant, ok := s.request.(*pb.AuthRoleGrantPermissionRequest)
		if !ok || got.code != codes.OK {
			return false
		}
		perm := grant.Perm
		held := slices.DeleteFunc(etcd.permissions(grant.Name), func(p *authpb.Permission) bool { return !bytes.Equal(p.Key, perm.Key) })
		at := slices.IndexFunc(held, func(p *authpb.Permission) bool { return bytes.Equal(p.RangeEnd, perm.RangeEnd) })
		if at > 0 && held[at].PermType != perm.PermType {
			etcd.send(call("Auth/RoleRevokePermission", &pb.AuthRoleRevokePermissionRequest{Role: grant.Name, Key: perm.Key, RangeEnd: perm.RangeEnd}))
			etcd.send(s)
		}
		return at > 0
	},
}

// elsewhere marks a difference that the named function avoids.
func elsewhere(*member, step, outcome) bool { return false }

// hasEmptyRange returns whether a range of the KV service ends before its first key.
func hasEmptyRange(s step) (found bool) {
	visit(s.request, func(message proto.Message) {
		r, ok := message.(interface {
			GetKey() []byte
			GetRangeEnd() []byte
		})
		found = found || ok && string(r.GetRangeEnd()) > "\x00" && string(r.GetRangeEnd()) <= string(r.GetKey())
	})
	return found && strings.HasPrefix(s.method, "KV/")
}

// withSortOrder returns the step with an ascending order in each range that has a sort target without an order.
func withSortOrder(s step) step {
	s.request = proto.Clone(s.request)
	visit(s.request, func(message proto.Message) {
		if read, ok := message.(*pb.RangeRequest); ok && read.SortTarget != pb.RangeRequest_KEY && read.SortOrder == pb.RangeRequest_NONE {
			read.SortOrder = pb.RangeRequest_ASCEND
		}
	})
	return s
}

func isHashOfCompactionZero(ofEtcd outcome) bool {
	hash, ok := ofEtcd.response.(*pb.HashKVResponse)
	return ok && hash.HashRevision == 0
}

// dropLeases removes the leases from the results of ranges with keys_only.
func dropLeases(request, response proto.Message) {
	switch response := response.(type) {
	case *pb.RangeResponse:
		for _, kv := range response.GetKvs() {
			if request.(*pb.RangeRequest).GetKeysOnly() {
				kv.Lease = 0
			}
		}
	case *pb.TxnResponse:
		txn := request.(*pb.TxnRequest)
		ops := map[bool][]*pb.RequestOp{true: txn.GetSuccess(), false: txn.GetFailure()}[response.GetSucceeded()]
		for at, result := range response.GetResponses() {
			dropLeases(ops[at].GetRequestRange(), result.GetResponseRange())
			dropLeases(ops[at].GetRequestTxn(), result.GetResponseTxn())
		}
	}
}

// depth returns the number of transactions around the innermost one.
func depth(txn *pb.TxnRequest) (deepest int) {
	for _, op := range slices.Concat(txn.GetSuccess(), txn.GetFailure()) {
		if nested := op.GetRequestTxn(); nested != nil {
			deepest = max(deepest, 1+depth(nested))
		}
	}
	return deepest
}

func keepsDeletedKey(s step) bool { return putsDeletedKey(s, true) }

// putsDeletedKey returns whether a transaction deletes a range without an end and puts one of its keys,
// with or without keeping its value or lease.
func putsDeletedKey(s step, keeps bool) bool {
	var deleted, written []string
	visit(s.request, func(message proto.Message) {
		if deletion, ok := message.(*pb.DeleteRangeRequest); ok && string(deletion.RangeEnd) == "\x00" {
			deleted = append(deleted, string(deletion.Key))
		}
		if put, ok := message.(*pb.PutRequest); ok && (put.IgnoreValue || put.IgnoreLease) == keeps {
			written = append(written, string(put.Key))
		}
	})
	return deleted != nil && written != nil && slices.Min(deleted) <= slices.Max(written)
}

func isUnknownAlarm(s step) bool {
	alarm, _ := s.request.(*pb.AlarmRequest)
	return uint32(alarm.GetAction()) > 2 || uint32(alarm.GetAlarm()) > 2
}

func addsLongName(s step) bool {
	named, ok := s.request.(interface{ GetName() string })
	return ok && strings.HasSuffix(s.method, "Add") && len(named.GetName()) > 32_768
}

// fillsRole returns whether a step would give a role more than twelve permissions. Beyond that number,
// etcd's order of permissions with the same key is not defined.
func fillsRole(etcd *member, s step) bool {
	grant, ok := s.request.(*pb.AuthRoleGrantPermissionRequest)
	return ok && len(etcd.permissions(grant.Name)) >= 12
}

func TestIntendedDifferencesAreTheDocumentedOnes(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("../../../docs/DIFFERENCES.md")
	harness.Fatal(t, err)
	_, section, _ := strings.Cut(string(text), "\n### Requests\n")
	section, _, _ = strings.Cut(section, "\n#")
	rows := regexp.MustCompile(`(?m)^\| (.+?) \|`).FindAllStringSubmatch(section, -1)
	harness.Equal(t, "rows, with the heading", len(rows), 1+len(intended))
	for _, row := range rows[min(1, len(rows)):] {
		if intended[row[1]] == nil {
			t.Errorf("%q is not an intended difference", row[1])
		}
	}
}
