// Package proxy tests what the proxies add to a cluster. The script proxied tests what they pass on.
package proxy

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

const timeout = 30 * time.Second

func TestMain(m *testing.M) { harness.Main(m) }

func startProxy(t *testing.T, member *harness.Server, flags ...string) *harness.Server {
	t.Helper()
	if !member.IsCastd() {
		t.Skip("etcd's proxy promises less")
	}
	return harness.StartServerProxy(t, "grpc-proxy", append([]string{"--endpoints=" + member.Addr}, flags...)...)
}

// watch returns a watch of the key k that the server has created.
func watch(t *testing.T, ctx context.Context, c *clientv3.Client, options ...clientv3.OpOption) clientv3.WatchChan {
	t.Helper()
	responses := c.Watch(ctx, "k", append(options, clientv3.WithCreatedNotify())...)
	if first := <-responses; !first.Created || first.Canceled {
		t.Fatalf("the watch was not created: %v", first.Err())
	}
	return responses
}

func put(t *testing.T, c *clientv3.Client, key, value string, options ...clientv3.OpOption) {
	t.Helper()
	_, err := c.Put(harness.Context(t, timeout), key, value, options...)
	harness.Fatal(t, err)
}

func wantEvent(t *testing.T, responses clientv3.WatchChan, value string) {
	t.Helper()
	got := <-responses
	if len(got.Events) != 1 || string(got.Events[0].Kv.Key) != "k" || string(got.Events[0].Kv.Value) != value {
		t.Fatalf("got %v (%v), want k=%s", got.Events, got.Err(), value)
	}
}

func waitForWrite(t *testing.T, c *clientv3.Client) {
	t.Helper()
	harness.Eventually(t, timeout, "a write succeeds", func() error {
		_, err := c.Put(harness.Context(t, 2*time.Second), "k", "v")
		return err
	})
}

func TestWatchersOfOneKeyShareOneWatch(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	proxy, ctx := startProxy(t, member), harness.Context(t, timeout)
	put(t, member.Client(t), "k", "old")
	past := watch(t, ctx, proxy.Client(t), clientv3.WithRev(1))
	wantEvent(t, past, "old")
	watches := []clientv3.WatchChan{past}
	for range 10 {
		c := proxy.Client(t)
		watches = append(watches, watch(t, ctx, c), watch(t, ctx, c))
	}
	harness.Eventually(t, timeout, "the member has one watcher", func() error {
		if watchers := member.Metric(t, "etcd_debugging_mvcc_watcher_total"); watchers != 1 {
			return fmt.Errorf("%v watchers", watchers)
		}
		return nil
	})
	put(t, member.Client(t), "k", "new")
	for _, responses := range watches {
		wantEvent(t, responses, "new")
	}
}

func TestCreatedHeaderAdvancesBesideAnIdleSharedWatch(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	proxy, ctx := startProxy(t, member), harness.Context(t, timeout)
	holding := watch(t, ctx, proxy.Client(t))
	c := member.Client(t)
	for range 5 {
		put(t, c, "other", "v")
	}
	resumed := proxy.Client(t).Watch(ctx, "k", clientv3.WithRev(2), clientv3.WithCreatedNotify())
	harness.Equal(t, "revision", (<-resumed).Header.Revision, 6)
	put(t, c, "k", "new")
	wantEvent(t, holding, "new")
	wantEvent(t, resumed, "new")
}

func TestQuietWatchGetsHugeRevisionAfterACompaction(t *testing.T) {
	t.Parallel()
	const keys = 40
	member := harness.StartAlone(t, harness.FastFlags...)
	c, ctx := member.Client(t), harness.Context(t, 4*timeout)
	for n := range keys {
		put(t, c, fmt.Sprint("k", n), strings.Repeat("v", 500_000))
	}
	responses := watch(t, ctx, startProxy(t, member).Client(t), clientv3.WithPrefix(), clientv3.WithPrevKV())
	for range 3 {
		put(t, c, "other", "v")
	}
	_, err := c.Compact(ctx, keys+4)
	harness.Fatal(t, err)
	_, err = c.Delete(ctx, "k", clientv3.WithPrefix())
	harness.Fatal(t, err)
	put(t, c, "k", "next")
	deleted := <-responses
	harness.Fatal(t, deleted.Err())
	harness.Equal(t, "events", len(deleted.Events), keys)
	wantEvent(t, responses, "next")
}

func TestSharedWatchRefusesNewClientsWithoutPermission(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	proxy, ctx := startProxy(t, member), harness.Context(t, timeout)
	watch(t, ctx, proxy.Client(t))
	member.EnableAuth(t)
	got := <-proxy.Client(t).Watch(ctx, "k", clientv3.WithCreatedNotify())
	want := <-member.Client(t).Watch(ctx, "k", clientv3.WithCreatedNotify())
	harness.Equal(t, "canceled", got.Canceled, true)
	harness.Equal(t, "error", fmt.Sprint(got.Err()), fmt.Sprint(want.Err()))
}

func TestRequestsThatRequireALeaderFailWithoutOne(t *testing.T) {
	t.Parallel()
	cluster := harness.StartCluster(t, 2)
	c := startProxy(t, cluster.Members[0]).Client(t)
	ctx := clientv3.WithRequireLeader(harness.Context(t, timeout))
	responses := watch(t, ctx, c)
	cluster.Members[1].Kill(t)
	if last := <-responses; !errors.Is(last.Err(), rpctypes.ErrNoLeader) {
		t.Errorf("the watch ended with %v", last.Err())
	}
	_, err := c.Put(ctx, "k", "v")
	harness.WantError(t, err, codes.Unavailable, "etcdserver: no leader")
}

func TestProgressRequestWhileTheMemberIsDownDoesNotStopEvents(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	c, ctx := startProxy(t, member).Client(t), harness.Context(t, timeout)
	responses := watch(t, ctx, c)
	member.Kill(t)
	harness.Fatal(t, c.RequestProgress(ctx))
	member.Restart(t)
	if answer := <-responses; answer.Header.GetRevision() == 0 {
		t.Fatal("the progress request got no answer")
	}
	put(t, member.Client(t), "k", "v")
	wantEvent(t, responses, "v")
}

func TestNamespaceHidesOtherKeys(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	inside, outside := startProxy(t, member, "--namespace=app/").Client(t), member.Client(t)
	ctx := harness.Context(t, timeout)
	responses := watch(t, ctx, inside)
	lease, err := inside.Grant(ctx, 600)
	harness.Fatal(t, err)
	put(t, outside, "secret", "s", clientv3.WithLease(lease.ID))
	put(t, inside, "k", "v", clientv3.WithLease(lease.ID))
	wantEvent(t, responses, "v")
	for c, want := range map[*clientv3.Client]string{inside: "k", outside: "app/k secret"} {
		all, err := c.Get(ctx, "", clientv3.WithFromKey())
		harness.Fatal(t, err)
		harness.Equal(t, "keys", harness.FormatKeys(all.Kvs), want)
	}
	attached, err := inside.TimeToLive(ctx, lease.ID, clientv3.WithAttachedKeys())
	harness.Fatal(t, err)
	harness.Equal(t, "keys of the lease", fmt.Sprintf("%s", attached.Keys), "[k]")
}

func TestNamespaceRefusesAnEmptyKey(t *testing.T) {
	t.Parallel()
	c, ctx := startProxy(t, harness.StartAlone(t), "--namespace=app/").Client(t), harness.Context(t, timeout)
	for _, op := range []clientv3.Op{clientv3.OpPut("", "v"), clientv3.OpGet(""), clientv3.OpDelete("", clientv3.WithRange("z"))} {
		if _, err := c.Do(ctx, op); err == nil || !strings.Contains(err.Error(), "key is not provided") {
			t.Errorf("%+v: %v", op, err)
		}
	}
}

func TestCachedReadsContainOwnWrites(t *testing.T) {
	t.Parallel()
	c, ctx := startProxy(t, harness.StartAlone(t)).Client(t), harness.Context(t, 4*timeout)
	for range 2 {
		go func() {
			for ctx.Err() == nil {
				_, _ = c.Get(ctx, "k", clientv3.WithSerializable())
			}
		}()
	}
	for n := range 300 {
		put(t, c, "k", fmt.Sprint(n))
		found, err := c.Get(ctx, "k", clientv3.WithSerializable())
		harness.Fatal(t, err)
		harness.Equal(t, "pair", harness.FormatKVs(found.Kvs), fmt.Sprintf("k=%d c2 m%d v%d", n, n+2, n+1))
	}
}

func TestFailedComparisonRemovesItsKeyFromTheCache(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	c, direct, ctx := startProxy(t, member).Client(t), member.Client(t), harness.Context(t, timeout)
	for n := range 10 {
		put(t, direct, "k", fmt.Sprint(n))
		_, err := c.Txn(ctx).If(clientv3.Compare(clientv3.Value("k"), "=", "outdated")).Commit()
		harness.Fatal(t, err)
		found, err := c.Get(ctx, "k", clientv3.WithSerializable())
		harness.Fatal(t, err)
		harness.Equal(t, "value", string(found.Kvs[0].Value), fmt.Sprint(n))
	}
}

func TestProfilesAreServedOnlyWithTheFlag(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	for flag, want := range map[string]int{"--enable-pprof": 200, "--namespace=": 404} {
		reply, err := startProxy(t, member, flag).Get("/debug/pprof/profile?seconds=1")
		harness.Fatal(t, err)
		harness.Equal(t, flag, reply.Code, want)
	}
}

func TestResponseAboveTheLimitIsRefused(t *testing.T) {
	t.Parallel()
	c := startProxy(t, harness.StartAlone(t), "--max-recv-bytes=1000").Client(t)
	put(t, c, "k", strings.Repeat("v", 1000))
	_, err := c.Get(harness.Context(t, timeout), "k")
	code, _ := harness.ErrorParts(err)
	harness.Equal(t, "code", code, codes.ResourceExhausted)
}

func TestProxyFailsOverToMembersThatItHasLearned(t *testing.T) {
	t.Parallel()
	members := harness.StartCluster(t, 3).Members
	proxy := startProxy(t, members[0], "--endpoints-auto-sync-interval=50ms", "--debug")
	harness.Eventually(t, timeout, "the proxy knows another member", func() error {
		if !strings.Contains(proxy.Log(t), members[1].URL()) {
			return errors.New("it is not in the log")
		}
		return nil
	})
	members[0].Kill(t)
	waitForWrite(t, proxy.Client(t))
}

func TestRegisteredProxiesAreListedAsMembers(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	flags := []string{"--advertise-client-url=$ADDR", "--resolver-prefix=proxies", "--resolver-ttl=60"}
	c, other := startProxy(t, member, flags...).Client(t), startProxy(t, member, flags...)
	harness.Eventually(t, timeout, "both proxies are listed", func() error {
		list, err := c.MemberList(harness.Context(t, timeout))
		if err == nil && (len(list.Members) != 2 || !strings.Contains(fmt.Sprint(list.Members), other.Addr)) {
			return fmt.Errorf("members: %v", list.Members)
		}
		return err
	})
}

func TestGatewayFailsOverToTheNextMember(t *testing.T) {
	t.Parallel()
	members := harness.StartCluster(t, 3).Members
	gateway := harness.StartServerProxy(t, "gateway", "--endpoints="+members[0].Addr+","+members[1].Addr)
	// One connection to each member.
	clients := []*clientv3.Client{gateway.Client(t), gateway.Client(t)}
	for _, c := range clients {
		waitForWrite(t, c)
	}
	members[0].Kill(t)
	for _, c := range clients {
		waitForWrite(t, c)
	}
}

func TestProxyPassesOverAMemberWithoutALeader(t *testing.T) {
	t.Parallel()
	members, healthy := harness.StartCluster(t, 2).Members, harness.StartAlone(t)
	// The proxy begins at the only member that it can reach.
	relay := harness.StartProxy(t, healthy)
	relay.Block()
	c := startProxy(t, members[0], "--endpoints="+relay.Addr).Client(t)
	relay.Resume()
	members[1].Kill(t)
	waitForWrite(t, c)
}

func TestProxiesBeginAtDifferentMembers(t *testing.T) {
	t.Parallel()
	first, second := harness.StartAlone(t), harness.StartAlone(t)
	members := map[uint64]bool{}
	harness.Eventually(t, timeout, "each member has served a proxy", func() error {
		proxy := startProxy(t, first, "--endpoints="+second.Addr)
		defer proxy.Kill(t)
		read, err := proxy.Client(t).Get(harness.Context(t, timeout), "k")
		harness.Fatal(t, err)
		if members[read.Header.MemberId] = true; len(members) < 2 {
			return harness.ErrNotYet
		}
		return nil
	})
}

func TestRenewalsEndTheirStreamsAndNoticeARevocation(t *testing.T) {
	t.Parallel()
	member := harness.StartAlone(t)
	c, ctx := startProxy(t, member).Client(t), harness.Context(t, timeout)
	lease, err := c.Grant(ctx, 600)
	harness.Fatal(t, err)
	_, err = c.KeepAliveOnce(ctx, lease.ID)
	harness.Fatal(t, err)
	_, err = member.Client(t).Revoke(ctx, lease.ID)
	harness.Fatal(t, err)
	_, err = c.KeepAliveOnce(ctx, lease.ID)
	harness.WantError(t, err, codes.NotFound, "etcdserver: requested lease not found")
	const ended = `grpc_server_handled_total{grpc_code="OK",grpc_method="LeaseKeepAlive",grpc_service="etcdserverpb.Lease",grpc_type="bidi_stream"}`
	harness.Eventually(t, timeout, "both streams have ended", func() error {
		if streams := member.Metric(t, ended); streams != 2 {
			return fmt.Errorf("%v streams", streams)
		}
		return nil
	})
}

func TestTrustedCAWithoutACertificateIsRefused(t *testing.T) {
	t.Parallel()
	command := exec.CommandContext(harness.Context(t, timeout), harness.Binary(),
		"grpc-proxy", "start", "--listen-addr="+harness.FreeAddr(), "--trusted-ca-file=ca.pem")
	output, _ := command.CombinedOutput()
	harness.Equal(t, "exit code after "+string(output), command.ProcessState.ExitCode(), 1)
}
