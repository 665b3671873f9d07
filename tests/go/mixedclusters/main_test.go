// Package mixedclusters tests clusters in which some members run castd and the others etcd, with TLS between them.
package mixedclusters

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const limit = 90 * time.Second

func TestMain(m *testing.M) {
	os.Setenv(harness.TLSEnv, "1")
	harness.Main(m)
}

func ctx(t testing.TB) context.Context { return harness.Context(t, limit) }

func eachVersion(t *testing.T, test func(t *testing.T, version string)) {
	t.Parallel()
	for _, version := range harness.MixedVersions {
		t.Run(version, func(t *testing.T) {
			t.Parallel()
			test(t, version)
		})
	}
}

// retry repeats a request that may meet a change of the leader, and returns its response.
func retry[T any](t testing.TB, request func(context.Context) (T, error)) (response T) {
	t.Helper()
	harness.Eventually(t, limit, "the request succeeds", func() (err error) {
		response, err = request(harness.Context(t, 20*time.Second))
		return err
	})
	return response
}

func put(t testing.TB, c *clientv3.Client, key, value string, options ...clientv3.OpOption) {
	t.Helper()
	retry(t, func(ctx context.Context) (any, error) { return c.Put(ctx, key, value, options...) })
}

// enableAuth also makes the user in the tests' certificate an administrator.
func enableAuth(t testing.TB, s *harness.Server) {
	t.Helper()
	for _, arguments := range []string{"user add client:x", "user grant-role client root", "user add ann:x"} {
		ctl(t, s, 0, arguments)
	}
	s.EnableAuth(t)
}

// run returns the output of a program that must end with this exit status.
func run(t testing.TB, status int, program string, arguments ...string) string {
	t.Helper()
	command := exec.CommandContext(ctx(t), program, arguments...)
	out, err := command.CombinedOutput()
	if command.ProcessState.ExitCode() != status {
		t.Fatalf("%v: want exit status %d: %v\n%s", command, status, err, out)
	}
	return string(out)
}

func ctl(t testing.TB, s *harness.Server, status int, arguments string) string {
	t.Helper()
	files := harness.CurrentSecurity()
	flags := []string{"--endpoints", s.URL(), "--cacert", files.CAFile, "--cert", files.CertFile, "--key", files.KeyFile, "--command-timeout=30s", "--dial-timeout=30s"}
	return run(t, status, harness.ToolPath("castctl"), append(flags, strings.Fields(arguments)...)...)
}

func wantText(t testing.TB, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Fatalf("%q is missing in:\n%s", part, text)
		}
	}
}

func waitUntil(t testing.TB, what string, holds func() bool) {
	t.Helper()
	harness.Eventually(t, limit, what, func() error {
		if holds() {
			return nil
		}
		return harness.ErrNotYet
	})
}

func waitForLog(t testing.TB, s *harness.Server, text string) {
	t.Helper()
	waitUntil(t, s.Name+" logs "+text, func() bool { return strings.Contains(s.Log(t), text) })
}

// wantSameState checks that all members run, and agree on keys, members and users.
func wantSameState(t testing.TB, c *harness.Cluster) {
	t.Helper()
	var states []string
	for _, s := range c.Members {
		s.WaitReady(t)
		client := s.SingleClient(t)
		hash := retry(t, func(ctx context.Context) (*clientv3.HashKVResponse, error) { return client.HashKV(ctx, s.Addr, 0) })
		members := retry(t, func(ctx context.Context) (*clientv3.MemberListResponse, error) { return client.MemberList(ctx) })
		states = append(states, fmt.Sprint(hash.Header.Revision, hash.Hash, members.Members, retry(t, client.AuthStatus).AuthRevision))
		harness.Equal(t, "state of "+s.Name, states[len(states)-1], states[0])
	}
}
