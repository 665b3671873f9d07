package sharing

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type line struct {
	Operation, User, Member, Address, Certificate, Missing string
	Index, Revision                                        int64
	Expired, Replayed                                      bool
	Keys                                                   []map[string]any
	Target                                                 map[string]string
	MoreKeys                                               int   `json:"more_keys"`
	FirstIndex                                             int64 `json:"first_index"`
	LastIndex                                              int64 `json:"last_index"`
}

// readLog returns the complete lines of the files, all of which must be JSON.
func readLog(t *testing.T, paths ...string) (lines []line) {
	t.Helper()
	for _, path := range paths {
		text, err := os.ReadFile(path)
		harness.Fatal(t, err)
		for encoded := range strings.Lines(string(text)) {
			if strings.HasSuffix(encoded, "\n") {
				lines = append(lines, line{})
				harness.Fatal(t, json.Unmarshal([]byte(encoded), &lines[len(lines)-1]))
			}
		}
	}
	return lines
}

func waitForLine(t *testing.T, path string, matches func(line) bool) (found line) {
	t.Helper()
	harness.Eventually(t, time.Minute, "the line is written", func() error {
		lines := readLog(t, path)
		at := slices.IndexFunc(lines, matches)
		if at < 0 {
			return harness.ErrNotYet
		}
		found = lines[at]
		return nil
	})
	return found
}

func startAudited(t *testing.T, flags ...string) (*harness.Cluster, string) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "audit.log")
	return harness.StartCluster(t, 1, append(flags, "--audit-log="+path)...), path
}

func TestLogHasEachEffectOnceAndNoSecret(t *testing.T) {
	c, path := startAudited(t, "--enable-v2")
	s := c.Members[0]
	client := s.Client(t)
	c.Shell(t, longTimeout).Run(t, `castctl put $'a\nb' SECRET; castctl put $'\xff' SECRET; castctl del missing; ! castctl put a SECRET --lease 1
castctl user add $'an\nn:SECRET'; castctl role add r; castctl user grant-role $'an\nn' r; castctl user grant-role $'an\nn' r
castctl alarm list; castctl compact 2; ! castctl compact 2`)
	untrue := []clientv3.Cmp{clientv3.Compare(clientv3.Value("missing"), "=", "SECRET")}
	nested := clientv3.OpTxn(untrue, []clientv3.Op{clientv3.OpPut("not", "")}, []clientv3.Op{clientv3.OpPut("else", "SECRET"), clientv3.OpDelete("a\nb")})
	harness.Fatal(t, errorOf(client.Txn(ctx(t)).Then(clientv3.OpGet("read"), nested).Commit()))
	harness.Fatal(t, errorOf(client.Txn(ctx(t)).If(untrue...).Then(clientv3.OpPut("not", "")).Commit()))
	post(t, s, "/v3/lease/grant", `{"ID":"1","TTL":"600"}`)
	post(t, s, "/v3/lock/lock", `{"name":"bG9jaw==","lease":"1"}`)
	harness.Fatal(t, errorOf(client.Revoke(ctx(t), 1)))
	for _, request := range [][3]string{{"PUT", "/v2/keys/old?value=SECRET"}, {"DELETE", "/v2/keys/missing"}, {"PUT", "/v2/auth/users/bob", `{"user":"bob","password":"SECRET"}`}} {
		harness.Fatal(t, errorOf(s.Request(request[0], request[1], request[2])))
	}
	post(t, s, "/v3/lease/grant", `{"ID":"2","TTL":"1"}`)
	expiry := waitForLine(t, path, func(l line) bool { return l.Expired })
	harness.Equal(t, "user and address of an expiry", expiry.User+expiry.Address, "")

	var got []string
	for _, l := range readLog(t, path) {
		if !strings.HasPrefix(fmt.Sprint(l.Keys), "[map[put:/2") {
			got = append(got, fmt.Sprintf("%d %s %v %v %v", l.Revision, l.Operation, l.Keys, l.Target, l.Expired))
		}
		if !l.Expired {
			harness.Matches(t, l.Address+" "+l.Certificate+" "+l.Member, fmt.Sprintf(`^127.0.0.1:\d+ client %x$`, s.ID(t)))
		}
	}
	harness.Equal(t, "lines", strings.Join(got, "|"), strings.Join([]string{
		"2 Put [map[put:a\nb]] map[] false",
		`3 Put [map[escaped:true put:\xff]] map[] false`,
		"3 AuthUserAdd [] map[user:an\nn] false",
		"3 AuthRoleAdd [] map[role:r] false",
		"3 AuthUserGrantRole [] map[role:r user:an\nn] false",
		"3 Compaction [] map[revision:2] false",
		"4 Txn [map[put:else] map[delete:a\nb]] map[] false",
		"4 LeaseGrant [] map[lease:0000000000000001] false",
		"5 Txn [map[put:lock/1]] map[] false",
		"6 LeaseRevoke [map[delete:lock/1]] map[lease:0000000000000001] false",
		"6 V2 [map[put:/1/old]] map[] false",
		"6 LeaseGrant [] map[lease:0000000000000002] false",
		"6 LeaseRevoke [] map[lease:0000000000000002] true",
	}, "|"))
	text, err := os.ReadFile(path)
	harness.Fatal(t, err)
	harness.Matches(t, string(text), "/2/users/bob")
	harness.Equal(t, "has a secret", strings.Contains(string(text), "SECRET") || strings.Contains(string(text), "$2"), false)
	info, err := os.Stat(path)
	harness.Fatal(t, err)
	harness.Equal(t, "mode", info.Mode(), 0o600)

	s.Kill(t)
	s.Restart(t)
	harness.Fatal(t, put(t, s.Client(t), "after"))
	s.Stop(t)
	lines := readLog(t, path)
	harness.Equal(t, "the last two lines are replayed", fmt.Sprint(lines[len(lines)-2].Replayed, lines[len(lines)-1].Replayed), "true false")
}

// fill puts keys of 250 bytes in transactions of 128.
func fill(t *testing.T, client *clientv3.Client, transactions int) {
	for transaction := range transactions {
		var puts []clientv3.Op
		for key := range 128 {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("/%0249d", 128*transaction+key), ""))
		}
		harness.Fatal(t, errorOf(client.Txn(ctx(t)).Then(puts...).Commit()))
	}
}

func TestLargeDeletionTakesOneShortLineAndTheFilesStayBounded(t *testing.T) {
	c, path := startAudited(t, "--audit-log-max-megabytes=5", "--unsafe-no-fsync")
	client, transactions := c.Client(t), harness.ShortOrFull(500, 8000)
	fill(t, client, transactions)
	harness.Fatal(t, errorOf(client.Delete(ctx(t), "/", clientv3.WithPrefix())))
	c.Shell(t).WaitFor(t, fmt.Sprintf("grep -q DeleteRange %s && [ $(ls %s | wc -l) = 5 ]", path, filepath.Dir(path)))
	deletion := waitForLine(t, path, func(l line) bool { return l.Operation == "DeleteRange" })
	harness.Equal(t, "keys", fmt.Sprint(len(deletion.Keys), deletion.MoreKeys), fmt.Sprint(128, 128*transactions-128))
	harness.Equal(t, "range", deletion.Target["key"]+deletion.Target["range_end"], "/0")
	harness.Fatal(t, os.RemoveAll(filepath.Dir(path)))
	harness.Fatal(t, put(t, client, "after the removal"))
	c.Shell(t).WaitFor(t, "grep -q removal "+path)
}

func TestTargetOfALinkIsNotRotated(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	harness.Fatal(t, os.Symlink("shared", dir+"/link"))
	s := harness.StartAlone(t, "--audit-log="+dir+"/link", "--audit-log-max-megabytes=5")
	fill(t, s.Client(t), 50)
	s.Stop(t)
	harness.Equal(t, "lines", len(readLog(t, dir+"/shared")), 50)
}

func TestPutAboveTheQuotaIsLoggedBecauseItIsApplied(t *testing.T) {
	t.Parallel()
	c, paths := startThree(t)
	c.Members[0].Stop(t)
	c.Members[0].RestartWith(t, "--quota-backend-bytes=1000")
	response, err := c.Members[1].SingleClient(t).Put(ctx(t), "large", strings.Repeat("v", 10_000))
	harness.Fatal(t, err)
	waitForLine(t, paths[0], func(l line) bool { return l.Operation == "Put" && l.Revision == response.Header.Revision })
	alarm := waitForLine(t, paths[0], func(l line) bool { return l.Operation == "Alarm" })
	harness.Equal(t, "alarm", alarm.Target["alarm"]+" "+alarm.Target["action"], "NOSPACE ACTIVATE")
}

func TestStalledFileDelaysNeitherWritesNorTheStop(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "pipe")
	harness.Fatal(t, syscall.Mkfifo(path, 0o600))
	pipe, err := os.OpenFile(path, os.O_RDWR, 0)
	harness.Fatal(t, err)
	defer pipe.Close()
	s := harness.StartAlone(t, "--audit-log="+path, "--unsafe-no-fsync")
	for client := s.Client(t); s.Metric(t, "castd_audit_dropped_lines_total") == 0; {
		fill(t, client, 200)
	}
	var gap line
	harness.Fatal(t, pipe.SetReadDeadline(time.Now().Add(time.Minute)))
	for lines := json.NewDecoder(pipe); gap.Missing == ""; {
		harness.Fatal(t, lines.Decode(&gap))
	}
	harness.Equal(t, "cause", gap.Missing, "queue full")
	s.Stop(t)
}

func TestFullDiskLeavesWholeLinesAndANamedGap(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartAlone(t), t.TempDir()
	s.RestartThrough(t, fmt.Sprintf(`exec unshare -rm sh -ec 'mount -t tmpfs -o size=200k none "$0"; head -c 150k /dev/zero >$0/other; exec "$@" --audit-log=$0/log' %q "$@"`, dir))
	dir = fmt.Sprintf("/proc/%d/root%s", s.Pid(), dir)
	fill(t, s.Client(t), 10)
	s.WaitForLog(t, "cannot write the audit log")
	harness.Fatal(t, os.Remove(dir+"/other"))
	gap := waitForLine(t, dir+"/log", func(l line) bool { return l.Missing == "write failed" })
	harness.Equal(t, "the gap has indexes", gap.FirstIndex > 0 && gap.FirstIndex <= gap.LastIndex, true)
	_, err := harness.TryStart(t, harness.Binary(), "--audit-log="+t.TempDir())
	harness.Matches(t, fmt.Sprint(err), "open the audit log")
}

func startThree(t *testing.T, flags ...string) (c *harness.Cluster, paths []string) {
	c = harness.PrepareCluster(t, 3)
	for _, s := range c.Members {
		paths = append(paths, filepath.Join(t.TempDir(), "audit.log"))
		s.SetFlags(append(slices.Clone(flags), "--audit-log="+paths[len(paths)-1])...)
	}
	c.StartAll(t)
	return c, paths
}

func TestEachWatchedRevisionIsLoggedDespiteKillsAndImpatientClients(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		c, paths := startThree(t, "--snapshot-count=20", "--snapshot-catchup-entries=20")
		client := c.Client(t)
		stop := repeat(t, 4, 5*time.Millisecond, func() {
			impatient, cancel := context.WithTimeout(client.Ctx(), time.Duration(1+rand.Intn(20))*time.Millisecond)
			defer cancel()
			key := rand.Intn(20)
			_, _ = client.Txn(impatient).Then(clientv3.OpPut(fmt.Sprint("/", key), ""), clientv3.OpDelete(fmt.Sprint("/", key+1))).Commit()
		})
		for range harness.ShortOrFull(3, 20) {
			victim := harness.Pick(random, c.Leader(t), c.Followers(t)[0])
			victim.Kill(t)
			harness.Eventually(t, time.Minute, "the others go on", func() error { return put(t, client, "/alive") })
			fill(t, c.Leader(t).SingleClient(t), 1)
			victim.Restart(t)
		}
		stop()
		behind := c.Followers(t)[0]
		behind.Stop(t)
		leader := c.Leader(t).SingleClient(t)
		for range 300 {
			harness.Fatal(t, put(t, leader, "/ahead"))
		}
		behind.Restart(t)
		waitForLine(t, paths[slices.Index(c.Members, behind)], func(l line) bool { return l.Missing == "snapshot" })
		last, err := c.Leader(t).SingleClient(t).Put(ctx(t), "/last", "")
		harness.Fatal(t, err)
		watched := map[int64]string{}
		for responses := client.Watch(ctx(t), "/", clientv3.WithPrefix(), clientv3.WithRev(1)); watched[last.Header.Revision] == ""; {
			response, isOpen := <-responses
			harness.Equal(t, "the watch is open", isOpen, true)
			for _, event := range response.Events {
				watched[event.Kv.ModRevision] += fmt.Sprintf("map[%s:%s] ", strings.ToLower(event.Type.String()), event.Kv.Key)
			}
		}
		for _, s := range c.Members {
			s.Stop(t)
		}
		logged := map[int64]bool{}
		for _, l := range readLog(t, paths...) {
			if keys, isWatched := watched[l.Revision]; isWatched && len(l.Keys) > 0 {
				harness.Equal(t, fmt.Sprint("keys of revision ", l.Revision), fmt.Sprint(l.Keys), "["+strings.TrimSpace(keys)+"]")
				logged[l.Revision] = true
			}
		}
		harness.Equal(t, "logged revisions", len(logged), len(watched))
	})
}

func TestWriteThroughAnEtcdPeerIsLoggedWithItsUser(t *testing.T) {
	t.Parallel()
	c, path := harness.StartEtcds(t, "3.7", 2, "--bcrypt-cost=4"), filepath.Join(t.TempDir(), "audit.log")
	c.Members[0].SwapToCastd(t)
	c.Members[0].Stop(t)
	c.Members[0].RestartWith(t, "--audit-log="+path)
	addUsers(t, c, "app")
	harness.Fatal(t, put(t, connect(t, "app", "127.0.0.1", c.Members[1]), "/app/a"))
	found := waitForLine(t, path, func(l line) bool { return l.Operation == "Put" })
	harness.Equal(t, "user and address", found.User+found.Address, "app")
}
