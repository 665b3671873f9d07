package migration

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// Operators change the binary's name, and later change it back with castutl export.
func TestClusterMovesToCastdAndBack(t *testing.T) {
	for version, etcd := range etcds(t) {
		for _, members := range harness.ShortOrFull([]int{3}, []int{1, 3}) {
			keys := 5_000
			if members == 1 {
				keys = 1_000_000
			}
			t.Run(fmt.Sprintf("%s with %d members", version, members), func(t *testing.T) {
				cluster := harness.StartClusterOf(t, etcd, members)
				fill(t, cluster.Members[0], keys)
				moveToCastd(t, cluster)
				moveToEtcd(t, cluster, etcd, version)
				moveToCastd(t, cluster)
			})
		}
	}
}

func moveToCastd(t *testing.T, cluster *harness.Cluster) {
	t.Helper()
	before := state(t, cluster.Members[0])
	// As after a power cut, the database is behind the log.
	cluster.KillAll(t)
	cluster.UseBinary(harness.Binary())
	cluster.StartAll(t)
	for _, s := range cluster.Members {
		s.CatchUp(t)
		harness.Equal(t, "state of "+s.Name+" in castd", state(t, s), before)
	}
	write(t, cluster.Members[0], "written/in-castd")
}

func moveToEtcd(t *testing.T, cluster *harness.Cluster, etcd, version string) {
	t.Helper()
	before := state(t, cluster.Members[0])
	cluster.KillAll(t)
	for _, s := range cluster.Members {
		exported := s.DataDir() + ".exported"
		run(t, castutl(), "export", "--data-dir", s.DataDir(), "--output", exported, "--etcd-version", version)
		harness.Fatal(t, os.RemoveAll(s.DataDir()))
		harness.Fatal(t, os.Rename(exported, s.DataDir()))
	}
	cluster.UseBinary(etcd)
	cluster.StartAll(t)
	for _, s := range cluster.Members {
		s.CatchUp(t)
		harness.Equal(t, "state of "+s.Name+" in etcd", state(t, s), before)
	}
	write(t, cluster.Members[0], "written/in-etcd")
}

// However often the first start is killed, the data of etcd is there, unchanged, until castd has
// taken it over completely.
func TestKilledMigrationStartsOverOrContinues(t *testing.T) {
	s := harness.StartBinary(t, etcds(t)["3.5"])
	fill(t, s, 20_000)
	before := state(t, s)
	s.Stop(t)
	original := hashFile(t, filepath.Join(s.DataDir(), "member/snap/db"))
	s.UseBinary(harness.Binary())
	kills := 0
	for pause := 10 * time.Millisecond; ; pause += harness.ShortOrFull(pause/2, 7*time.Millisecond) {
		s.Launch(t)
		time.Sleep(pause) // the moment of the kill
		s.Kill(t)
		kept := filepath.Join(s.DataDir(), "member/snap.etcd/db")
		if _, err := os.Stat(kept); err != nil {
			kept = filepath.Join(s.DataDir(), "member/snap/snap.etcd/db")
		}
		if _, err := os.Stat(kept); err == nil {
			harness.Equal(t, "hash of the kept database", hashFile(t, kept), original)
			break
		}
		harness.Equal(t, "hash of the database", hashFile(t, filepath.Join(s.DataDir(), "member/snap/db")), original)
		kills++
	}
	if kills == 0 {
		t.Error("the first start was never interrupted")
	}
	s.Restart(t)
	harness.Equal(t, "state", state(t, s), before)
}

func hashFile(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	harness.Fatal(t, err)
	return fmt.Sprintf("%x", sha256.Sum256(content))
}

// castd takes over the keys, users and index of the v2 API, from the snapshot and from the log. They are in
// its backups, and etcd gets them back.
func TestKeysOfTheV2API(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, etcds(t)["3.4"], "--enable-v2", "--snapshot-count=10")
	for i := range 35 {
		v2(t, s, "PUT", fmt.Sprintf("keys/dir%d/key", i%9), fmt.Sprintf("value=%d", i))
	}
	v2(t, s, "PUT", "auth/users/root", `{"user":"root","password":"p"}`)
	v2(t, s, "PUT", "keys/ttl", "value=1&ttl=1000000")
	v2(t, s, "POST", "keys/queue", "value=1")
	v2(t, s, "DELETE", "keys/dir3?recursive=true", "")
	want := v2State(t, s)
	check := func(t *testing.T, s *harness.Server, want string) {
		t.Helper()
		harness.Equal(t, "keys and users", v2State(t, s), want)
		if reply := v2(t, s, "GET", "keys/ttl?wait=true&waitIndex=5", ""); !strings.Contains(reply, `"errorCode":401`) {
			t.Errorf("a watch from before the move: %s", reply)
		}
	}
	s.Kill(t)
	s.UseBinary(harness.Binary())
	s.Restart(t)
	check(t, s, want)

	v2(t, s, "PUT", "keys/dir-1/é", "value=<ä>&ttl=1000000")
	want = v2State(t, s)
	snapshot := save(t, s)
	check(t, restore(t, snapshot, harness.Binary(), castutl(), "--enable-v2"), want)
	// etcd's tool leaves them in the file, where they are outdated.
	restored := restore(t, snapshot, etcds(t)["3.7"], harness.Etcdutl(t))
	again := restore(t, save(t, restored), harness.Binary(), castutl(), "--enable-v2")
	if reply := v2(t, again, "GET", "keys/ttl", ""); !strings.Contains(reply, `"errorCode":100`) {
		t.Errorf("a key from a backup before that of etcd: %s", reply)
	}

	s.Kill(t)
	for _, version := range []string{"3.4", "3.5"} {
		exported := filepath.Join(t.TempDir(), version)
		run(t, castutl(), "export", "--data-dir", s.DataDir(), "--output", exported, "--etcd-version", version)
		back := harness.StartBinary(t, etcds(t)[version], "--enable-v2")
		back.Kill(t)
		harness.Fatal(t, os.RemoveAll(back.DataDir()))
		harness.Fatal(t, os.Rename(exported, back.DataDir()))
		back.Restart(t)
		check(t, back, want)
		v2(t, back, "PUT", "keys/after", "value=1")
		back.Kill(t)
	}
	s.Restart(t)
	run(t, harness.ToolPath("castctl"), "--endpoints", s.Addr, "upgrade", "3.7")
	s.Stop(t)
	_, errors, code := try(t, castutl(), "export", "--data-dir", s.DataDir(), "--output", s.DataDir()+".new")
	if code != 1 || !strings.Contains(errors, "add --etcd-version 3.5") {
		t.Errorf("export to an etcd without v2: exit status %d, %s", code, errors)
	}
}

// v2 makes a request to the v2 API and returns the response.
func v2(t *testing.T, s *harness.Server, method, path, body string) string {
	t.Helper()
	req, err := http.NewRequest(method, s.URL()+"/v2/"+path, strings.NewReader(body))
	harness.Fatal(t, err)
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	reply, err := http.DefaultClient.Do(req)
	harness.Fatal(t, err)
	defer reply.Body.Close()
	text, err := io.ReadAll(reply.Body)
	harness.Fatal(t, err)
	return string(text)
}

// v2State returns all keys and users of the v2 API, without the time that is left.
func v2State(t *testing.T, s *harness.Server) string {
	t.Helper()
	state := v2(t, s, "GET", "keys/?recursive=true&sorted=true", "") + v2(t, s, "GET", "auth/users", "")
	return regexp.MustCompile(`"ttl":\d+`).ReplaceAllString(state, "")
}

// Each refusal says what to do, and changes nothing.
func TestDataOfEtcdIsRefused(t *testing.T) {
	t.Parallel()
	start := func(t *testing.T, s *harness.Server) string {
		t.Helper()
		_, errors, code := try(t, harness.Binary(), "--data-dir", s.DataDir(), "--listen-client-urls", "http://"+harness.FreeAddr(),
			"--advertise-client-urls", s.URL(), "--listen-peer-urls", "http://"+harness.FreeAddr())
		harness.Equal(t, "exit code", code, 1)
		return errors
	}
	want := func(t *testing.T, log, text string) {
		t.Helper()
		if !strings.Contains(log, text) {
			t.Errorf("the log does not contain %q:\n%s", text, log)
		}
	}
	t.Run("while etcd runs", func(t *testing.T) {
		s := harness.StartBinary(t, etcds(t)["3.7"])
		want(t, start(t, s), "is in use by a running etcd: stop it first")
		fill(t, s, 100) // it still works
	})
	t.Run("when the database is damaged", func(t *testing.T) {
		s := harness.StartBinary(t, etcds(t)["3.7"])
		fill(t, s, 1000)
		s.Stop(t)
		path := filepath.Join(s.DataDir(), "member/snap/db")
		content, err := os.ReadFile(path)
		harness.Fatal(t, err)
		harness.Fatal(t, os.WriteFile(path, content[:5*4096], 0o600))
		want(t, start(t, s), "member/snap/db is damaged at offset")
	})
}

// etcd creates its database before it knows whether it can join its cluster.
func TestDirectoryOfFailedFirstStartIsUsed(t *testing.T) {
	t.Parallel()
	s := harness.StartBinary(t, harness.Binary())
	s.Kill(t)
	harness.Fatal(t, os.RemoveAll(s.DataDir()))
	_, _, code := try(t, etcds(t)["3.7"], "--data-dir", s.DataDir(), "--name", s.Name, "--listen-client-urls", s.URL(),
		"--advertise-client-urls", s.URL(), "--initial-cluster", s.Name+"=http://127.0.0.1:1")
	harness.Equal(t, "etcd's exit code", code, 1)
	if _, err := os.Stat(filepath.Join(s.DataDir(), "member/snap/db")); err != nil {
		t.Fatal(err)
	}
	s.Restart(t)
	s.Kill(t)
	s.Restart(t)
}

func TestRestoreWithABumpHasTheHashOfEtcdutl(t *testing.T) {
	t.Parallel()
	cluster := harness.StartEtcds(t, "3.7", 2, harness.CorruptionChecks("3.7")...)
	etcd, ours := cluster.Members[0], cluster.Members[1]
	ours.UseBinary(harness.Binary())
	// The first backup is empty, and later ones have the record of an earlier bump.
	for _, source := range []*harness.Server{etcd, ours, etcd} {
		cluster.Restore(t, source.Backup(t), []string{harness.Etcdutl(t), castutl()}, harness.BumpFlags...)
		cluster.StartAll(t)
		_, err := ours.SingleClient(t).Put(harness.Context(t, testTimeout), "key", "value")
		harness.Fatal(t, err)
		etcd.CatchUp(t)
		harness.Equal(t, "state", describe(t, ours), describe(t, etcd))
	}
}

// Members of the last release and of this one work together while a cluster is upgraded.
func TestRollingUpgradeKeepsServing(t *testing.T) {
	t.Parallel()
	upgrade(t, harness.StartClusterOf(t, harness.Reference(t, "castd-2ac9ce22"), 3))
}

func upgrade(t *testing.T, cluster *harness.Cluster) {
	fill(t, cluster.Members[0], 1000)
	for i, s := range cluster.Members {
		s.Stop(t)
		write(t, cluster.Members[(i+1)%3], "written/without-"+s.Name)
		s.UseBinary(harness.Binary())
		s.Restart(t)
		everyOperation(t, cluster, s.Name)
		for _, other := range cluster.Members {
			other.CatchUp(t)
			harness.Equal(t, other.Name+" after the upgrade of "+s.Name, state(t, other), state(t, cluster.Members[0]))
		}
	}
}

// everyOperation replicates an operation of each kind through every member.
func everyOperation(t *testing.T, cluster *harness.Cluster, name string) {
	t.Helper()
	ctx := harness.Context(t, testTimeout)
	for _, s := range cluster.Members {
		c, key := client(t, s), "upgrade/"+name+"/"+s.Name
		granted, err := c.Grant(ctx, 100)
		harness.Fatal(t, err)
		put, err := c.Put(ctx, key, "1", clientv3.WithLease(granted.ID))
		harness.Fatal(t, err)
		_, err = c.Txn(ctx).If(clientv3.Compare(clientv3.Value(key), "=", "1")).Then(clientv3.OpDelete(key)).Commit()
		harness.Fatal(t, err)
		_, err = c.Revoke(ctx, granted.ID)
		harness.Fatal(t, err)
		_, err = c.Compact(ctx, put.Header.Revision)
		harness.Fatal(t, err)
		user := strings.ReplaceAll(key, "/", "-")
		_, err = c.UserAdd(ctx, user, "secret")
		harness.Fatal(t, err)
		_, err = c.UserGrantRole(ctx, user, "reader")
		harness.Fatal(t, err)
		_, err = c.UserDelete(ctx, user)
		harness.Fatal(t, err)
	}
}
