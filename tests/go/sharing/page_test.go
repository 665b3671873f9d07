// Package sharing tests limits and the audit log, and follows their page.
package sharing

import (
	"context"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

const (
	page = "docs/SHARING.md"
	// Other suites keep the machine busy.
	longTimeout = "ETCDCTL_COMMAND_TIMEOUT=30s"
)

func TestMain(m *testing.M) { harness.Main(m) }

func ctx(t *testing.T) context.Context { return harness.Context(t, 2*time.Minute) }

// connect returns a client that calls from a host of the loopback network. All users have the password x.
func connect(t testing.TB, user, host string, servers ...*harness.Server) *clientv3.Client {
	t.Helper()
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(host)}}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		return dialer.DialContext(ctx, "tcp", address)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(harness.URLs(servers...), ","), Username: user, Password: "x", DialTimeout: time.Minute,
		TLS: harness.CurrentSecurity().ClientConfig(), DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)}, Logger: zap.NewNop(),
	})
	harness.Fatal(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// addUsers gives each user the keys below its name, and returns root's shell.
func addUsers(t testing.TB, c *harness.Cluster, users ...string) *harness.Shell {
	c.Shell(t, longTimeout).Run(t, `for name in `+strings.Join(users, " ")+`; do
castctl user add $name:x; castctl role add $name; castctl user grant-role $name $name
castctl role grant-permission $name readwrite /$name/ --prefix; done
castctl user add root:x; castctl user grant-role root root; castctl auth enable`)
	return c.Shell(t, longTimeout, "ETCDCTL_USER=root:x")
}

// repeat calls do until stop is called or the test ends.
func repeat(t *testing.T, callers int, pause time.Duration, do func()) (stop func()) {
	var running sync.WaitGroup
	var isStopped atomic.Bool
	for range callers {
		running.Go(func() {
			for ; !isStopped.Load(); time.Sleep(pause) {
				do()
			}
		})
	}
	stop = func() { isStopped.Store(true); running.Wait() }
	t.Cleanup(stop)
	return stop
}

// startAgent keeps a lease and a watch, and fails the test if a call fails. check waits for the event of a further put.
func startAgent(t *testing.T, c *harness.Cluster, user, host string) (check func()) {
	client, key, life := connect(t, user, host, c.Members...), "/"+user+"/"+host, context.WithoutCancel(t.Context())
	lease, err := client.Grant(life, 10)
	harness.Fatal(t, err)
	renewals, err := client.KeepAlive(life, lease.ID)
	harness.Fatal(t, err)
	go func() {
		for range renewals {
		}
	}()
	events := client.Watch(life, key+"/done", clientv3.WithRev(1))
	stop := repeat(t, 1, 100*time.Millisecond, func() {
		if _, err := client.Put(life, key, "alive", clientv3.WithLease(lease.ID)); err != nil {
			t.Errorf("%s@%s: %v", user, host, err)
		}
	})
	return func() {
		stop()
		_, err := client.Put(ctx(t), key+"/done", "", clientv3.WithLease(lease.ID))
		harness.Fatal(t, err)
		harness.Equal(t, "events of "+key, len((<-events).Events), 1)
	}
}

func TestPageFindsAndStopsARunawayWhileThreeFleetsGoOn(t *testing.T) {
	t.Parallel()
	logs := t.TempDir()
	c := harness.PrepareCluster(t, 3)
	for _, s := range c.Members {
		s.SetFlags("--bcrypt-cost=4", "--metrics=extensive", "--election-timeout=5000", "--audit-log="+filepath.Join(logs, "audit"+s.Name+".log"))
	}
	c.StartAll(t)
	shell := addUsers(t, c, "search", "billing", "mail")
	var agents []func()
	for fleet, user := range []string{"search", "billing", "mail"} {
		for host := range 8 {
			agents = append(agents, startAgent(t, c, user, fmt.Sprintf("127.0.%d.%d", fleet+1, host+1)))
		}
	}
	guide := func(heading string) []harness.Step {
		return harness.Guide(t, page, heading, "10.0.0.", "127.0.0.", "/var/log/castd", logs)
	}

	runaway, value := connect(t, "search", "127.0.0.7", c.Members...), strings.Repeat("v", 50_000)
	var lastAccepted atomic.Pointer[time.Time]
	stopRunaway := repeat(t, 8, 0, func() {
		started := time.Now()
		if _, err := runaway.Put(runaway.Ctx(), "/search/index", value); err == nil {
			lastAccepted.Store(&started)
		} else if !errors.Is(err, rpctypes.ErrTooManyRequests) {
			t.Errorf("runaway: %v", err)
		}
	})
	shell.FollowCheck(t, guide("Who loads the cluster")[0])

	steps := guide("Stop a client")
	shell.Follow(t, steps[0])
	limited := time.Now()
	shell.FollowCheck(t, steps[1])
	_, err := runaway.Grant(ctx(t), 60)
	harness.Equal(t, "grant of the runaway", err, rpctypes.ErrTooManyRequests)
	stopRunaway()
	harness.Equal(t, "a put began after the rule was set", lastAccepted.Load().After(limited), false)
	c.Members[0].WaitForLog(t, "refused a request above its limit")
	for _, check := range agents {
		check()
	}
	shell.Follow(t, steps[2])
	harness.Eventually(t, time.Minute, "the client writes again", func() error { return put(t, runaway, "/search/index") })

	billing := connect(t, "billing", "127.0.0.9", c.Members...)
	harness.Fatal(t, put(t, billing, "/billing/rate"))
	_, err = billing.Delete(ctx(t), "/billing/rate")
	harness.Fatal(t, err)
	shell.FollowCheck(t, guide("Who changed a key")[0])

	sum := func(sample string) (total float64) {
		for _, s := range c.Members {
			total += s.Metric(t, sample)
		}
		return total
	}
	harness.Equal(t, "watchers of mail", sum(`castd_user_watchers{user="mail"}`), 8)
	harness.Equal(t, "search wrote most", sum(`castd_user_written_bytes_total{user="search"}`) > 1e6, true)
	harness.Equal(t, "leases", c.Members[0].Metric(t, "castd_leases"), 24)
}
