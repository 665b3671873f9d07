// Package archive tests castctl's archive, history, diff and rollback.
package archive

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const limit = 2 * time.Minute

func TestMain(m *testing.M) { harness.Main(m) }

// A fixture is a cluster, and a shell whose $URL is the cluster's archive.
type fixture struct {
	t       testing.TB
	cluster *harness.Cluster
	client  *clientv3.Client
	shell   *harness.Shell
	user    string
}

// program returns the path of castd, or of a version of etcd.
func program(t testing.TB, name string) string {
	if name == "castd" {
		return harness.Binary()
	}
	return harness.Etcd(t, name)
}

func newFixture(t testing.TB, c *harness.Cluster) *fixture {
	f := &fixture{t: t, cluster: c, client: c.Client(t), shell: c.Shell(t)}
	f.set("URL=file://" + f.path("archive"))
	return f
}

func single(t *testing.T, server string, flags ...string) *fixture {
	t.Parallel()
	return newFixture(t, harness.StartClusterOf(t, program(t, server), 1, slices.Concat(harness.FastFlags, flags)...))
}

func onBothServers(t *testing.T, test func(*testing.T, *fixture), flags ...string) {
	t.Parallel()
	for _, server := range []string{"castd", "3.7"} {
		t.Run(server, func(t *testing.T) { test(t, single(t, server, flags...)) })
	}
}

func (f *fixture) set(variables ...string) { f.shell.Env = append(f.shell.Env, variables...) }

func (f *fixture) path(name string) string { return filepath.Join(f.shell.Dir, name) }

func (f *fixture) enableAuth() {
	f.cluster.Members[0].EnableAuth(f.t)
	f.user, f.client = "root", f.cluster.Members[0].ClientAs(f.t, "root")
	f.set("ETCDCTL_USER=root:x")
}

func (f *fixture) run(format string, args ...any) string {
	f.t.Helper()
	return f.shell.Run(f.t, fmt.Sprintf(format, args...)).Stdout
}

// fails expects an error whose output matches the pattern.
func (f *fixture) fails(script, pattern string) {
	f.t.Helper()
	result := f.shell.Try(f.t, script)
	harness.Equal(f.t, script+" fails", result.Code != 0, true)
	matches(f.t, result.Stdout+result.Stderr, pattern)
}

var matches = harness.Matches

// commit returns the revision after a transaction.
func (f *fixture) commit(ops ...clientv3.Op) int64 {
	f.t.Helper()
	response, err := f.client.Txn(harness.Context(f.t, limit)).Then(ops...).Commit()
	harness.Fatal(f.t, err)
	return response.Header.Revision
}

func (f *fixture) put(key, value string, options ...clientv3.OpOption) int64 {
	f.t.Helper()
	return f.commit(clientv3.OpPut(key, value, options...))
}

func (f *fixture) delete(prefix string) int64 {
	return f.commit(clientv3.OpDelete(prefix, clientv3.WithPrefix()))
}

// fill writes values that cannot be compressed, in transactions of `batch` keys.
func (f *fixture) fill(prefix string, keys, size, batch int) (revision int64) {
	random, value := rand.NewChaCha8(sha256.Sum256([]byte(prefix))), make([]byte, size)
	for first := 0; first < keys; first += batch {
		var ops []clientv3.Op
		for i := first; i < min(keys, first+batch); i++ {
			_, _ = random.Read(value)
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("%s%07d", prefix, i), string(value)))
		}
		revision = f.commit(ops...)
	}
	return revision
}

func (f *fixture) grant(ttl int64) clientv3.LeaseID {
	lease, err := f.client.Grant(harness.Context(f.t, limit), ttl)
	harness.Fatal(f.t, err)
	return lease.ID
}

// keysAt describes all keys with all their fields.
func keysAt(t testing.TB, client *clientv3.Client, revision int64) string {
	t.Helper()
	response, err := client.Get(harness.Context(t, limit), "", clientv3.WithPrefix(), clientv3.WithRev(revision))
	harness.Fatal(t, err)
	return fmt.Sprintf("%d keys, %x", response.Count, sha256.Sum256([]byte(harness.FormatKVs(response.Kvs))))
}

type archiver struct {
	t       testing.TB
	shell   *harness.Shell
	stop    func()
	metrics string
}

// startArchiver returns when the archive has the cluster's current state.
func (f *fixture) startArchiver(flags string) *archiver {
	f.t.Helper()
	a := f.launchArchiver(flags)
	a.waitFor("base_timestamp_seconds", 1)
	f.waitUntilArchived()
	return a
}

func (f *fixture) launchArchiver(flags string) *archiver {
	a := &archiver{t: f.t, shell: harness.NewShell(f.t, slices.Clone(f.shell.Env)...), metrics: "http://" + harness.FreeAddr()}
	a.stop = a.shell.Start(f.t, "exec castctl archive run $URL --flush-interval 100ms --listen-metrics-url "+a.metrics+" "+flags)
	return a
}

func (a *archiver) kill() {
	harness.Fatal(a.t, a.shell.Started.Kill())
	a.stop()
}

// metric returns -1 while the archiver does not answer.
func (a *archiver) metric(name string) int64 {
	response, err := http.Get(a.metrics + "/metrics")
	if err != nil {
		return -1
	}
	defer response.Body.Close()
	text, _ := io.ReadAll(response.Body)
	_, rest, _ := strings.Cut(string(text), "\ncastd_archive_"+name+" ")
	value, err := strconv.ParseInt(strings.Split(rest, "\n")[0], 10, 64)
	harness.Fatal(a.t, err)
	return value
}

func (a *archiver) waitFor(metric string, least int64) {
	a.t.Helper()
	harness.Eventually(a.t, limit, metric, func() error {
		if value := a.metric(metric); value < least {
			return fmt.Errorf("%d is below %d", value, least)
		}
		return nil
	})
}

func (a *archiver) waitForLog(text string) {
	a.t.Helper()
	a.shell.WaitFor(a.t, fmt.Sprintf("grep %q server.log", text))
}

type point struct {
	Revision int64
	Time     time.Time
	// Start is the revision at which the restored cluster starts.
	Start int64 `json:"snapshot_revision"`
}

type chain struct {
	ID         string
	Bases      int
	Restorable []struct{ First, Last point }
}

// chains returns nothing while there is no archive.
func (f *fixture) chains() []chain {
	var status struct{ Chains []chain }
	if text := f.shell.Try(f.t, "castctl archive status $URL -w json").Stdout; text != "" {
		harness.Fatal(f.t, json.Unmarshal([]byte(text), &status))
	}
	return status.Chains
}

func (f *fixture) waitForChain(what string, condition func(chain) bool) {
	f.t.Helper()
	harness.Eventually(f.t, limit, what, func() error {
		if chains := f.chains(); !slices.ContainsFunc(chains, condition) {
			return fmt.Errorf("%+v", chains)
		}
		return nil
	})
}

// waitUntilArchived waits until the current revision and the current time can be restored.
func (f *fixture) waitUntilArchived() {
	f.t.Helper()
	response, err := f.client.Get(harness.Context(f.t, limit), "any")
	harness.Fatal(f.t, err)
	now := time.Now()
	f.waitForChain("an archive that is up to date", func(c chain) bool {
		n := len(c.Restorable)
		return n > 0 && c.Restorable[n-1].Last.Revision >= response.Header.Revision && c.Restorable[n-1].Last.Time.After(now)
	})
}

// restore writes backup.db.
func (f *fixture) restore(flags string) (restored point) {
	f.t.Helper()
	harness.Fatal(f.t, json.Unmarshal([]byte(f.run("castctl archive restore $URL --output backup.db -w json %s", flags)), &restored))
	return restored
}

// serveBackup starts a new cluster from backup.db.
func (f *fixture) serveBackup(server string) *harness.Server {
	f.t.Helper()
	c, tool := harness.PrepareCluster(f.t, 1, harness.FastFlags...), harness.Etcdutl(f.t)
	if server == "castd" {
		tool = harness.ToolPath("castutl")
	}
	c.UseBinary(program(f.t, server))
	c.Restore(f.t, f.path("backup.db"), []string{tool})
	c.StartAll(f.t)
	return c.Members[0]
}

// checkRestore compares a restore with the cluster's own history, and returns the restored point.
func (f *fixture) checkRestore(server, flags string) point {
	f.t.Helper()
	restored := f.restore(flags)
	s := f.serveBackup(server)
	defer s.Kill(f.t)
	harness.Equal(f.t, server+" after restore "+flags, keysAt(f.t, s.ClientAs(f.t, f.user), 0), keysAt(f.t, f.client, restored.Revision))
	return restored
}

// replaceCluster restores backup.db with the cluster's own addresses, so that the cluster keeps its id.
func (f *fixture) replaceCluster() {
	f.cluster.Restore(f.t, f.path("backup.db"), []string{harness.ToolPath("castutl")})
	f.cluster.StartAll(f.t)
	f.client = f.cluster.Client(f.t)
}

// useS3 moves $URL to a new Garage server, and returns the server's address.
func (f *fixture) useS3() string {
	garage := harness.Reference(f.t, "garage/bin/garage")
	id, secret, address, rpc := "GK"+strings.Repeat("1", 24), strings.Repeat("2", 64), harness.FreeAddr(), harness.FreeAddr()
	shell := harness.NewShell(f.t, "GARAGE="+garage, "GARAGE_CONFIG_FILE=garage.toml", "RUST_LOG=warn", "ID="+id, "SECRET="+secret)
	harness.Fatal(f.t, os.WriteFile(filepath.Join(shell.Dir, "garage.toml"), fmt.Appendf(nil, `metadata_dir = "meta"
data_dir = "data"
replication_factor = 1
compression_level = "none"
rpc_bind_addr = %q
rpc_public_addr = %[1]q
rpc_secret = %q
s3_api = { s3_region = "us-east-1", api_bind_addr = %q }
`, rpc, secret, address), 0o600))
	shell.Start(f.t, "exec $GARAGE server")
	f.t.Cleanup(func() { _ = shell.Started.Kill() })
	shell.WaitFor(f.t, `$GARAGE layout assign -z zone -c 10G "$($GARAGE node id -q | cut -d@ -f1)"`)
	shell.Run(f.t, "$GARAGE layout apply --version 1")
	shell.WaitFor(f.t, "$GARAGE bucket create backups")
	shell.Run(f.t, "$GARAGE key import --yes $ID $SECRET; $GARAGE bucket allow --read --write backups --key $ID")
	f.set("URL=s3://backups/etcd", "AWS_ENDPOINT_URL=http://"+address, "AWS_ACCESS_KEY_ID="+id, "AWS_SECRET_ACCESS_KEY="+secret)
	return address
}
