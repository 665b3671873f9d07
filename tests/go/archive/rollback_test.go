package archive

import (
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestHistoryAndDiffShowQuotedChanges(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		f.startArchiver("")
		f.put("a/1", "one")
		f.put("a/\xff", "\x1b[2J\n")
		f.put("a/1", "two")
		f.delete("a/1")
		f.put("b", "")
		f.waitUntilArchived()
		lines := []string{`2 PUT "a/1" "one"`, `3 PUT "a/\xff" "\x1b[2J\n"`, `4 PUT "a/1" "two"`, `5 DELETE "a/1"`, ""}
		diff := `- "a/1" "one"` + "\n" + `+ "a/\xff" "\x1b[2J\n"` + "\n"
		harness.Equal(t, "history", f.run("castctl history a/ --prefix"), strings.Join(lines, "\n"))
		harness.Equal(t, "diff", f.run("castctl diff a/ --prefix --rev 2"), diff)
		matches(t, f.run("castctl history a/1 -w json"), `"value":"b25l".*"type":"DELETE"`)

		f.run("castctl compaction 4")
		result := f.shell.Run(t, "castctl history a/ --prefix")
		harness.Equal(t, "compacted history", result.Stdout, strings.Join(lines[1:], "\n"))
		matches(t, result.Stderr, "oldest revision left is 4")
		f.fails("castctl diff a/1 --rev 2", "oldest revision left is 4")
		f.fails("castctl rollback a/1 --at 2", "oldest revision left is 4")
		harness.Equal(t, "archived history", f.run("castctl history a/ --prefix --archive $URL | cut -d' ' -f1,3-"), strings.Join(lines, "\n"))
		harness.Equal(t, "archived diff", f.run("castctl diff a/ --prefix --rev 2 --archive $URL"), diff)
	})
}

func TestLongHistoryOfAnOldEtcdIsComplete(t *testing.T) {
	f := single(t, "3.4", "--max-txn-ops=10000", "--election-timeout=1000")
	f.put("a", "")
	f.fill("k", 200_000, 1, 10_000)
	f.delete("a")
	f.put("b", "")
	matches(t, f.run("castctl history a"), "^2 PUT.*23 DELETE \"a\"\n$")
}

func TestRollbackDoesOnlyWhatItsFlagsAllow(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		live, ended := f.grant(600), f.grant(600)
		f.put("changed", "old")
		f.put("ended", "old", clientv3.WithLease(ended))
		rollback := fmt.Sprint("castctl rollback '' --prefix --at ", f.put("missing", "old", clientv3.WithLease(live)))
		f.run("castctl lease revoke %x", ended)
		undo := f.commit(clientv3.OpPut("changed", "new"), clientv3.OpPut("newer", "new", clientv3.WithLease(live)), clientv3.OpDelete("missing"))
		for _, step := range [][3]string{
			{"", "to recreate: 1.*--overwrite: 1.*--delete: 1.*lease has ended: 1.*not atomic", "changed new newer new"},
			{"--apply", fmt.Sprintf("undo .* without --archive or --snapshot, with --at %d --delete;.*recreated: 1", undo), "changed new missing old newer new"},
			{"--apply --overwrite -w json", `"action":"overwrite"[^}]*"done"`, "changed old missing old newer new"},
			{"--apply --delete", "newer.* 1 with a lease, as a held lock has.*deleted: 1", "changed old missing old"},
			{"--apply --overwrite --delete", "nothing to write", "changed old missing old"},
			{fmt.Sprint("--apply --overwrite --delete --at ", undo), "Result", "changed new newer new"},
		} {
			matches(t, f.run("%s %s 2>&1", rollback, step[0]), step[1])
			harness.Equal(t, step[0], f.run("castctl get '' --prefix | xargs"), step[2]+"\n")
		}
	})
}

func TestRollbackMeetsAWriterACompactionAndAnEndedLease(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		// The plan prints these keys, so the command waits for its pipe before the first write.
		f.fill(strings.Repeat("a", 30_000), 10, 1, 10)
		f.fill("k", 300, 1, 20)
		lease := f.grant(600)
		revision := f.put("leased", "", clientv3.WithLease(lease))
		f.delete("")
		cmd := exec.CommandContext(t.Context(), harness.ToolPath("castctl"), "rollback", "", "--prefix", "--apply", "--list-keys", fmt.Sprint("--at=", revision))
		cmd.Env = f.shell.Env
		output, err := cmd.StdoutPipe()
		harness.Fatal(t, err)
		harness.Fatal(t, cmd.Start())
		_, err = output.Read(make([]byte, 1))
		harness.Fatal(t, err)
		f.run("castctl compaction %d; castctl lease revoke %x", f.put("k0000100", "mine"), lease)
		text, _ := io.ReadAll(output)
		harness.Equal(t, "fails", cmd.Wait() != nil, true)
		_, result, _ := strings.Cut(string(text), "Result:")
		matches(t, result, `recreated: 309.*another writer: 1\s+"k0000100".*lease has ended: 1`)
		harness.Equal(t, "the writer's value", f.run("castctl get k0000100 --print-value-only"), "mine\n")
	}, "--max-txn-ops=20")
}

func TestRollbackListsTheKeysThatTheServerRefuses(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		f.fill("a/near", 3, 99_800, 1)
		// The put fits into a request, but not together with its guard.
		f.fill("a/"+strings.Repeat("k", 500), 1, 99_300, 1)
		f.put("b/writable", "")
		to := fmt.Sprint(" --prefix --apply --at ", f.put("b/readable", ""))
		f.delete("")
		f.fails("castctl rollback a/"+to, `recreated: 3.*refused by the server: 1.*too large`)
		f.run(`castctl user add u:x; castctl role add r; castctl user grant-role u r
castctl role grant-permission r read b/ --prefix; castctl role grant-permission r write b/writable`)
		f.enableAuth()
		f.set("ETCDCTL_USER=u:x")
		f.fails("castctl rollback ''"+to, "permission denied")
		f.fails("castctl rollback b/"+to, `recreated: 1.*"b/readable": etcdserver: permission denied`)
		matches(t, f.run("castctl history b/writable"), "PUT.*DELETE.*PUT")
	}, "--max-request-bytes=100000")
}

// Each rollback adds to the history, until a plan no longer fits.
func TestPlanThatExceedsTheQuotaIsRefused(t *testing.T) {
	t.Parallel()
	for _, server := range harness.ShortOrFull([]string{"castd", "3.7"}, []string{"castd", "3.5", "3.7"}) {
		for _, size := range []int{100, 1300, 2100, 60_000} {
			t.Run(fmt.Sprint(server, " ", size), func(t *testing.T) {
				f := single(t, server, "--quota-backend-bytes=4000000", "--backend-batch-limit=1")
				revision := f.fill("k", 500_000/(size+50), size, 100)
				for round := 0; ; round++ {
					deleted := f.delete("k")
					result := f.shell.Try(t, fmt.Sprint("castctl rollback k --prefix --apply --at ", revision))
					if result.Code == 0 {
						f.put("other", "")
						continue
					}
					matches(t, result.Stderr, "nothing was written.*larger --quota-backend-bytes.*narrower prefix")
					harness.Equal(t, "an earlier plan fits", round > 0, true)
					harness.Equal(t, "advice to compact", strings.Contains(result.Stderr, "compact"), false)
					f.fails(undelete, "nothing was written")
					harness.Equal(t, "revision", f.commit(), deleted)
					harness.Equal(t, "alarms", f.run("castctl alarm list"), "")
					return
				}
			})
		}
	}
}

func TestQuotaOfEveryMemberCounts(t *testing.T) {
	t.Parallel()
	f := newFixture(t, harness.StartCluster(t, 3))
	small := f.cluster.Members[2]
	f.set("ETCDCTL_ENDPOINTS=" + f.cluster.Members[0].URL())
	f.fill("k", 10, 100_000, 1)
	f.delete("k")
	small.Stop(t)
	matches(t, f.run("castctl undelete k --prefix 2>&1"), "quota of member .* is unknown")
	small.RestartWith(t, "--quota-backend-bytes=1500000")
	f.fails(undelete, "nothing was written")
}

func TestTimeInAnOutageOfTheArchiverDeletesNothing(t *testing.T) {
	f := single(t, "castd")
	f.put("a", "v")
	f.startArchiver("").stop()
	f.put("b", "v")
	rollback := "castctl rollback '' --prefix --archive $URL --apply --at " + time.Now().Format(time.RFC3339Nano)
	f.shell.WaitFor(t, "! castctl archive status $URL --max-lag 3s")
	f.delete("a")
	f.startArchiver("")
	f.fails(rollback+" --delete", "between revision 2 .* and revision 4")
	f.fails(rollback+" --overwrite", "between revision 2 .* and revision 4")
	f.run("%s", rollback)
	f.holds("a v b v")
}

func TestQuotaIsCheckedThroughAProxy(t *testing.T) {
	plain := "http://" + harness.FreeAddr()
	f := single(t, "castd", "--quota-backend-bytes=1500000", "--listen-client-urls="+harness.CurrentSecurity().Scheme+"://$ADDR,"+plain)
	revision, address := f.fill("k", 10, 100_000, 1), harness.FreeAddr()
	f.delete("k")
	f.shell.Start(t, "exec etcd grpc-proxy start --endpoints "+plain+" --{listen-addr,advertise-client-url}="+address)
	f.set("ETCDCTL_ENDPOINTS=http://"+address, "ETCDCTL_CACERT=", "ETCDCTL_CERT=", "ETCDCTL_KEY=")
	f.shell.WaitFor(t, "castctl get k")
	f.fails(fmt.Sprint("castctl rollback k --prefix --apply --at ", revision), "nothing was written")
}

func TestPlanMayUseTheFreePagesOfEtcd(t *testing.T) {
	f := single(t, "3.7", "--quota-backend-bytes=10000000", "--backend-batch-limit=1")
	f.fill("other", 3000, 1000, 100)
	f.fill("k", 3000, 1000, 100)
	a := f.startArchiver("")
	f.delete("")
	revision := f.put("later", "")
	a.waitFor("revision", revision)
	f.run("castctl compaction --physical %d; castctl put later 1; castctl put later 2", revision)
	matches(t, f.run("castctl undelete k --prefix --archive $URL --apply"), "recreated: 3000")
	f.put("later", "")
}
