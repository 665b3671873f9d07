package differential

import (
	"bytes"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// member sends steps to one server.
type member struct {
	*harness.Server
	conn *grpc.ClientConn
	// revision is the newest one in a response.
	revision int64
	// tokens are those of the users since the last change of users.
	tokens map[string]string
}

func start(t testing.TB, binary string) *member {
	t.Helper()
	flags := append([]string{fmt.Sprint("--max-request-bytes=", requestBytes)}, harness.FastFlags...)
	m := &member{Server: harness.StartBinary(t, binary, flags...), revision: 1}
	m.connect(t)
	return m
}

func (m *member) connect(t testing.TB) {
	m.conn = m.Conn(t, grpc.WithDefaultCallOptions(grpc.ForceCodec(codec{}), grpc.MaxCallRecvMsgSize(1<<30)))
	m.tokens = map[string]string{}
}

// codec sends invalidMark as invalid UTF-8, which Go refuses to encode.
type codec struct{}

const invalidBytes = "~\xff~"

func (codec) Name() string { return "proto" }

func (codec) Marshal(message any) ([]byte, error) {
	data, err := proto.Marshal(message.(proto.Message))
	return bytes.ReplaceAll(data, []byte(invalidMark), []byte(invalidBytes)), err
}

func (codec) Unmarshal(data []byte, message any) error {
	return proto.Unmarshal(bytes.ReplaceAll(data, []byte(invalidBytes), []byte(invalidMark)), message.(proto.Message))
}

// outcome is a response or an error.
type outcome struct {
	response proto.Message
	code     codes.Code
	text     string
}

func (o outcome) equals(other outcome) bool {
	return o.code == other.code && o.text == other.text && proto.Equal(o.response, other.response)
}

func (o outcome) String() string {
	return shorten(fmt.Sprintf("%s %q {%v}", o.code, o.text, o.response))
}

var repeated = regexp.MustCompile(`([a-z]|\\x00){40,}`)

func shorten(text string) string {
	text = repeated.ReplaceAllStringFunc(text, func(long string) string { return fmt.Sprintf("%s…%d", long[:4], len(long)) })
	return text[:min(len(text), 1500)]
}

// visit calls f with a message and all messages in it.
func visit(message proto.Message, f func(proto.Message)) {
	_ = protorange.Range(message.ProtoReflect(), func(values protopath.Values) error {
		if inner, ok := values.Index(-1).Value.Interface().(protoreflect.Message); ok {
			f(inner.Interface())
		}
		return nil
	})
}

// resolve replaces the numbers near now by revisions.
func (m *member) resolve(s step) step {
	s.request = proto.Clone(s.request)
	if hasEmptyRange(s) {
		s.user = "root"
	}
	visit(s.request, func(message proto.Message) {
		message.ProtoReflect().Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
			if number, ok := value.Interface().(int64); ok && number > now-10 && number < now+10 {
				message.ProtoReflect().Set(field, protoreflect.ValueOf(number-now+m.revision))
			}
			return true
		})
	})
	return s
}

// send logs in if the user can, and makes the request.
func (m *member) send(s step) outcome {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if _, known := m.tokens[s.user]; !known {
		login, _ := pb.NewAuthClient(m.conn).Authenticate(ctx, &pb.AuthenticateRequest{Name: s.user, Password: password})
		m.tokens[s.user] = login.GetToken()
	}
	if token := m.tokens[s.user]; token != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "token", token)
	}
	if strings.HasPrefix(s.method, "Auth/User") || strings.HasPrefix(s.method, "Auth/Auth") {
		clear(m.tokens)
	}
	name := strings.Replace(string(proto.MessageName(s.request)), "Request", "Response", 1)
	kind, err := protoregistry.GlobalTypes.FindMessageByName(protoreflect.FullName(name))
	if err != nil {
		panic(err)
	}
	response := kind.New().Interface()
	if err := m.conn.Invoke(ctx, "/etcdserverpb."+s.method, s.request, response); err != nil {
		code, text := harness.ErrorParts(err)
		return outcome{code: code, text: text}
	}
	dropLeases(s.request, response)
	visit(response, m.normalise)
	return outcome{response: response}
}

// normalise removes what differs between two etcds, too.
func (m *member) normalise(message proto.Message) {
	// etcd returns the unknown fields of a permission as they were sent.
	if message := message.ProtoReflect(); message.Descriptor().Name() == "Permission" {
		message.SetUnknown(nil)
	}
	switch message := message.(type) {
	case *pb.ResponseHeader:
		message.ClusterId, message.MemberId, message.RaftTerm = 0, 0, 0
		m.revision = max(m.revision, message.Revision)
	case *pb.AuthenticateResponse:
		message.Token = ""
	case *pb.LeaseGrantResponse:
		if !slices.Contains(longLeases, message.ID) {
			message.ID = 0
		}
	case *pb.LeaseTimeToLiveResponse:
		message.TTL = min(message.TTL, 1)
		slices.SortFunc(message.Keys, bytes.Compare)
	case *pb.LeaseLeasesResponse:
		message.Leases = slices.DeleteFunc(message.Leases, func(l *pb.LeaseStatus) bool { return !slices.Contains(longLeases, l.ID) })
		slices.SortFunc(message.Leases, byText[*pb.LeaseStatus])
	case *pb.MemberListResponse:
		slices.SortFunc(message.Members, byText[*pb.Member])
	case *pb.AlarmResponse:
		slices.SortFunc(message.Alarms, byText[*pb.AlarmMember])
	}
}

func byText[T fmt.Stringer](a, b T) int { return strings.Compare(a.String(), b.String()) }

func (m *member) permissions(role string) []*authpb.Permission {
	found, _ := m.send(call("Auth/RoleGet", &pb.AuthRoleGetRequest{Role: role})).response.(*pb.AuthRoleGetResponse)
	return found.GetPerm()
}

// stateSteps read the replicated state.
func stateSteps() []step {
	steps := []step{
		call("KV/Range", &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}),
		call("Auth/AuthStatus", &pb.AuthStatusRequest{}),
		call("Maintenance/Alarm", &pb.AlarmRequest{}),
	}
	for _, name := range []string{"root", "ann", "bob"} {
		steps = append(steps, call("Auth/UserGet", &pb.AuthUserGetRequest{Name: name}), call("Auth/RoleGet", &pb.AuthRoleGetRequest{Role: name}))
	}
	for _, id := range longLeases {
		steps = append(steps, call("Lease/LeaseTimeToLive", &pb.LeaseTimeToLiveRequest{ID: id, Keys: true}))
	}
	return append(steps, call("Maintenance/HashKV", &pb.HashKVRequest{}))
}
