package migration

import (
	"encoding/json"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func post(t *testing.T, s *harness.Server, path string) string {
	t.Helper()
	reply, err := s.Request("POST", "/v3/"+path, `{"ID": 1}`)
	harness.Fatal(t, err)
	return reply.Body
}

func TestGatewayErrorsKeepTheirFieldsAfterTheMove(t *testing.T) {
	t.Parallel()
	for _, version := range []string{"3.5", "3.6"} {
		s := harness.StartEtcds(t, version, 1).Members[0]
		s.EnableAuth(t)
		errors := func() (fields struct {
			Unary struct {
				Error, Message string
				Code           int
			}
			Stream struct {
				Message    string
				GRPCCode   int    `json:"grpc_code"`
				HTTPCode   int    `json:"http_code"`
				HTTPStatus string `json:"http_status"`
			} `json:"error"`
		}) {
			harness.Fatal(t, json.Unmarshal([]byte(post(t, s, "kv/range")), &fields.Unary))
			harness.Fatal(t, json.Unmarshal([]byte(post(t, s, "lease/keepalive")), &fields))
			return fields
		}
		want := errors()
		// APISIX needs the fields of etcd 3.5 at any version.
		if version != "3.5" {
			want.Stream.GRPCCode, want.Stream.HTTPCode, want.Stream.HTTPStatus = 3, 400, "Bad Request"
		}
		s.SwapToCastd(t)
		harness.Equal(t, "errors at version "+version, errors(), want)
	}
}

func TestCheckNamesEachCallThatNeedsALoginAfterTheMove(t *testing.T) {
	t.Parallel()
	paths := map[string]string{
		"MemberList": "cluster/member/list", "MemberRemove": "cluster/member/remove", "MemberPromote": "cluster/member/promote",
		"Status": "maintenance/status", "Alarm": "maintenance/alarm", "Defragment": "maintenance/defragment", "Hash": "maintenance/hash",
		"MoveLeader": "maintenance/transfer-leadership", "Downgrade": "maintenance/downgrade", "Compact": "kv/compaction",
		"LeaseGrant": "lease/grant", "LeaseRevoke": "lease/revoke", "LeaseKeepAlive": "lease/keepalive",
		"LeaseTimeToLive": "lease/timetolive", "LeaseLeases": "lease/leases", "UserList": "auth/user/list", "AuthStatus": "auth/status",
	}
	for version, isOld := range map[string]bool{"3.4": true, "3.5.21": true, "3.5": false, "3.7": false} {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			s := harness.StartEtcds(t, version, 1).Members[0]
			s.EnableAuth(t)
			needsLogin := func(path string) bool { return strings.Contains(post(t, s, path), "user name is empty") }
			needed := map[string]bool{}
			for call, path := range paths {
				needed[call] = needsLogin(path)
			}
			report := run(t, harness.Binary(), append([]string{"check"}, s.Flags()...)...)
			harness.Equal(t, "Patroni is named", strings.Contains(report, "Patroni"), isOld)
			s.SwapToCastd(t)
			harness.Equal(t, "MemberList is newly refused", needsLogin(paths["MemberList"]) && !needed["MemberList"], isOld)
			for call, path := range paths {
				if needsLogin(path) && !needed[call] {
					wantText(t, report, " "+call)
				}
			}
		})
	}
}
