package auth

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// certificates are those of a server and of clients, from one authority.
type certificates struct {
	authority             *harness.Authority
	server, alice, nobody harness.KeyPair
}

func newCertificates(t *testing.T) certificates {
	t.Helper()
	authority, err := harness.NewAuthority(t.TempDir())
	harness.Fatal(t, err)
	c := certificates{authority: authority}
	c.server, c.alice, c.nobody = c.issue(t, "server", nil), c.issue(t, "alice", nil), c.issue(t, "nobody", nil)
	return c
}

func (c certificates) issue(t *testing.T, name string, change func(*x509.Certificate)) harness.KeyPair {
	t.Helper()
	pair, err := c.authority.Issue(name, change)
	harness.Fatal(t, err)
	return pair
}

// listener returns flags for a second client listener, with TLS and client certificates,
// and its address.
func (c certificates) listener() (addr string, flags []string) {
	addr = harness.FreeAddr()
	return addr, []string{
		"--listen-client-urls=http://$ADDR,https://" + addr,
		"--cert-file=" + c.server.CertFile, "--key-file=" + c.server.KeyFile,
		"--trusted-ca-file=" + c.authority.CAFile, "--client-cert-auth",
	}
}

func (c certificates) config(t *testing.T, pairs ...harness.KeyPair) *tls.Config {
	t.Helper()
	config, err := c.authority.ClientConfig(pairs...)
	harness.Fatal(t, err)
	return config
}

func (c certificates) dial(t *testing.T, addr string, pairs ...harness.KeyPair) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(credentials.NewTLS(c.config(t, pairs...))))
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// read makes a linearizable read over a new connection.
func (c certificates) read(t *testing.T, addr string, pairs ...harness.KeyPair) error {
	t.Helper()
	_, err := pb.NewKVClient(c.dial(t, addr, pairs...)).Range(harness.Context(t, testTimeout), get("a"))
	return err
}

// reasons are what the log says about a rejected connection.
var reasons = regexp.MustCompile(`"msg":"rejected connection on client endpoint".*"error":"([^"]*)"`)

func TestClientCertificatesAreAcceptedAsByEtcd(t *testing.T) {
	t.Parallel()
	c := newCertificates(t)
	foreign := newCertificates(t)
	revoked := c.issue(t, "revoked", nil)
	list, err := c.authority.Revoke(revoked)
	harness.Fatal(t, err)
	expired := c.issue(t, "expired", func(cert *x509.Certificate) { cert.NotAfter = time.Now().Add(-time.Minute) })
	serverOnly := c.issue(t, "server-only", func(cert *x509.Certificate) { cert.ExtKeyUsage = cert.ExtKeyUsage[:1] })
	authority := c.issue(t, "authority", func(cert *x509.Certificate) { cert.IsCA, cert.BasicConstraintsValid = true, true })
	anyUse := c.issue(t, "any-use", func(cert *x509.Certificate) { cert.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageAny} })
	cases := []struct {
		name, flag string
		pairs      []harness.KeyPair
		reason     string // of castd; empty if the certificate is accepted
	}{
		{"valid", "", []harness.KeyPair{c.alice}, ""},
		{"absent", "", nil, "didn't provide a certificate"},
		{"expired", "", []harness.KeyPair{expired}, "expired"},
		{"of another CA", "", []harness.KeyPair{foreign.alice}, "signed by unknown authority"},
		{"only for servers", "", []harness.KeyPair{serverOnly}, "incompatible key usage"},
		{"of a CA", "", []harness.KeyPair{authority}, ""},
		{"for any use", "", []harness.KeyPair{anyUse}, ""},
		{"revoked", "--client-crl-file=" + list, []harness.KeyPair{revoked}, "revoked"},
		{"not revoked", "--client-crl-file=" + list, []harness.KeyPair{c.alice}, ""},
		{"with an allowed name", "--client-cert-allowed-hostname=localhost", []harness.KeyPair{c.alice}, ""},
		{"with another name", "--client-cert-allowed-hostname=example.org", []harness.KeyPair{c.alice}, "client certificate authentication failed"},
	}
	type accepted map[string]bool
	try := func(start func(testing.TB, ...string) *harness.Server, check bool) accepted {
		all := accepted{}
		servers := map[string]*harness.Server{}
		addrs := map[string]string{}
		for _, one := range cases {
			if servers[one.flag] == nil {
				addr, flags := c.listener()
				if one.flag != "" {
					flags = append(flags, one.flag)
				}
				servers[one.flag], addrs[one.flag] = start(t, flags...), addr
			}
			s := servers[one.flag]
			before := len(s.Log(t))
			// gRPC repeats a failed handshake until the deadline.
			_, err := handshake(c.config(t, one.pairs...), addrs[one.flag])
			all[one.name] = err == nil
			if !check {
				continue
			}
			if (err == nil) != (one.reason == "") {
				t.Errorf("%s: %v", one.name, err)
			}
			if one.reason != "" {
				harness.Eventually(t, testTimeout, "the reason is logged: "+one.name, func() error {
					found := reasons.FindStringSubmatch(s.Log(t)[before:])
					if found == nil || !regexp.MustCompile(one.reason).MatchString(found[1]) {
						return harness.ErrNotYet
					}
					return nil
				})
			}
		}
		return all
	}
	want := try(harness.StartReference, false)
	for name, accepted := range try(harness.StartAlone, true) {
		harness.Equal(t, "certificate "+name+" accepted", accepted, want[name])
	}
}

// handshake opens a TLS connection and requests /health over it. With TLS 1.3, a client
// learns that its certificate is rejected when it reads.
func handshake(config *tls.Config, addr string) (*x509.Certificate, error) {
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: testTimeout}, "tcp", addr, config)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(testTimeout))
	if _, err := conn.Write([]byte("GET /health HTTP/1.1\r\nHost: x\r\n\r\n")); err != nil {
		return nil, err
	}
	if _, err := conn.Read(make([]byte, 1)); err != nil {
		return nil, err
	}
	return conn.ConnectionState().PeerCertificates[0], nil
}

func TestReplacedCertificatesApplyToNewConnections(t *testing.T) {
	t.Parallel()
	c := newCertificates(t)
	list, err := c.authority.Revoke()
	harness.Fatal(t, err)
	addr, flags := c.listener()
	harness.StartAlone(t, append(flags, "--client-crl-file="+list)...)
	connected := pb.NewKVClient(c.dial(t, addr, c.alice))
	ctx := harness.Context(t, testTimeout)
	_, err = connected.Range(ctx, get("a"))
	harness.Fatal(t, err)

	renewed := c.issue(t, "server", nil)
	served, err := handshake(c.config(t, c.alice), addr)
	harness.Fatal(t, err)
	harness.Equal(t, "serial number", served.SerialNumber.Int64(), renewed.Cert.SerialNumber.Int64())

	_, err = c.authority.Revoke(c.alice)
	harness.Fatal(t, err)
	if _, err := handshake(c.config(t, c.alice), addr); err == nil {
		t.Error("a revoked certificate is accepted")
	}
	harness.Fatal(t, c.read(t, addr, c.nobody))
	_, err = connected.Range(ctx, get("a"))
	harness.Fatal(t, err)

	// Half-written files do not disturb the server.
	harness.Fatal(t, os.WriteFile(c.server.CertFile, []byte("-----BEGIN"), 0o600))
	harness.Fatal(t, c.read(t, addr, c.nobody))
}

func TestGeneratedCertificatesServeClientsAndMembers(t *testing.T) {
	t.Parallel()
	cluster := harness.PrepareCluster(t, 3, "--auto-tls", "--peer-auto-tls", "--log-level=info")
	cluster.StartAll(t)
	_, err := cluster.Client(t).Put(harness.Context(t, testTimeout), "a", "b")
	harness.Fatal(t, err)
}

func TestClientWithoutTLSIsToldSo(t *testing.T) {
	t.Parallel()
	c := newCertificates(t)
	addr, flags := c.listener()
	s := harness.StartAlone(t, flags...)
	conn, err := net.Dial("tcp", addr)
	harness.Fatal(t, err)
	defer conn.Close()
	_, err = conn.Write([]byte("GET /health HTTP/1.1\r\nHost: x\r\n\r\n"))
	harness.Fatal(t, err)
	harness.Eventually(t, testTimeout, "the reason is logged", func() error {
		if !strings.Contains(s.Log(t), "tls: first record does not look like a TLS handshake") {
			return harness.ErrNotYet
		}
		return nil
	})
}

func TestPermissionsFollowChangesAtOnce(t *testing.T) {
	t.Parallel()
	s := harness.Start(t)
	ctx := harness.Context(t, testTimeout)
	conn := s.Conn(t)
	auth, kv := pb.NewAuthClient(conn), pb.NewKVClient(conn)
	addUser(ctx, t, auth, "alice")
	root := enable(ctx, t, conn)
	alice := login(ctx, t, conn, "alice")
	_, err := kv.Put(alice, put("b"))
	harness.Fatal(t, err)
	_, err = auth.RoleRevokePermission(root, &pb.AuthRoleRevokePermissionRequest{Role: "alice", Key: []byte("a"), RangeEnd: []byte("m")})
	harness.Fatal(t, err)
	refused := func(ctx context.Context, text string) {
		t.Helper()
		_, err := kv.Put(ctx, put("b"))
		if _, got := harness.ErrorParts(err); got != text {
			t.Errorf("got %q, want %q", got, text)
		}
	}
	refused(alice, "etcdserver: permission denied")
	_, err = auth.UserDelete(root, &pb.AuthUserDeleteRequest{Name: "alice"})
	harness.Fatal(t, err)
	refused(alice, "etcdserver: invalid auth token")
}

func TestChangesOfUsersAndRolesAreLoggedAsByEtcd(t *testing.T) {
	t.Parallel()
	messages := []string{
		"added a user", "created a role", "granted a role to a user", "granted/updated a permission to a user",
		"enabled authentication", "changed a password of a user", "revoked a role from a user",
		"revoked a permission on range", "deleted a role", "deleted a user", "disabled authentication",
	}
	fields := []string{"user-name", "role-name", "added-role-name", "revoked-role-name", "permission-name", "key", "range-end"}
	changes := func(s *harness.Server) (all []string) {
		for _, line := range strings.Split(s.Log(t), "\n") {
			var entry map[string]any
			if json.Unmarshal([]byte(line), &entry) != nil || !slices.Contains(messages, fmt.Sprint(entry["msg"])) {
				continue
			}
			text := fmt.Sprint(entry["msg"])
			for _, field := range fields {
				if value, found := entry[field]; found {
					text += fmt.Sprintf(" %s=%v", field, value)
				}
			}
			all = append(all, text)
		}
		return all
	}
	change := func(s *harness.Server) {
		ctx := harness.Context(t, testTimeout)
		conn := s.Conn(t)
		auth := pb.NewAuthClient(conn)
		addUser(ctx, t, auth, "alice")
		root := enable(ctx, t, conn)
		_, err := auth.UserChangePassword(root, &pb.AuthUserChangePasswordRequest{Name: "alice", Password: "new"})
		harness.Fatal(t, err)
		_, err = auth.RoleRevokePermission(root, &pb.AuthRoleRevokePermissionRequest{Role: "alice", Key: []byte("a"), RangeEnd: []byte("m")})
		harness.Fatal(t, err)
		_, err = auth.UserRevokeRole(root, &pb.AuthUserRevokeRoleRequest{Name: "alice", Role: "alice"})
		harness.Fatal(t, err)
		_, err = auth.RoleDelete(root, &pb.AuthRoleDeleteRequest{Role: "alice"})
		harness.Fatal(t, err)
		_, err = auth.UserDelete(root, &pb.AuthUserDeleteRequest{Name: "alice"})
		harness.Fatal(t, err)
		_, err = auth.AuthDisable(root, &pb.AuthDisableRequest{})
		harness.Fatal(t, err)
	}
	reference, s := harness.StartReference(t), harness.Start(t)
	change(reference)
	change(s)
	for _, message := range messages {
		if !strings.Contains(strings.Join(changes(reference), "\n"), message) {
			t.Fatalf("etcd does not log %q", message)
		}
	}
	harness.Eventually(t, testTimeout, "the changes are logged as by etcd", func() error {
		if !slices.Equal(changes(s), changes(reference)) {
			return harness.ErrNotYet
		}
		return nil
	})
}

func TestTokenExpiresWhenItIsNotUsed(t *testing.T) {
	s := harness.Start(t, "--auth-token-ttl=1")
	ctx := harness.Context(t, testTimeout)
	conn := s.Conn(t)
	addUser(ctx, t, pb.NewAuthClient(conn), "alice")
	enable(ctx, t, conn)
	alice := login(ctx, t, conn, "alice")
	_, err := pb.NewKVClient(conn).Range(alice, get("b"))
	harness.Fatal(t, err)
	pause := 1500 * time.Millisecond
	harness.Eventually(t, testTimeout, "the token expires", func() error {
		// Each use extends its life.
		time.Sleep(pause)
		pause += 500 * time.Millisecond
		_, err := pb.NewKVClient(conn).Range(alice, get("b"))
		if _, text := harness.ErrorParts(err); text != "etcdserver: invalid auth token" {
			return harness.ErrNotYet
		}
		return nil
	})
}
