package archive

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const undelete = "castctl undelete '' --prefix --apply "

// holds compares all keys and values.
func (f *fixture) holds(want string) {
	f.t.Helper()
	harness.Equal(f.t, "keys and values", f.run("castctl get '' --prefix | xargs"), want+"\n")
}

func (f *fixture) valuesAt(prefix string, revision int64) map[string]string {
	response, err := f.client.Get(harness.Context(f.t, limit), prefix, clientv3.WithPrefix(), clientv3.WithRev(revision))
	harness.Fatal(f.t, err)
	values := map[string]string{}
	for _, kv := range response.Kvs {
		values[string(kv.Key)] = string(kv.Value)
	}
	return values
}

// The server's own reads of old revisions say what must come back.
func TestUndeleteOfGeneratedHistoriesRecreatesTheLastValues(t *testing.T) {
	t.Parallel()
	for _, server := range []string{"castd", "3.4", "3.7"} {
		t.Run(server, func(t *testing.T) {
			f := single(t, server)
			a := f.startArchiver("--base-interval 1s")
			for seed := range harness.ShortOrFull[uint64](3, 12) {
				random, prefix := rand.New(rand.NewPCG(seed, 0)), fmt.Sprintf("/%d/", seed)
				start := f.put("other", "")
				for i := range 80 {
					if key := fmt.Sprintf("%s%d/%d", prefix, random.IntN(3), random.IntN(4)); random.IntN(3) > 0 {
						f.put(key, fmt.Sprint(i))
					} else {
						f.delete(key[:len(key)-random.IntN(2)])
					}
				}
				end := f.put("other", "")
				from, to := start+random.Int64N((end-start)/2), end-random.Int64N((end-start)/3)
				want := map[string]string{}
				for revision := from; revision <= to; revision++ {
					after := f.valuesAt(prefix, revision)
					for key, value := range f.valuesAt(prefix, revision-1) {
						if after[key] == "" {
							want[key] = value
						}
					}
				}
				maps.Copy(want, f.valuesAt(prefix, 0))
				if seed%3 == 2 {
					a.waitFor("revision", end)
					f.run("castctl compaction %d", end)
				}
				source := []string{"", "--archive $URL", "--archive $URL"}[seed%3]
				f.run("castctl undelete %s --prefix --apply --from-rev %d --to-rev %d %s", prefix, from, to, source)
				harness.Equal(t, fmt.Sprint("seed ", seed), fmt.Sprint(f.valuesAt(prefix, 0)), fmt.Sprint(want))
			}
		})
	}
}

func TestUndeleteWithoutASpanAppliesOnlyOneRun(t *testing.T) {
	f := single(t, "castd")
	a := f.startArchiver("--base-interval 1s")
	for n, c := range []struct {
		// Each word is a revision: a deletion of a prefix, or with `+` a put. `other` is outside of the range.
		changes string
		// Each run has its first and last revision, counted from the first change.
		runs [][2]int64
		// keys is their number once the first run is undone.
		keys int
	}{
		{"a b c", [][2]int64{{1, 3}}, 5},
		{"a +other b", [][2]int64{{1, 3}}, 5},
		{"+x a b +x", [][2]int64{{2, 3}}, 6},
		{"a +a +x many", [][2]int64{{4, 4}}, 6},
		{"a +x b c", [][2]int64{{1, 1}, {3, 4}}, 4},
		{"a many b", [][2]int64{{1, 1}, {2, 2}, {3, 3}}, 2},
		{"a b c +b +c", [][2]int64{{1, 3}}, 5},
		{"a +x b +b", [][2]int64{{1, 1}}, 6},
		{"a many +many/1 +many/2", [][2]int64{{1, 1}, {2, 2}}, 5},
		{"a b c +b", [][2]int64{{1, 1}, {3, 3}}, 4},
	} {
		for m, source := range []string{"", "--archive $URL"} {
			prefix := fmt.Sprintf("/%d/%d/", n, m)
			var before int64
			for _, key := range []string{"a", "b", "c", "many/1", "many/2"} {
				before = f.put(prefix+key, "v")
			}
			last := before
			for _, change := range strings.Fields(c.changes) {
				if key, isPut := strings.CutPrefix(change, "+"); !isPut {
					last = f.delete(prefix + key)
				} else if key == "other" {
					last = f.put(key, "new")
				} else {
					last = f.put(prefix+key, "new")
				}
			}
			if source != "" {
				a.waitFor("revision", last)
				f.run("castctl compaction %d", before+2)
			}
			command := fmt.Sprintf("castctl undelete %s --prefix --apply %s", prefix, source)
			if len(c.runs) > 1 {
				listed := "nothing was written"
				for _, run := range c.runs {
					listed += fmt.Sprintf(".*--from-rev %d --to-rev %d:", before+run[0], before+run[1])
				}
				f.fails(command, listed)
				harness.Equal(t, "revision after the refusal", f.put("other", "v"), last+1)
				command += fmt.Sprintf(" --from-rev %d --to-rev %d", before+c.runs[0][0], before+c.runs[0][1])
			}
			matches(t, f.run("%s", command), "recreated: ")
			harness.Equal(t, c.changes+": keys", len(f.valuesAt(prefix, 0)), c.keys)
		}
	}
}

func TestLaterDeletionOfLeasedKeysIsARunOnlyIfTheirLeaseLives(t *testing.T) {
	f := single(t, "castd")
	f.put("needed", "v")
	f.delete("needed")
	for range 2 {
		lease := f.grant(600)
		f.put("service/1", "v", clientv3.WithLease(lease))
		f.put("service/2", "v", clientv3.WithLease(lease))
		f.run("castctl lease revoke %x", lease)
	}
	f.run("castctl put service/1 v; castctl put service/2 v; " + undelete)
	f.holds("needed v service/1 v service/2 v")

	f.delete("needed")
	register := fmt.Sprintf("castctl put service/1 v --lease %x; castctl put service/2 v --lease %[1]x", f.grant(600))
	f.run("%s; castctl del service/ --prefix; %[1]s", register)
	f.fails(undelete, "2 separate runs.*which exist again")
}

func TestReplacementOfAKeyInOneTransactionIsARunByItself(t *testing.T) {
	f := single(t, "castd")
	for prefix, order := range map[string][2]int{"/put-first/": {0, 1}, "/put-last/": {1, 0}} {
		f.put(prefix+"retired", "v")
		f.put(prefix+"needed", "v")
		changes := []clientv3.Op{clientv3.OpPut(prefix+"new", "v"), clientv3.OpDelete(prefix + "retired")}
		f.commit(changes[order[0]], changes[order[1]])
		f.delete(prefix + "needed")
		f.fails("castctl undelete --prefix --apply "+prefix, "nothing was written: the deletions are 2 separate runs")
	}
}

func TestUndeleteFindsDeletionsThatTheArchiveLacksYet(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		f.run("for key in ancient a b; do castctl put $key old; done; castctl del ancient")
		a := f.startArchiver("")
		revision := f.delete("a")
		a.waitFor("revision", revision)
		a.stop()
		f.run("castctl compaction %d; castctl put b new; castctl del b", revision)
		matches(t, f.run(undelete+"--archive $URL --to-rev 8"), `before the archive began.*"ancient"`)
		f.fails(undelete+"--archive $URL --since 1h", "older than the archive.*--from-rev 5")
		f.holds("a old b new")
		f.put("a", "default")
		matches(t, f.run(undelete+"--archive $URL --from-rev 6 2>&1"), `another value.*: 1\s+"a".*all deleted keys exist again`)
	})
}

func TestUndeleteFailsUnlessItFindsAllValues(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		f.run("for key in a b c; do castctl put $key old; done")
		f.fails(undelete, "no deletion .* revisions 1 to 4.*oldest revision is 1.*--archive")
		f.startArchiver("").stop()
		f.delete("a")
		f.run("castctl compaction --physical %d; castctl del c", f.delete("b"))
		f.fails(undelete+"--from-rev 2", "oldest revision left is 6.*--archive")
		f.fails(undelete, `compacted: 1\s+"b".*recreated: 1.*oldest revision is 6.*--archive`)
		f.holds("c old")
		gap := "gap of the history: 2.*rollback --at 4"
		f.fails(undelete+"--archive $URL", gap)
		since := time.Now().Format(time.RFC3339Nano)
		f.startArchiver("")
		f.fails(undelete+"--archive $URL", gap)
		f.fails(undelete+"--archive $URL --to-rev 7 --chain "+f.chains()[0].ID, "beyond this chain")
		f.delete("c")
		f.fails(undelete+"--archive $URL --since "+since, "recreated: 1.*the history has a gap")
		f.run("castctl rollback '' --prefix --at 4 --archive $URL --apply")
		f.holds("a old b old c old")
	})
}

func TestUndeleteSkipsKubernetesAndEndedLeases(t *testing.T) {
	f := single(t, "castd")
	live, ended := f.grant(600), f.grant(600)
	f.put("/registry/pods/a", "v")
	f.put("ended", "v", clientv3.WithLease(ended))
	f.put("live", "v", clientv3.WithLease(live))
	f.run("castctl lease revoke %x; castctl del '' --prefix", ended)
	f.fails("castctl undelete /registry/pods/a --apply", "Kubernetes")
	f.fails("castctl undelete ended --apply", "leases of the missing keys have ended")
	matches(t, f.run(undelete+"2>&1"), "Kubernetes.*1 with a lease.*lease has ended: 1")
	f.holds("live v")
	matches(t, f.run("castctl lease timetolive --keys %x", live), `\[live\]`)
}

func TestPlanShowsIntendedDeletionsApartFromTheMistake(t *testing.T) {
	f := single(t, "castd")
	f.fill("/a/", 30, 1, 30)
	f.fill("/b/\x1b", 20, 1, 30)
	f.startArchiver("")
	f.delete("/a/0000001")
	f.delete("/a/0000002")
	f.waitUntilArchived()
	since := " --since " + time.Now().Format(time.RFC3339Nano)
	f.delete("/")
	f.waitUntilArchived()
	source := " / --prefix --archive $URL"
	matches(t, f.run("castctl undelete%s", source), `deletions of revisions 4 to 6 \(since .*to recreate: 50.*`+
		`"/a/00000"...: 28 keys, deleted at revision 6 \(2.*"/b/.x1b00000"...: 20 keys`)
	harness.Equal(t, "listed keys", strings.Count(f.run("castctl undelete --list-keys%s", source+since), "deleted at"), 48)
	harness.Equal(t, "changes", f.run("castctl history%s | cut -d' ' -f1 | uniq", source+since), "6\n")
	matches(t, f.run("castctl rollback --at 3%s", source), `30 keys, .* put at revision 2.*20 keys, .* put at revision 3`)
	for _, source := range []string{source, " / --prefix"} {
		matches(t, f.run("castctl history --from-rev 3 --keys-only%s", source), `^3 (- )?PUT "/b/.x1b0000000"\n`)
	}
}

func TestUndeleteWritesNoValueOfAnAbandonedHistory(t *testing.T) {
	f := single(t, "castd")
	f.put("k", "good")
	a := f.startArchiver("")
	f.put("k", "bad")
	a.waitFor("revision", f.delete("k"))
	a.stop()
	f.restore("--at 2 --no-bump")
	f.replaceCluster()
	f.delete("k")
	for range 3 {
		f.fails(undelete+"--archive $URL", "another history.*leave out --archive")
		f.fails(undelete+"--archive $URL --to-rev 4", "another history")
		f.put("other", "v")
	}
	f.startArchiver("")
	f.fails(undelete+"--archive $URL", "the history has a gap")
	f.holds("k good other v")
}

func TestUndeleteFindsDeletionsThatAnOldEtcdOmits(t *testing.T) {
	f := single(t, "3.4")
	f.run("castctl put a v; castctl put b v")
	f.startArchiver("").stop()
	f.run("castctl compaction --physical %d; castctl del b", f.delete("a"))
	f.put("c", "v")
	f.run(undelete + "--archive $URL --to-rev 5")
	f.holds("a v b v c v")
}

func TestUndeletePrefersTheHistoryOfTheCluster(t *testing.T) {
	f := single(t, "castd")
	a := f.startArchiver("")
	f.run("castctl put k old; castctl del k; castctl put other 1; castctl put other 2")
	a.waitFor("revision", 5)
	a.stop()
	f.restore("--at 3 --no-bump")
	f.replaceCluster()
	f.run("castctl put k new; castctl del k; castctl undelete k --archive $URL --apply")
	f.holds("k new")
}

func TestUndeleteWaitsForTheSegmentOfACompactedDeletion(t *testing.T) {
	f := single(t, "castd")
	f.put("k", "old")
	f.startArchiver("--flush-interval 3s")
	f.run("castctl put k new; castctl del k; castctl put other v; castctl compaction 5; " + undelete + "--archive $URL")
	f.holds("k new other v")
}

func TestUndeleteFailsForDeletionsBeforeTheArchive(t *testing.T) {
	f := single(t, "castd")
	f.run("castctl put a v; castctl del a; castctl put b v; castctl compaction --physical 4; castctl del b")
	f.startArchiver("")
	f.fails(undelete+"--archive $URL", "older than the archive.*--from-rev 5")
	f.run(undelete + "--archive $URL --from-rev 5")
	f.fails(undelete+"--archive $URL --from-rev 2", "the history has a gap")
	f.holds("b v")
}

func TestUndeleteComparesTheDeletionsOfTheCompactedRevision(t *testing.T) {
	t.Parallel()
	for name, abandoned := range map[string]string{"ends before": "put ghost v", "covers it": "del k; castctl put other v; castctl del other"} {
		t.Run(name, func(t *testing.T) {
			f := single(t, "castd")
			f.startArchiver("").stop()
			f.run("castctl put k abandoned; castctl %s", abandoned)
			f.startArchiver("").stop()
			f.restore("--at 2 --no-bump")
			f.replaceCluster()
			f.run("castctl put k right; castctl del k; castctl compaction 4; castctl put more v")
			f.fails(map[string]string{"ends before": undelete, "covers it": "castctl undelete k "}[name]+"--archive $URL", "another history")
		})
	}
}
