package auth

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// On the gateway such a certificate is no login. Over gRPC it is a login without permissions.
func TestCertificateWithoutCommonNameIsTreatedAsByEtcd(t *testing.T) {
	t.Parallel()
	c := newCertificates(t)
	nameless := c.issue(t, "nameless", func(cert *x509.Certificate) { cert.Subject = pkix.Name{Organization: []string{"apps"}} })
	try := func(start func(testing.TB, ...string) *harness.Server) map[string]string {
		addr, flags := c.listener()
		start(t, flags...).EnableAuth(t)
		results := map[string]string{}
		web := &http.Client{Transport: &http.Transport{TLSClientConfig: c.config(t, nameless)}, Timeout: testTimeout}
		for _, path := range []string{"cluster/member/list", "maintenance/status", "lease/grant", "kv/range", "auth/user/list"} {
			request, err := http.NewRequest(http.MethodPost, "https://"+addr+"/v3/"+path, strings.NewReader(`{"TTL":9,"key":"YQ=="}`))
			harness.Fatal(t, err)
			// etcd's gateway calls one of the listeners at random. Without this header, the listener
			// with TLS takes the server's own certificate as the login.
			request.Header.Set("Accept", "application/json")
			reply, err := web.Do(request)
			harness.Fatal(t, err)
			harness.Fatal(t, reply.Body.Close())
			results[path] = reply.Status
		}
		ctx, conn := harness.Context(t, testTimeout), c.dial(t, addr, nameless)
		outcome := func(_ any, err error) string { return fmt.Sprint(err) }
		results["MemberList"] = outcome(pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}))
		results["Status"] = outcome(pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{}))
		results["LeaseGrant"] = outcome(pb.NewLeaseClient(conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 9}))
		results["Range"] = outcome(pb.NewKVClient(conn).Range(ctx, get("a")))
		results["Put"] = outcome(pb.NewKVClient(conn).Put(ctx, put("a")))
		results["UserList"] = outcome(pb.NewAuthClient(conn).UserList(ctx, &pb.AuthUserListRequest{}))
		return results
	}
	want := try(harness.StartReference)
	t.Logf("etcd: %q", want)
	for call, got := range try(harness.StartAlone) {
		harness.Equal(t, call, got, want[call])
	}
}
