package archive

import (
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestDiffTellsDamageFromLaterWrites(t *testing.T) {
	onBothServers(t, func(t *testing.T, f *fixture) {
		// Two clusters number their writes alike, and differ in four keys.
		other := newFixture(t, harness.StartCluster(t, 1, harness.FastFlags...))
		other.run("for key in value lease version version both same later deleted; do castctl put $key v; done")
		other.run("castctl snapshot save %s", f.path("other.db"))
		f.put("value", "damaged")
		f.put("lease", "v", clientv3.WithLease(f.grant(600)))
		f.put("version", "v")
		f.put("same", "v")
		f.run("castctl put both damaged; castctl put extra v; castctl put later v; castctl put deleted v")
		f.run("castctl put both new; castctl put later new; castctl del deleted")
		const diff = "castctl diff '' --prefix --snapshot other.db "
		const keys = "| grep -v '^+' | cut -d'\"' -f2 | paste -sd,"
		const damaged = "Different at the file's revision: 4,lease,value,version,"
		harness.Equal(t, "diff", f.run(diff+keys), damaged+"Different at the file's revision, and written since: 1,both,Written since by clients: 2,deleted,later\n")
		matches(t, f.run(diff+"-w json | sed -n 1p"), `"cause":"differs"`)

		f.run("castctl compaction %d", f.put("same", "v"))
		matches(t, f.run(diff+"2>&1 "+keys), "has compacted.*"+damaged+"Deleted since, or missing at the file's revision: 1,deleted,Written since by clients: 3")

		f.run("castctl rollback '' --prefix --snapshot other.db --overwrite --delete --apply")
		f.holds("both new deleted v later new lease v same v value v version v")
		f.run("castctl rollback both --snapshot other.db --overwrite --apply")
		f.holds("both v deleted v later new lease v same v value v version v")
	})
}

func TestSnapshotOfAnAbandonedHistoryOverwritesNoPrefix(t *testing.T) {
	f := single(t, "castd")
	other := newFixture(t, harness.StartCluster(t, 1, harness.FastFlags...))
	other.run("for value in 1 2 3 4; do castctl put k $value; done; castctl snapshot save %s", f.path("ahead.db"))
	f.run("castctl put k current; castctl put order paid")
	matches(t, f.run("castctl rollback '' --prefix --snapshot ahead.db --overwrite --delete --apply"), "left alone unless named without --prefix: 2")
	f.holds("k current order paid")
}

func TestSnapshotMayBeABaseOrADatabaseAndIsChecked(t *testing.T) {
	f := single(t, "3.7")
	f.put("k", "old")
	f.startArchiver("").stop()
	f.run("castctl snapshot save whole.db; castctl put k new; head -c -32 whole.db >bare.db")
	for _, file := range []string{"whole.db", "bare.db", "archive/*/*.base"} {
		matches(t, f.run("castctl diff k --snapshot %s", file), `- "k" "old" version 1\n\+ "k" "new" version 2`)
	}
	f.fails("sed s/old/bad/ whole.db >bad.db; castctl diff k --snapshot bad.db", "checksum is wrong")
	f.fails("head -c 9000 whole.db >short.db; castctl diff k --snapshot short.db", "short.db")
	f.fails("cp archive/*/*.base a.base; castctl diff k --snapshot a.base", "name and place")
}
