// Package migration tests backups, and the change from etcd to castd and back, with the real etcd of
// each supported version.
package migration

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const testTimeout = 5 * time.Minute

func TestMain(m *testing.M) { harness.Main(m) }

// etcds returns the reference etcds by version.
func etcds(t testing.TB) map[string]string {
	t.Helper()
	found := map[string]string{}
	for _, version := range []string{"3.4", "3.5", "3.6", "3.7"} {
		found[version] = harness.Etcd(t, version)
	}
	return found
}

func castutl() string { return harness.ToolPath("castutl") }

// run runs a program and returns its standard output. The test fails if the program does.
func run(t testing.TB, name string, args ...string) string {
	t.Helper()
	out, errors, code := try(t, name, args...)
	if code != 0 {
		t.Fatalf("%s %s: exit status %d\n%s%s", name, strings.Join(args, " "), code, out, errors)
	}
	return out
}

// try returns the output of a program, its errors and its exit code.
func try(t testing.TB, name string, args ...string) (string, string, int) {
	t.Helper()
	command := exec.CommandContext(harness.Context(t, time.Minute), name, args...)
	command.Env = append(os.Environ(), "ETCDCTL_API=3")
	var stdout, stderr strings.Builder
	command.Stdout, command.Stderr = &stdout, &stderr
	err := command.Run()
	if exit := (*exec.ExitError)(nil); err != nil && !errors.As(err, &exit) {
		t.Fatal(err)
	}
	return stdout.String(), stderr.String(), command.ProcessState.ExitCode()
}

// client connects as root: most tests enable auth.
func client(t testing.TB, servers ...*harness.Server) *clientv3.Client {
	t.Helper()
	var endpoints []string
	for _, s := range servers {
		endpoints = append(endpoints, s.Addr)
	}
	c, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 10 * time.Second,
		Username: "root", Password: "secret", Logger: zap.NewNop()})
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// fill writes keys with history, deletions and a compaction, leases with keys, users and roles, and
// enables auth.
func fill(t testing.TB, s *harness.Server, keys int) {
	t.Helper()
	ctx, c := harness.Context(t, testTimeout), s.SingleClient(t)
	const inTxn = 100
	put := func(from int, value string) {
		var ops []clientv3.Op
		for i := from; i < min(from+inTxn, keys); i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("key/%07d", i), value))
		}
		_, err := c.Txn(ctx).Then(ops...).Commit()
		harness.Fatal(t, err)
	}
	for i := 0; i < keys; i += inTxn {
		put(i, strings.Repeat("v", 100))
	}
	_, err := c.Delete(ctx, "key/0000100", clientv3.WithRange("key/0000200"))
	harness.Fatal(t, err)
	put(0, "second")
	current, err := c.Get(ctx, "key/0000000")
	harness.Fatal(t, err)
	_, err = c.Compact(ctx, current.Header.Revision-1, clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	put(50, "third")
	_, err = c.Delete(ctx, "key/0000060")
	harness.Fatal(t, err)
	for i := range 5 {
		granted, err := c.Grant(ctx, 3600+int64(i))
		harness.Fatal(t, err)
		_, err = c.Put(ctx, fmt.Sprintf("leased/%d", i), "", clientv3.WithLease(granted.ID))
		harness.Fatal(t, err)
	}
	addUsers(t, ctx, c)
}

func addUsers(t testing.TB, ctx context.Context, c *clientv3.Client) {
	t.Helper()
	_, err := c.RoleAdd(ctx, "reader")
	harness.Fatal(t, err)
	_, err = c.RoleGrantPermission(ctx, "reader", "key/", "key0", clientv3.PermissionType(clientv3.PermRead))
	harness.Fatal(t, err)
	_, err = c.RoleAdd(ctx, "root")
	harness.Fatal(t, err)
	for user, role := range map[string]string{"root": "root", "ann": "reader"} {
		_, err = c.UserAdd(ctx, user, "secret")
		harness.Fatal(t, err)
		_, err = c.UserGrantRole(ctx, user, role)
		harness.Fatal(t, err)
	}
	_, err = c.AuthEnable(ctx)
	harness.Fatal(t, err)
}

// state describes what must be the same after a migration.
func state(t testing.TB, s *harness.Server) string {
	t.Helper()
	ctx, c := harness.Context(t, testTimeout), client(t, s)
	var lines []string
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	count, err := c.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly())
	harness.Fatal(t, err)
	add("%d keys at revision %d", count.Count, count.Header.Revision)
	hash, err := c.HashKV(ctx, s.Addr, 0)
	harness.Fatal(t, err)
	add("hash %d, compacted at %d", hash.Hash, hash.CompactRevision)
	leases, err := c.Leases(ctx)
	harness.Fatal(t, err)
	for _, lease := range leases.Leases {
		ttl, err := c.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
		harness.Fatal(t, err)
		add("lease %x of %d s with %q", lease.ID, ttl.GrantedTTL, ttl.Keys)
	}
	users, err := c.UserList(ctx)
	harness.Fatal(t, err)
	for _, name := range users.Users {
		user, err := c.UserGet(ctx, name)
		harness.Fatal(t, err)
		add("user %s: %v", name, user.Roles)
	}
	role, err := c.RoleGet(ctx, "reader")
	harness.Fatal(t, err)
	add("role: %v", role.Perm)
	members, err := c.MemberList(ctx)
	harness.Fatal(t, err)
	for _, m := range members.Members {
		add("member %x %s %v %v", m.ID, m.Name, m.PeerURLs, m.ClientURLs)
	}
	slices.Sort(lines)
	return strings.Join(lines, "\n")
}

// write makes a change that must survive the next migration.
func write(t testing.TB, s *harness.Server, key string) {
	t.Helper()
	_, err := client(t, s).Put(harness.Context(t, testTimeout), key, "written")
	harness.Fatal(t, err)
}
