package ctloutput

import (
	"errors"
	"fmt"
	"net"
	"os/exec"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// castctl returns a command of castctl, which comes with castd.
func castctl(t *testing.T, s *harness.Server, endpoints string, args ...string) *exec.Cmd {
	t.Helper()
	if !s.IsCastd() {
		t.Skip("castctl comes with castd")
	}
	path := harness.ToolPath("castctl")
	r := &runner{etcdctl: path, addr: endpoints}
	return r.command(harness.Context(t, 2*time.Minute), args)
}

// start starts a command that runs until the end of the test, and returns its output.
func start(t *testing.T, command *exec.Cmd) *outputBuffer {
	t.Helper()
	output := newOutputBuffer()
	command.Stdout, command.Stderr = output, output
	harness.Fatal(t, command.Start())
	t.Cleanup(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	})
	return output
}

// A restarted member does not know the tokens that it gave out before.
func TestCastctlLogsInAgainAfterARestart(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	run := func(args ...string) string {
		t.Helper()
		output, err := castctl(t, s, s.Addr, args...).CombinedOutput()
		if err != nil {
			t.Fatalf("castctl %s: %v\n%s", strings.Join(args, " "), err, output)
		}
		return string(output)
	}
	run("user", "add", "root:x")
	run("user", "grant-role", "root", "root")
	run("auth", "enable")
	as := func(args ...string) []string { return append([]string{"--user", "root:x"}, args...) }
	lease := strings.Fields(run(as("lease", "grant", "12")...))[1]
	renewals := start(t, castctl(t, s, s.Addr, as("lease", "keep-alive", lease)...))
	events := start(t, castctl(t, s, s.Addr, as("watch", "k")...))
	harness.Eventually(t, waitTimeout, "the watch begins", func() error {
		if watchers := s.Metric(t, "etcd_debugging_mvcc_watcher_total"); watchers != 1 {
			return fmt.Errorf("%v watchers", watchers)
		}
		return nil
	})
	run(as("put", "k", "1")...)
	if !events.waitForLines(3) || !renewals.waitForLines(1) {
		t.Fatalf("before the restart: %s%s", events, renewals)
	}
	s.Kill(t)
	before := strings.Count(renewals.String(), "keepalived")
	s.Restart(t)
	run(as("put", "k", "2")...)
	if !events.waitForLines(6) {
		t.Errorf("watch: %s", events)
	}
	if !renewals.waitForLines(before+1) || strings.Count(renewals.String(), "keepalived") == before {
		t.Errorf("lease keep-alive: %s", renewals)
	}
}

func TestCastctlPassesOverAnEndpointThatHangs(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	hung, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	defer hung.Close()
	output, err := castctl(t, s, hung.Addr().String()+","+s.Addr, "put", "k", "1").CombinedOutput()
	if err != nil || string(output) != "OK\n" {
		t.Errorf("%v: %s", err, output)
	}
}

func TestCastctlReportsAWatchWithoutALeader(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	s := c.Leader(t)
	command := castctl(t, s, s.Addr, "watch", "k")
	for _, follower := range c.Followers(t) {
		follower.Pause(t)
	}
	output, err := command.CombinedOutput()
	var exit *exec.ExitError
	if !errors.As(err, &exit) || exit.ExitCode() != 5 || !strings.Contains(string(output), "watch was canceled (etcdserver: no leader)") {
		t.Errorf("%v: %s", err, output)
	}
}

func TestCastctlLimitsMessagesAndLogsRequests(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	for args, want := range map[string]string{
		"--max-request-bytes=5 put k value": "ResourceExhausted desc = trying to send message larger than max (10 vs. 5)",
		"--max-recv-bytes=5 get k":          "ResourceExhausted desc = grpc: received message larger than max",
		"--debug get k":                     "/etcdserverpb.KV/Range",
	} {
		output, _ := castctl(t, s, s.Addr, strings.Fields(args)...).CombinedOutput()
		if !strings.Contains(string(output), want) {
			t.Errorf("castctl %s: %s", args, output)
		}
	}
}

func TestCastctlLockEndsWithItsLeaseWhenTheServerHangs(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	output := start(t, castctl(t, s, s.Addr, "lock", "--ttl=3", "--keepalive-time=1h", "l"))
	if !output.waitForLines(2) {
		t.Fatalf("no lock: %s", output)
	}
	s.Pause(t)
	if !output.waitForLines(3) || !strings.Contains(output.String(), "session expired") {
		t.Errorf("the lock is still held: %s", output)
	}
}

func TestCastctlLockRenewsALeaseThatOutlivesItsSession(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	output := start(t, castctl(t, s, s.Addr, "lock", "--ttl=8", "l", "--", "sh", "-c", "while kill -0 $PPID; do [ $said ] || echo locked; said=1; sleep 1; done"))
	output.waitForLines(1)
	s.Kill(t)
	output.waitForLines(2)
	// The restart gives the lease a new TTL.
	s.Restart(t)
	output.waitForLines(3)
	harness.Matches(t, output.String(), "session expired.*\n.*the lock is still held")
}

func TestCastctlLockKeepsWaitingAcrossARestart(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	c, ctx := s.Client(t), harness.Context(t, time.Minute)
	held, err := c.Put(ctx, "l/holder", "")
	harness.Fatal(t, err)
	output := start(t, castctl(t, s, s.Addr, "lock", "--ttl=60", "l", "echo", "locked"))
	<-c.Watch(ctx, "l/", clientv3.WithPrefix(), clientv3.WithRev(held.Header.Revision+1))
	s.Kill(t)
	s.Restart(t)
	_, err = s.Client(t).Delete(ctx, "l/holder")
	harness.Fatal(t, err)
	output.waitForLines(1)
	harness.Equal(t, "output", output.String(), "locked\n")
}

func TestCastctlLocksAndElectsInTheNamespaceOfAProxy(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	proxy := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+s.Addr, "--namespace=app/")
	for _, args := range [][]string{{"lock", "l"}, {"elect", "e", "me"}, {"elect", "e", "-l"}} {
		output := start(t, castctl(t, s, proxy.Addr, args...))
		if !output.waitForLines(2) || !strings.HasPrefix(output.String(), args[1]+"/") {
			t.Fatalf("castctl %s: %s", args, output)
		}
	}
	found, err := s.Client(t).Get(harness.Context(t, waitTimeout), "app/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "keys in the namespace", found.Count, 2)
}

func TestProxyWithANamespaceForwardsNoUnknownMethod(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	// A newer server, which knows every method.
	newer := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method == "/etcdserverpb.KV/Scan" {
			return status.Error(codes.DataLoss, "forwarded")
		}
		// Every response begins with a header, so this one serves for the readiness checks.
		return stream.SendMsg(&pb.RangeResponse{Header: &pb.ResponseHeader{}})
	}))
	go func() { _ = newer.Serve(listener) }()
	t.Cleanup(newer.Stop)
	for namespace, want := range map[string]codes.Code{"": codes.DataLoss, "app/": codes.Unimplemented} {
		proxy := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+listener.Addr().String(), "--namespace="+namespace)
		err := harness.Dial(t, proxy.Addr).Invoke(harness.Context(t, waitTimeout), "/etcdserverpb.KV/Scan",
			&pb.RangeRequest{Key: []byte("k")}, &pb.RangeResponse{}, grpc.WaitForReady(true))
		harness.Equal(t, "code with namespace "+namespace, status.Code(err), want)
	}
}

func TestCastctlMirrorsLargeValues(t *testing.T) {
	t.Parallel()
	source, mirror := harness.StartAlone(t), harness.StartAlone(t)
	c, ctx := source.Client(t), harness.Context(t, time.Minute)
	for _, key := range []string{"a", "b", "c"} {
		_, err := c.Put(ctx, key, strings.Repeat("v", 1<<20))
		harness.Fatal(t, err)
	}
	output := start(t, castctl(t, source, source.Addr, "make-mirror", mirror.Addr))
	if last := <-mirror.Client(t).Watch(ctx, "c", clientv3.WithRev(1)); len(last.Events) == 0 {
		t.Errorf("the last key was not copied: %s", output)
	}
}

func TestCastctlAcceptsAnyBytesAndEmptyVariables(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	harness.Fatal(t, castctl(t, s, s.Addr, "put", "\xff", "\xfe").Run())
	get := castctl(t, s, s.Addr, "get", "\xff", "--limit", "-1")
	get.Env = append(get.Environ(), "ETCDCTL_CACERT=", "ETCDCTL_WRITE_OUT=")
	output, _ := get.CombinedOutput()
	harness.Equal(t, "output", string(output), "\xff\n\xfe\n")
}
