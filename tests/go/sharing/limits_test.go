package sharing

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const stopAll = "castctl limit set --for-host 127.0.0.0/8 --writes 0 --write-bytes 0 --reads 0 --watchers 0"

func put(t *testing.T, client *clientv3.Client, key string) error {
	_, err := client.Put(ctx(t), key, "value")
	return err
}

func errorOf(_ any, err error) error { return err }

func watchError(t *testing.T, client *clientv3.Client) error {
	created := <-client.Watch(ctx(t), "other", clientv3.WithCreatedNotify())
	return created.Err()
}

func wantRefusal(t *testing.T, what string, err error) {
	t.Helper()
	harness.Equal(t, what, rpctypes.Error(err), rpctypes.ErrTooManyRequests)
}

func post(t *testing.T, s *harness.Server, path, body string) string {
	t.Helper()
	reply, err := s.Request("POST", path, body)
	harness.Fatal(t, err)
	return reply.Body
}

func TestTightestRuleRefusesOnlyWhatItNames(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	s, shell := c.Members[0], c.Shell(t, longTimeout)
	client := s.Client(t)
	lease, err := client.Grant(ctx(t), 600)
	harness.Fatal(t, err)
	other, err := client.Grant(ctx(t), 600)
	harness.Fatal(t, err)
	shell.Run(t, "castctl put a 1; castctl put b 1")
	events := client.Watch(ctx(t), "a", clientv3.WithCreatedNotify())
	<-events
	lock := func(lease clientv3.LeaseID) string {
		return post(t, s, "/v3/lock/lock", fmt.Sprintf(`{"name":"bG9jaw==","lease":"%d"}`, lease))
	}
	held := lock(lease.ID)
	leader := post(t, s, "/v3/election/campaign", fmt.Sprintf(`{"name":"dm90ZQ==","lease":"%d"}`, lease.ID))
	waited := make(chan string, 1)
	go func() { waited <- lock(other.ID) }()
	shell.WaitFor(t, `[ "$(castctl get lock/ --prefix --keys-only | grep -c lock)" = 2 ]`)

	shell.Run(t, stopAll)
	wantRefusal(t, "put", put(t, client, "a"))
	wantRefusal(t, "get", errorOf(client.Get(ctx(t), "a")))
	wantRefusal(t, "grant", errorOf(client.Grant(ctx(t), 60)))
	wantRefusal(t, "reading transaction", errorOf(client.Txn(ctx(t)).Then(clientv3.OpGet("a")).Commit()))
	wantRefusal(t, "nested put", errorOf(client.Txn(ctx(t)).Else(clientv3.OpTxn(nil, []clientv3.Op{clientv3.OpPut("a", "")}, nil)).Commit()))
	wantRefusal(t, "watch", watchError(t, client))
	stream, err := pb.NewKVClient(s.Conn(t)).RangeStream(ctx(t), &pb.RangeRequest{Key: []byte("a")})
	harness.Fatal(t, err)
	wantRefusal(t, "stream", errorOf(stream.Recv()))
	for _, reply := range []string{post(t, s, "/v3/kv/put", `{"key":"YQ=="}`), lock(lease.ID), post(t, s, "/v3/election/proclaim", leader)} {
		harness.Matches(t, reply, "too many requests")
	}

	harness.Matches(t, post(t, s, "/v3/lock/unlock", held), `^\{"header"`)
	harness.Matches(t, <-waited, `"key"`)
	harness.Matches(t, post(t, s, "/v3/election/resign", leader), `^\{"header"`)
	harness.Fatal(t, errors.Join(
		errorOf(client.KeepAliveOnce(ctx(t), lease.ID)),
		errorOf(client.Revoke(ctx(t), other.ID)),
		errorOf(client.Delete(ctx(t), "a")),
		errorOf(client.Txn(ctx(t)).Then(clientv3.OpDelete("b")).Else(clientv3.OpGet("b")).Commit()),
		errorOf(client.Compact(ctx(t), 2)),
	))
	harness.Equal(t, "events of the older watcher", len((<-events).Events), 1)
	for _, path := range []string{"/health", "/readyz", "/livez"} {
		s.WaitForPage(t, path, 200, "")
	}
	harness.Equal(t, "refused watchers", s.Metric(t, `castd_limit_refusals_total{limit="watchers",rule="127.0.0.0/8"}`), 1)
	shell.Run(t, "castctl limit set --for-host 10.0.0.1 --reads 1; castctl limit list; castctl endpoint health; castctl limit remove --for-host 127.0.0.0/8")
	shell.WaitFor(t, "castctl put a 1")
}

func TestWatcherThatEndsInAnyWayFreesItsPlace(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	s := c.Members[0]
	c.Shell(t, longTimeout).Run(t, "castctl put a 1; castctl put a 2; castctl compact 3; castctl limit set --for-host 127.0.0.1 --watchers 1")
	conn := s.Conn(t)
	stream, err := pb.NewWatchClient(conn).Watch(ctx(t))
	harness.Fatal(t, err)
	next := func() *pb.WatchResponse {
		response, err := stream.Recv()
		harness.Fatal(t, err)
		return response
	}
	create := func(revision int64) *pb.WatchResponse {
		request := &pb.WatchCreateRequest{Key: []byte("a"), StartRevision: revision}
		harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))
		return next()
	}
	create(1)
	harness.Equal(t, "compact revision", next().CompactRevision, 3)
	first := create(0)
	harness.Equal(t, "reason after a compaction", first.CancelReason, "")
	harness.Equal(t, "reason above the limit", create(0).CancelReason, "etcdserver: too many requests")
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: first.WatchId}}}))
	next()
	harness.Equal(t, "reason after a cancellation", create(0).CancelReason, "")
	harness.Fatal(t, conn.Close())
	client := s.Client(t)
	harness.Eventually(t, time.Minute, "the closed stream frees its place", func() error {
		return watchError(t, client)
	})
}

func TestRootIsExemptOnlyWhileItHasTheRoleAndAuthenticationIsOn(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1, "--bcrypt-cost=4")
	shell := addUsers(t, c, "app")
	shell.Run(t, stopAll+"; castctl put a 1; castctl get a")
	harness.Matches(t, shell.Try(t, "castctl limit set --for-user root --writes 0").Stderr, "role root, which is never limited")
	harness.Matches(t, shell.Run(t, "castctl limit set --for-user ap --writes 0").Stderr, `no user "ap"`)
	harness.Matches(t, shell.Try(t, "ETCDCTL_USER=app:x castctl limit remove --for-user ap").Stderr, "permission denied")
	wantRefusal(t, "put after a login", put(t, connect(t, "app", "127.0.0.1", c.Members...), "/app/a"))
	shell.Run(t, "castctl user grant-role app root")
	shell.WaitFor(t, "ETCDCTL_USER=app:x castctl put a 1")
	shell.Run(t, "castctl auth disable")
	shell.WaitFor(t, `[[ $(castctl put a 1 2>&1) == *"too many requests"* ]]`)
}

func TestRulesOutlastAnUnreadableValueARestartAndARestore(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	s, shell := c.Members[0], c.Shell(t, longTimeout)
	shell.Run(t, "castctl limit set --for-host 127.0.0.1 --writes 0")
	backup := s.Backup(t)
	shell.Run(t, `castctl put castd/limits '{"rules": [{"host": "127.0.0.1", "write": 5}]}'`)
	s.WaitForLog(t, "unknown field `write`")
	harness.Matches(t, shell.Try(t, "castctl limit list").Stderr, "unknown field `write`")
	shell.WaitFor(t, "castctl top --count 1 | grep 'castd/limits is unreadable'")
	wantRefusal(t, "put", put(t, s.Client(t), "a"))
	s.Kill(t)
	s.Restart(t)
	wantRefusal(t, "put after a restart", put(t, s.Client(t), "a"))
	c.Restore(t, backup, []string{harness.ToolPath("castutl")})
	c.StartAll(t)
	wantRefusal(t, "put after a restore", put(t, s.Client(t), "a"))
}

func TestProxyWithoutReadsStaysHealthyAndNoticesARestore(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	s, shell := c.Members[0], c.Shell(t, longTimeout)
	proxy := harness.StartProxyOf(t, harness.Binary(), s)
	events := proxy.Client(t).Watch(ctx(t), "a", clientv3.WithCreatedNotify())
	<-events
	shell.Run(t, "castctl limit set --for-host 127.0.0.1 --reads 0")
	proxy.WaitForPage(t, "/health", 200, "true")
	backup := t.TempDir() + "/backup"
	shell.Run(t, "castctl snapshot save "+backup)
	// The harness waits for a read, which the rule would refuse.
	restart := func() { s.Launch(t); s.WaitForPage(t, "/readyz", 200, "") }
	s.Kill(t)
	restart()
	for range 5 {
		shell.Run(t, "castctl put a 1")
		harness.Equal(t, "events after a restart", len((<-events).Events), 1)
	}
	s.Kill(t)
	shell.Run(t, fmt.Sprintf("rm -r %[2]s; castutl snapshot restore %[1]s --data-dir %[2]s --name m1 --initial-cluster m1=%[3]s --initial-advertise-peer-urls %[3]s", backup, s.DataDir(), s.PeerURL()))
	restart()
	response := <-events
	harness.Equal(t, "end of the watch", response.Err(), rpctypes.ErrCompacted)
}

func TestRuleIsSetOnlyIfEachMemberWillEnforceIt(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.7", 3)
	shell := c.Shell(t, longTimeout)
	const set = "castctl limit set --for-host 127.0.0.7 --writes 0"
	c.Members[0].SwapToCastd(t)
	c.Members[1].SwapToCastd(t)
	harness.Matches(t, shell.Try(t, set+" --ignore-unreachable").Stderr, "m3 would not enforce it")
	c.Members[2].SwapToCastd(t)
	throughProxy := shell.Try(t, "ETCDCTL_ENDPOINTS="+harness.StartProxyOf(t, harness.Binary(), c.Members[0]).URL()+" "+set)
	harness.Matches(t, throughProxy.Stderr, "no limit was set")
	c.Members[2].Stop(t)
	harness.Matches(t, shell.Try(t, set).Stderr, "m3 does not answer")
	harness.Equal(t, "rules after failures", shell.Run(t, "castctl get castd/limits").Stdout, "")
	shell.Run(t, set+" --ignore-unreachable")
	c.Members[2].Restart(t)
	wantRefusal(t, "put at the member that was down", put(t, connect(t, "", "127.0.0.7", c.Members[2]), "a"))
}

func TestMirrorAndUndoSkipTheRules(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 1)
	shell := c.Shell(t, longTimeout)
	list := func() string { return shell.Run(t, "castctl get castd/ --prefix --keys-only").Stdout }
	shell.Run(t, `castctl put castd/other 1; castctl limit set --for-host 10.0.0.7 --writes 0; castctl del castd/ --prefix
castctl undelete castd/ --prefix --apply`)
	harness.Equal(t, "keys after an undelete", list(), "castd/other\n\n")
	shell.Run(t, "castctl limit set --for-host 10.0.0.7 --writes 0; castctl put castd/z 1; castctl rollback castd/ --prefix --at 2 --overwrite --delete --apply")
	harness.Equal(t, "keys after a rollback", list(), "castd/limits\n\ncastd/other\n\n")

	mirror, security := harness.StartCluster(t, 1), harness.CurrentSecurity()
	shell.Start(t, fmt.Sprintf("exec castctl make-mirror %s --dest-cacert=%s --dest-cert=%s --dest-key=%s",
		mirror.Members[0].URL(), security.CAFile, security.CertFile, security.KeyFile))
	atMirror := mirror.Shell(t, longTimeout)
	atMirror.WaitFor(t, "castctl get castd/other | grep other")
	shell.Run(t, "castctl limit set --for-host 10.0.0.8 --writes 0; castctl put last 1")
	atMirror.WaitFor(t, "castctl get last | grep last")
	harness.Equal(t, "rules at the mirror", atMirror.Run(t, "castctl get castd/limits").Stdout, "")
}
