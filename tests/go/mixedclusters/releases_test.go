package mixedclusters

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
)

func eachOlderRelease(t *testing.T, test func(t *testing.T, release string)) {
	t.Parallel()
	for _, release := range harness.OlderReleases() {
		t.Run(release, func(t *testing.T) {
			t.Parallel()
			test(t, release)
		})
	}
}

// createObjects writes and compacts as Kubernetes does, until the returned function is called. That returns
// the keys whose creation was acknowledged.
func createObjects(t *testing.T, c *clientv3.Client, created *atomic.Int64) (stop func() []string) {
	var keys []string
	var writer sync.WaitGroup
	running, cancel := context.WithCancel(context.Background())
	writer.Go(func() {
		ticks := time.NewTicker(20 * time.Millisecond)
		defer ticks.Stop()
		for i := 0; running.Err() == nil; i++ {
			<-ticks.C
			call, done := context.WithTimeout(running, 3*time.Second)
			key := fmt.Sprintf("/registry/pods/%06d", i)
			response, err := c.Txn(call).If(clientv3.Compare(clientv3.ModRevision(key), "=", 0)).
				Then(clientv3.OpPut(key, strings.Repeat("p", 4500)), clientv3.OpPut("/registry/leases/node", key)).Else(clientv3.OpGet(key)).Commit()
			if err == nil {
				keys = append(keys, key)
				if created.Add(1)%100 == 0 {
					_, _ = c.Compact(call, response.Header.Revision-50)
				}
			}
			done()
		}
	})
	stop = func() []string {
		cancel()
		writer.Wait()
		return keys
	}
	t.Cleanup(func() { stop() })
	return stop
}

func TestRestoredKubernetesClusterMovesToCastdAndBack(t *testing.T) {
	eachOlderRelease(t, func(t *testing.T, release string) {
		c := harness.StartEtcds(t, release, 3, harness.CorruptionChecks(release)...)
		put(t, c.Client(t), "/registry/namespaces/default", "")
		c.Restore(t, c.Members[0].Backup(t), []string{harness.Etcdutl(t)}, harness.BumpFlags...)
		c.StartAll(t)
		c.WaitForVersion(t, harness.Minor(release))
		var created atomic.Int64
		stop := createObjects(t, c.Client(t), &created)
		underLoad := func() {
			before := created.Load()
			waitUntil(t, "objects are created", func() bool { return created.Load() > before+100 })
		}
		wantText(t, check(t, c.Members[0], 0), "do not enable authentication", "'member update' for a learner", "while NOSPACE is raised")
		for _, s := range c.Members {
			check(t, s, 0)
			s.SwapToCastd(t)
			underLoad()
		}
		for _, s := range c.Members {
			s.Stop(t)
			run(t, 0, harness.ToolPath("castutl"), "export", "--in-place", "--data-dir", s.DataDir())
			s.UseBinary(harness.Etcd(t, release))
			s.Restart(t)
			underLoad()
		}
		keys, client := stop(), c.Leader(t).SingleClient(t)
		all, err := client.Get(ctx(t), "/registry/", clientv3.WithPrefix(), clientv3.WithKeysOnly())
		harness.Fatal(t, err)
		wantText(t, harness.FormatKeys(all.Kvs), keys...)
		_, err = client.Compact(ctx(t), all.Header.Revision, clientv3.WithCompactPhysical())
		harness.Fatal(t, err)
		put(t, client, "no", "alarm")
		wantSameState(t, c)
		for _, s := range c.Members {
			harness.Equal(t, s.Name+" has found a difference", strings.Contains(s.Log(t), "data differs"), false)
		}
	})
}

func TestOnlyRequestsThatAnOlderReleaseDecidesDifferentlyAreRefused(t *testing.T) {
	eachOlderRelease(t, func(t *testing.T, release string) {
		c := harness.StartEtcds(t, release, 3, "--strict-reconfig-check=false")
		ours, etcd := c.Members[0], c.Members[1]
		ours.SwapToCastd(t)
		client := ours.SingleClient(t)
		learner := retry(t, func(ctx context.Context) (*clientv3.MemberAddResponse, error) {
			return client.MemberAddAsLearner(ctx, []string{"https://" + harness.FreeAddr()})
		}).Member.ID
		wantText(t, ctl(t, ours, 1, fmt.Sprintf("member update %x --peer-urls=https://%s", learner, harness.FreeAddr())), "promote the learner first")
		ctl(t, ours, 0, fmt.Sprintf("member update %x --peer-urls=%s", etcd.ID(t), etcd.PeerURL()))
		ctl(t, ours, 0, fmt.Sprintf("member remove %x", learner))

		nested := func(op clientv3.Op) clientv3.Op { return clientv3.OpTxn(nil, []clientv3.Op{op}, nil) }
		_, err := client.Txn(ctx(t)).Then(nested(clientv3.OpPut("nested", ""))).Commit()
		harness.Fatal(t, err)
		_, err = pb.NewMaintenanceClient(etcd.Conn(t)).Alarm(ctx(t), &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 7, Alarm: pb.AlarmType_NOSPACE})
		harness.Fatal(t, err)
		_, err = client.Txn(ctx(t)).Then(nested(clientv3.OpPut("nested", ""))).Commit()
		harness.WantError(t, err, codes.ResourceExhausted, "etcdserver: mvcc: database space exceeded")
		_, err = client.Txn(ctx(t)).Then(nested(clientv3.OpDelete("nested"))).Commit()
		harness.Fatal(t, err)
		ctl(t, ours, 0, "alarm disarm")

		lease := retry(t, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) { return client.Grant(ctx, 900) }).ID
		put(t, client, "secret", "", clientv3.WithLease(lease))
		for _, arguments := range []string{"user add ann:x", "role add ann", "role grant-permission ann write own", "user grant-role ann ann"} {
			ctl(t, ours, 0, arguments)
		}
		ctl(t, ours, 0, "user add client:x")
		ctl(t, ours, 0, "user grant-role client root")
		ours.EnableAuth(t)
		waitForLog(t, ours, "authentication is enabled beside a peer")
		ann, err := clientv3.New(clientv3.Config{Endpoints: []string{ours.Addr}, TLS: harness.CurrentSecurity().HTTPClient().Transport.(*http.Transport).TLSClientConfig, Username: "ann", Password: "x"})
		harness.Fatal(t, err)
		defer ann.Close()
		for _, op := range []clientv3.Op{nested(clientv3.OpPut("other", "")), clientv3.OpPut("own", "", clientv3.WithPrevKV()), clientv3.OpPut("own", "", clientv3.WithLease(lease))} {
			_, err = ann.Txn(ctx(t)).Then(op).Commit()
			harness.WantError(t, err, codes.PermissionDenied, "etcdserver: permission denied")
		}
		_, err = ann.Txn(ctx(t)).Then(nested(clientv3.OpPut("own", ""))).Commit()
		harness.Fatal(t, err)
		wantSameState(t, c)
		// A stop writes etcd's database.
		etcd.Stop(t)
		wantText(t, check(t, etcd, 1), "authentication is enabled, and")
	})
}

func TestLargeRoleIsNamedWithCommandsThatMakeItSafe(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.7", 3)
	ours, etcd := c.Members[0], c.Members[1]
	ours.SwapToCastd(t)
	enableAuth(t, etcd)
	for _, arguments := range []string{"role add app", "user grant-role ann app", "role grant-permission app readwrite /m", "role grant-permission app read /m --from-key"} {
		ctl(t, etcd, 0, arguments)
	}
	for _, key := range strings.Fields("n o p q r l k j i h a") {
		harness.Equal(t, "warned about a small role", strings.Contains(ours.Log(t), "over twelve"), false)
		ctl(t, etcd, 0, "role grant-permission app read /"+key)
	}
	waitForLog(t, ours, "role has over twelve permissions")
	// Through castd, a repeated grant has the same effect on all members.
	ctl(t, ours, 0, "role grant-permission app read /m")
	wantText(t, ctl(t, etcd, 1, "--user ann:x put /m 1"), "permission denied")
	ctl(t, ours, 0, "role grant-permission app write /m")

	etcd.Stop(t)
	report := check(t, etcd, 1)
	wantText(t, report, `role "app"`)
	etcd.Restart(t)
	files := harness.CurrentSecurity()
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+etcd.URL(), "ETCDCTL_CACERT="+files.CAFile, "ETCDCTL_CERT="+files.CertFile, "ETCDCTL_KEY="+files.KeyFile,
		"ETCDCTL_COMMAND_TIMEOUT=30s", "ETCDCTL_DIAL_TIMEOUT=30s")
	etcdctl := filepath.Join(shell.Dir, "etcdctl")
	harness.Fatal(t, os.Symlink(harness.Reference(t, "etcdctl-3.7"), etcdctl))
	shell.Run(t, "PATH=$PWD\n"+strings.Join(regexp.MustCompile(`(?m)^ +etcdctl .*`).FindAllString(report, -1), "\n"))
	ctl(t, etcd, 0, "--user ann:x put /m 1")
	ctl(t, etcd, 0, "--user ann:x get /z")
	wantSameState(t, c)
	etcd.Stop(t)
	check(t, etcd, 0)
}
