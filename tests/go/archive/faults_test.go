package archive

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const restore = "castctl archive restore $URL --output backup.db "

func TestRestoredKeysKeepTheirLeases(t *testing.T) {
	f := single(t, "castd")
	ended := f.grant(100)
	f.put("ended", "", clientv3.WithLease(ended))
	f.startArchiver("").stop()
	f.run("castctl lease revoke %x", ended)
	long, unseen := f.grant(3000), f.grant(2000)
	f.put("long", "", clientv3.WithLease(long))
	revision := f.put("unseen", "", clientv3.WithLease(unseen))
	f.run("castctl lease revoke %x", unseen)
	f.startArchiver("")
	f.restore(fmt.Sprint("--at ", revision))
	for _, server := range []string{"castd", "3.7"} {
		client := f.serveBackup(server).Client(t)
		for id, want := range map[clientv3.LeaseID]string{ended: "100 []", long: "3000 [long]", unseen: "10 [unseen]"} {
			lease, err := client.TimeToLive(harness.Context(t, limit), id, clientv3.WithAttachedKeys())
			harness.Fatal(t, err)
			harness.Equal(t, server, fmt.Sprintf("%d %s", lease.GrantedTTL, lease.Keys), want)
		}
	}
}

func TestRestoreLeavesOutEndedLeasesAndTakesABump(t *testing.T) {
	f := single(t, "castd")
	a, lease := f.startArchiver(""), f.grant(600)
	a.waitFor("revision", f.put("lock", "", clientv3.WithLease(lease)))
	a.stop()
	f.run("castctl lease revoke %x", lease)
	f.startArchiver("").stop()
	f.restore("--bump 5000000000000000")
	f.replaceCluster()
	harness.Equal(t, "leases", f.run("castctl lease list"), "found 0 leases\n")
	harness.Equal(t, "revision", f.commit(), 5_000_000_000_000_003)
}

func TestEachRestoreStartsAboveTheEarlierOnes(t *testing.T) {
	f := single(t, "castd")
	f.put("k", "good")
	a := f.startArchiver("")
	a.waitFor("revision", f.put("k", "mistake"))
	a.stop()
	for _, flags := range []string{"", "--at 2", "--bump 5"} {
		earliest := 10 * time.Now().UnixMilli()
		if start := f.restore(flags).Start; start < earliest || start > 10*time.Now().UnixMilli() {
			t.Fatalf("with %q the start is %d, which is not ten times the time", flags, start)
		}
	}

	// A cluster whose revision is ahead of the clock.
	ahead := f.restore("--bump 5000000000000000").Start
	f.replaceCluster()
	f.startArchiver("").stop()
	matches(t, f.run("castctl archive restore $URL --output backup.db 2>&1"), fmt.Sprint("Warning: .* is not above .*starts at ", ahead+1_000_000_000))
}

// etcdctl's v2 commands read their TLS key from ETCDCTL_KEY_FILE, and a TLS key is lost at its renewal.
func TestTLSKeyOfEtcdctlEncryptsNoArchive(t *testing.T) {
	f := single(t, "castd")
	f.run("openssl ecparam -name prime256v1 -genkey >tls.pem")
	f.set("ETCDCTL_KEY_FILE=" + f.path("tls.pem"))
	f.startArchiver("").stop()
	matches(t, f.run("castctl archive status $URL -w json"), `"encrypted":false`)
}

func TestArchiverWithoutTheKeyAddsNothingToAnEncryptedArchive(t *testing.T) {
	f := single(t, "castd")
	f.run("openssl rand -hex 32 >key")
	f.startArchiver("--key-file " + f.path("key")).stop()
	f.fails("timeout 60 castctl archive run $URL", "is encrypted")
	f.restore("--key-file key")
	f.replaceCluster()
	f.fails("timeout 60 castctl archive run $URL", "is encrypted")
	f.run("castctl archive verify $URL --key-file key")
}

// Runs alone: beside the other tests, a slow machine needs minutes for these revisions.
func TestHugeRevisionsAreArchivedWhole(t *testing.T) {
	f := newFixture(t, harness.StartCluster(t, 1, "--max-request-bytes=60000000", "--max-txn-ops=10000"))
	f.startArchiver("")
	f.fill("k", 200_000, 1, 10_000)
	f.delete("k")
	f.run("head -c 50000000 /dev/zero | castctl put large --max-request-bytes 60000000 --command-timeout 1m")
	f.waitUntilArchived()
	harness.Equal(t, "revision", f.checkRestore("3.7", "").Revision, 23)
	harness.Equal(t, "deletions", f.run("castctl history k --prefix --archive $URL | grep -c '^22 .*DELETE'"), "200000\n")
}

func TestCompactionThatOvertakesTheArchiverBeginsAChain(t *testing.T) {
	t.Parallel()
	for _, server := range []string{"castd", "3.4", "3.7"} {
		t.Run(server, func(t *testing.T) {
			f := single(t, server)
			f.put("a", "")
			f.startArchiver("").stop()
			f.put("b", "")
			f.run("castctl compaction --physical %d", f.delete("a"))
			a := f.startArchiver("")
			harness.Equal(t, "breaks", a.metric("broken_chains_total"), 1)
			matches(t, f.run("castctl archive status $URL"), "gap from revision 2 .* to revision 4")
			f.fails(restore+"--at 3", "nearest points .* revision 2 .* revision 4")
			harness.Equal(t, "latest", f.checkRestore("castd", "").Revision, 4)

			// The compaction is at the last archived revision, a deletion.
			revision := f.delete("b")
			a.waitFor("revision", revision)
			a.stop()
			f.run("castctl compaction --physical %d", revision)
			f.startArchiver("")
			harness.Equal(t, "latest", f.checkRestore("castd", "--no-bump").Revision, 5)
			harness.Equal(t, "the chain goes on", len(f.chains()) == 2, server != "3.4")
		})
	}
}

func TestDamagedObjectsAndWrongKeysAreErrors(t *testing.T) {
	f := single(t, "castd")
	f.run("printf %%064d 1 >key; printf %%064d 2 >other")
	f.set("ETCDCTL_ARCHIVE_KEY_FILE=" + f.path("key"))
	a := f.startArchiver("")
	for range 3 {
		a.waitFor("revision", f.put("password", "hunter2"))
	}
	a.stop()
	harness.Equal(t, "readable files", f.run("find archive -perm /077; grep -rl hunter2 archive || true"), "")
	f.fails(restore+"--key-file other", "another key")
	f.fails("castctl archive run $URL --key-file other", "another key")
	f.fails("castctl archive status $URL --key-file other", "another key")
	f.run("castctl archive status $URL --max-lag 1h; env -u ETCDCTL_ARCHIVE_KEY_FILE castctl archive status $URL --max-lag 1h")
	f.fails("ETCDCTL_ARCHIVE_KEY_FILE= "+restore, "is encrypted")
	f.run("cp -a archive intact")
	for _, damage := range []string{"rm", "truncate -s -1", "truncate -s 0", "shred -xn1 -s 9", "cp archive/*/*01-2-*.segment"} {
		f.run("%s archive/*/*02-3-*.segment", damage)
		f.fails(restore, "nearest point .* revision 2 ")
		f.fails("castctl archive verify $URL", "gap after revision 2|segment is damaged")
		f.fails("castctl history password --archive $URL", "gap after revision 2|segment is damaged")
		f.fails("castctl undelete password --archive $URL", "nearest point .* revision 2 ")
		f.run("test ! -e backup.db; %s --at 2; rm backup.db; %s archive/*/*.base", restore, damage)
		f.fails(restore+"--at 2", "no usable base")
		f.run("rm -r archive; cp -a intact archive")
	}
}

func TestRestoredClusterBeginsAChainAtTheSameURL(t *testing.T) {
	f := single(t, "castd")
	a := f.startArchiver("")
	f.put("k", "common")
	a.waitFor("revision", f.put("k", "first"))
	a.stop()
	f.restore("--at 2 --no-bump")
	f.replaceCluster()
	f.startArchiver("")
	f.fails(restore, "several histories")
	f.put("k", "second")
	f.waitUntilArchived()
	chains := f.chains()
	f.fails(restore+"--at 3", "--chain.*"+chains[0].ID+".*"+chains[1].ID)
	f.checkRestore("castd", "--at 3 --chain "+chains[1].ID)
	matches(t, f.run("castctl diff k --rev 2 --archive $URL --chain %s", chains[0].ID), `\+ "k" "first"`)
	f.set("ETCDCTL_ENDPOINTS=" + harness.StartAlone(t).URL())
	f.fails("castctl archive run $URL", "belongs to cluster")
	f.fails("castctl rollback k --at 2 --archive $URL", "another cluster")
}

// Moving the objects aside lets two clusters continue the same segment, as if they ran side by side.
func TestDrillThatContinuesTheChainIsAFork(t *testing.T) {
	f := single(t, "castd")
	f.put("k", "common")
	f.startArchiver("").stop()
	f.restore("--no-bump")
	f.run("cp -a archive common")
	f.put("k", "real")
	f.startArchiver("").stop()
	f.run("mv archive real; mv common archive")
	f.replaceCluster()
	f.put("k", "drill")
	f.startArchiver("").stop()
	f.run("cp -a real/. archive")
	f.fails(restore, "two clusters .* revision 3")
	f.fails("castctl archive verify $URL", "two clusters")
	f.checkRestore("castd", "--at 2")
}

func TestArchiversThatStartTogetherNeedNoChoice(t *testing.T) {
	f := single(t, "castd")
	archivers := []*archiver{f.startArchiver("")}
	f.set("URL=file://" + f.path("second"))
	archivers = append(archivers, f.startArchiver(""))
	for _, a := range archivers {
		a.waitFor("revision", f.put("k", ""))
		a.stop()
	}
	f.run("mv archive/* second")
	harness.Equal(t, "latest", f.checkRestore("castd", "").Revision, 3)
}

func TestRetentionDeletesOnlyItsOwnObjects(t *testing.T) {
	f := single(t, "castd")
	f.startArchiver("").stop()
	f.put("k", "")
	f.run("castctl compaction %d", f.put("k", ""))
	f.startArchiver("").stop()
	old, own := f.chains()[0].ID, f.chains()[1].ID
	f.run("cp -a archive archive2; cp -a archive2 archive/inner; cp -a archive2/%s archive/%[1]s/copy; touch archive/%[1]s/my.base", own)
	others := fmt.Sprintf("find archive2 archive/{inner,%s,%s/{copy,my.base}} | sort", old, own)
	before := f.run("%s", others)
	f.set("URL=file://" + f.path("archive") + "/")
	f.put("k", "newer")
	a := f.startArchiver("--base-interval 1ms --retention 1ms")
	// Otherwise each base would have revision 3 in its history.
	f.run("castctl compaction 4")
	// The restores meet the deletions, and never give other keys.
	harness.Eventually(t, limit, "an expired revision", func() error {
		result := f.shell.Try(t, "castctl diff k --rev 1 --to-rev 3 --archive $URL")
		if result.Code == 0 {
			harness.Equal(t, "diff", result.Stdout, "+ \"k\" \"\"\n")
			return errors.New("revision 3 is left")
		}
		matches(t, result.Stderr, "nearest points .* revision 1 .* revision 4")
		return nil
	})
	a.stop()
	harness.Equal(t, "two bases stay", f.chains()[1].Bases >= 2, true)
	harness.Equal(t, "other files", f.run("%s", others), before)
	f.run("castctl archive verify $URL")
}

func TestBucketThatHangsOrLosesRepliesLosesNothing(t *testing.T) {
	f := single(t, "castd")
	link := harness.StartProxyTo(t, f.useS3())
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: link.Addr})
	var puts atomic.Int64
	front := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut && puts.Add(1)%3 == 0 {
			forward.ServeHTTP(httptest.NewRecorder(), r)
			panic(http.ErrAbortHandler)
		}
		forward.ServeHTTP(w, r)
	}))
	t.Cleanup(front.Close)
	f.set("AWS_ENDPOINT_URL=" + front.URL)
	f.fill("base", 12, 1_000_000, 1)
	a := f.startArchiver("")
	link.Stall()
	revision := f.fill("k", 60, 1_000_000, 1)
	a.waitForLog("the watch pauses")
	a.waitFor("lag_seconds", 3)
	harness.Eventually(t, limit, "no watcher", func() error {
		if n := f.cluster.Members[0].Metric(t, "etcd_debugging_mvcc_watcher_total"); n > 0 {
			return fmt.Errorf("%v watchers", n)
		}
		return nil
	})
	link.Resume()
	a.waitFor("revision", revision)
	harness.Equal(t, "chains", len(f.chains()), 1)
	harness.Equal(t, "latest", f.checkRestore("castd", "").Revision, revision)
}

func TestArchiverLeavesAMemberThatIsCutOff(t *testing.T) {
	t.Parallel()
	f := newFixture(t, harness.StartCluster(t, 3))
	link := harness.StartProxy(t, f.cluster.Members[0])
	a := f.startArchiver("--endpoints " + link.Addr + "," + f.cluster.Members[1].Addr)
	link.Stall()
	a.waitFor("revision", f.put("k", ""))
	harness.Equal(t, "chains", len(f.chains()), 1)
}

func TestWatchersOfALostClusterReadEverythingAgain(t *testing.T) {
	f := single(t, "castd", "--quota-backend-bytes=3000000")
	f.shell.WaitFor(t, "head -c 500000 /dev/zero | castctl put k || true; castctl alarm list | grep NOSPACE")
	a := f.startArchiver("")
	last := f.delete("k")
	a.waitFor("revision", last)
	f.cluster.KillAll(t)
	f.fails("castctl archive status $URL --max-lag 1ms", "the archive is late")
	f.fails(restore+"--at "+time.Now().Add(time.Hour).Format(time.RFC3339), "nearest point")
	start := f.restore(fmt.Sprint("--at ", last-1)).Start
	for _, server := range []string{"castd", "3.7"} {
		f.client = f.serveBackup(server).Client(t)
		response := <-f.client.Watch(harness.Context(t, limit), "k", clientv3.WithRev(last+1))
		harness.Equal(t, "old watch", response.Err(), rpctypes.ErrCompacted)
		harness.Equal(t, "put without an alarm", f.put("k", ""), start+1)
	}
}

func TestChangedUsersCauseABase(t *testing.T) {
	t.Parallel()
	for _, server := range []string{"castd", "3.4"} {
		t.Run(server, func(t *testing.T) {
			f := single(t, server)
			f.startArchiver("--user root:x")
			f.run("castctl user add reader:x")
			f.enableAuth()
			f.fails("castctl archive run $URL --user reader:x", "permission denied")
			f.shell.WaitFor(t, restore+"2>&1 | grep 'authentication is on'")
			harness.Equal(t, "users", f.run("castctl user list --endpoints %s", f.serveBackup("castd").URL()), "reader\nroot\n")
		})
	}
}

func TestLostOrDamagedBaseIsReplaced(t *testing.T) {
	f := single(t, "castd")
	a := f.startArchiver("")
	f.run("mv archive lost")
	f.shell.WaitFor(t, restore)
	a.stop()
	f.run("truncate -s 100 archive/*/*.base")
	f.startArchiver("")
	f.restore("")
}

func TestLeasesOfAnInterruptedCatchUpKeepTheirTTL(t *testing.T) {
	f := single(t, "castd")
	f.startArchiver("").stop()
	var revision int64
	for i := range 2000 {
		revision = f.put(fmt.Sprint(i), "", clientv3.WithLease(f.grant(3600)))
	}
	f.put("later", "")
	link := harness.StartProxy(t, f.cluster.Members[0])
	link.SetDelay(500 * time.Millisecond)
	a := f.launchArchiver("--endpoints " + link.Addr)
	a.waitFor("revision", revision)
	a.kill()
	script := fmt.Sprintf("%s --at %d 2>notes; ", restore, revision)
	// The events have not waited for the answers.
	f.run("%s grep 'without an archived TTL' notes", script)
	f.startArchiver("")
	f.shell.WaitFor(t, script+"! grep leases notes")
}

func TestStoppingArchiverWaitsForTTLs(t *testing.T) {
	f := single(t, "castd")
	link := harness.StartProxy(t, f.cluster.Members[0])
	a := f.startArchiver("--endpoints " + link.Addr)
	link.SetDelay(600 * time.Millisecond)
	a.waitFor("revision", f.put("k", "", clientv3.WithLease(f.grant(3600))))
	a.stop()
	f.run("%s 2>notes; ! grep leases notes", restore)
}

func TestBadArgumentsNameTheirCause(t *testing.T) {
	f := single(t, "castd")
	for line := range strings.Lines(`archive status $URL | no archive
archive run backups | not the URL of an archive
archive run file://backups/a | not the URL of an archive
archive run $URL --retention 7 | expected a duration
archive run $URL --key-file /dev/null | is no key
archive restore $URL --output a --at 14:00 | with a zone
history '' | add --prefix
history k -w table | not supported
diff k --rev 0 | no revision 0
diff k --rev 9 | future revision
archive restore $URL --output a --bump 0 | at least 1
history k --since 1m | needs --archive
undelete k --since 1m | needs --archive
undelete k --since 2999-01-01T00:00Z --archive $URL | in the future
undelete k --from-rev 3 --to-rev 2 | is above
rollback k | needs --at
rollback k --at yesterday | expected a revision
rollback k --at 0 | no revision 0
rollback k --at 2 --snapshot a.db | cannot be used with
diff k --snapshot /dev/null | database
undelete k --at 2 | need --kubernetes
undelete --kubernetes shop | expected KIND/NAME
undelete --kubernetes ns/shop --namespace shop | only to single objects
undelete --kubernetes ns/shop --at 1m | needs --archive
rollback k --at 1m | needs --archive`) {
		args, text, _ := strings.Cut(strings.TrimSpace(line), " | ")
		f.fails("castctl "+args, text)
	}
	cloud := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("a request without credentials") }))
	defer cloud.Close()
	f.set("AWS_METADATA_ENDPOINT="+cloud.URL, "AWS_ENDPOINT_URL="+cloud.URL)
	f.fails("castctl archive status s3://backups", "AWS_ACCESS_KEY_ID")
	harness.Equal(t, "h", f.run("castctl h get"), f.run("castctl help get"))
}

func TestHistoryWithinABaseIsComparedWithOtherChains(t *testing.T) {
	f := single(t, "castd")
	f.put("k", "common")
	f.run("castctl snapshot save backup.db")
	// The old chain has revision 3 within its base, and revision 5 in a segment. The new chain has both within its base.
	f.put("k", "old3")
	f.put("k", "old4")
	a := f.startArchiver("")
	a.waitFor("revision", f.put("k", "old5"))
	a.stop()
	f.replaceCluster()
	for _, value := range []string{"new3", "new4", "new5", "new6"} {
		f.put("k", value)
	}
	rollback := "castctl rollback k --archive $URL --overwrite --apply --at "
	// So far only the cluster has the new history.
	for _, revision := range []string{"3", "5"} {
		f.fails(rollback+revision, "the cluster has another history than the archive at revision "+revision)
	}
	f.startArchiver("")
	f.waitUntilArchived()
	chains := f.chains()
	for _, revision := range []string{"3", "5"} {
		f.fails(rollback+revision, "--chain.*"+chains[0].ID+".*"+chains[1].ID+": revision "+revision)
		f.fails("castctl diff k --archive $URL --to-rev 6 --rev "+revision, "several histories")
		f.run("%s --chain %s", rollback+revision, chains[1].ID)
		harness.Equal(t, "chosen history", f.run("castctl get k --print-value-only"), "new"+revision+"\n")
	}
	f.run("%s2", rollback)
	harness.Equal(t, "shared history", f.run("castctl get k --print-value-only"), "common\n")
}
