package archive

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// withEachBucket runs a benchmark once. Use -benchtime 1x.
func withEachBucket(b *testing.B, run func(*testing.B, *fixture)) {
	for _, bucket := range []string{"directory", "s3"} {
		b.Run(bucket, func(b *testing.B) {
			f := newFixture(b, harness.StartCluster(b, 1, "--quota-backend-bytes=8000000000"))
			if bucket == "s3" {
				f.useS3()
			}
			run(b, f)
			b.ReportMetric(0, "ns/op")
		})
	}
}

func (f *fixture) seconds(script string) float64 {
	began := time.Now()
	f.run("%s", script)
	return time.Since(began).Seconds()
}

// putSteadily offers 10,000 puts of 1 kB a second for 10 s. It returns the member's CPU time, and the duration.
func (f *fixture) putSteadily() (cpu, took time.Duration) {
	const clients, puts, interval = 250, 100_000, 100 * time.Microsecond
	s, ctx := f.cluster.Members[0], harness.Context(f.t, limit)
	before, began := s.CPU(f.t), time.Now()
	var group sync.WaitGroup
	for client := range clients {
		group.Go(func() {
			random, value := rand.NewChaCha8([32]byte{byte(client)}), make([]byte, 1000)
			for i := client; i < puts; i += clients {
				time.Sleep(time.Until(began.Add(time.Duration(i) * interval)))
				_, _ = random.Read(value)
				if _, err := f.client.Put(ctx, strconv.Itoa(i%10_000), string(value)); err != nil {
					f.t.Error(err)
					return
				}
			}
		})
	}
	group.Wait()
	return s.CPU(f.t) - before, time.Since(began)
}

func BenchmarkFollow(b *testing.B) {
	withEachBucket(b, func(b *testing.B, f *fixture) {
		const rounds = 3
		var alone, followed, elapsed time.Duration
		var lag, peak int64
		compact := func() { f.run("castctl compaction --physical --command-timeout 1m %d", f.put("k", "")) }
		for range rounds {
			compact()
			cpu, _ := f.putSteadily()
			alone += cpu
			compact()
			a := f.startArchiver("--flush-interval 5s")
			cpu, took := f.putSteadily()
			followed, elapsed, lag = followed+cpu, elapsed+took, max(lag, a.metric("lag_seconds"))
			kB, err := strconv.ParseInt(strings.Fields(f.run("grep VmHWM /proc/%d/status", a.shell.Started.Pid))[1], 10, 64)
			harness.Fatal(b, err)
			peak = max(peak, kB<<10)
			a.stop()
		}
		b.ReportMetric(rounds*100_000/elapsed.Seconds(), "puts/s")
		b.ReportMetric(followed.Seconds()/alone.Seconds(), "member-CPU-ratio")
		b.ReportMetric(float64(lag), "lag-s")
		b.ReportMetric(float64(peak)/1e6, "archiver-MB")
	})
}

func BenchmarkRestore(b *testing.B) {
	withEachBucket(b, func(b *testing.B, f *fixture) {
		f.fill("base/", 1_000_000, 1000, 128)
		a := f.startArchiver("--flush-interval 5s")
		for range 10 {
			a.waitFor("revision", f.fill("changed/", 100_000, 900, 128)-100)
		}
		f.waitUntilArchived()
		a.stop()
		f.cluster.KillAll(b)
		harness.Equal(b, "bases", f.chains()[0].Bases, 1)
		f.run("sync")
		b.ReportMetric(f.seconds(restore), "restore-s")
		b.ReportMetric(f.seconds("castutl snapshot restore backup.db"), "castutl-s")
		b.ReportMetric(f.seconds("castctl history none --archive $URL"), "read-s")
	})
}

func BenchmarkRollback(b *testing.B) {
	withEachBucket(b, func(b *testing.B, f *fixture) {
		rollback := fmt.Sprint("castctl rollback k --prefix --apply --at ", f.fill("k", 200_000, 1000, 128))
		f.startArchiver("")
		f.delete("k")
		b.ReportMetric(f.seconds(rollback+" | grep 'recreated: 200000'"), "from-history-s")
		f.delete("k")
		b.ReportMetric(f.seconds(rollback+" --archive $URL | grep 'recreated: 200000'"), "from-archive-s")
	})
}

// A week at the defaults has 120,000 objects, and an hour has 720. Only a base and the 5,000 segments after it are real.
// The older objects are empty files, so a command fails if it reads one.
func BenchmarkWeek(b *testing.B) {
	f := newFixture(b, harness.StartCluster(b, 1))
	f.fill("/app/", 100_000, 1000, 128)
	a, since := f.startArchiver("--flush-interval 1ms"), ""
	for i := range 5000 {
		if i == 5000-720 {
			f.waitUntilArchived()
			since = time.Now().Format(time.RFC3339Nano)
		}
		revision, deadline := f.fill(fmt.Sprintf("/app/%d/", i%100), 18, 1000, 18), time.Now().Add(limit)
		for a.metric("revision") < revision && time.Now().Before(deadline) {
			time.Sleep(time.Millisecond)
		}
	}
	revision := f.delete("/app/000")
	a.waitFor("revision", revision)
	a.stop()
	f.run("castctl compaction %d", revision)
	chain := f.chains()[0]
	harness.Equal(b, "bases", chain.Bases, 1)
	for i := range int64(115_000) {
		end := chain.Restorable[0].First.Time.UnixMilli() - 5000*(i+1)
		harness.Fatal(b, os.WriteFile(f.path(fmt.Sprintf("archive/%s/%019d-1-%d-%d-00000000.segment", chain.ID, 1, end-5000, end)), nil, 0o600))
	}
	f.serveArchive(func(http.ResponseWriter, *http.Request) bool {
		time.Sleep(30 * time.Millisecond)
		return false
	})
	for _, command := range [][2]string{
		{"history", "history /app/ --prefix --archive s3://archive --since " + since},
		{"undelete", "undelete /app/ --prefix --apply --archive s3://archive --since " + since},
		{"restore", "archive restore s3://archive --output backup.db"},
	} {
		b.ReportMetric(f.seconds("/usr/bin/time -f %M -o peak castctl "+command[1]+" >/dev/null"), command[0]+"-s")
		kB, err := strconv.ParseFloat(strings.TrimSpace(f.run("cat peak")), 64)
		harness.Fatal(b, err)
		b.ReportMetric(kB*1024/1e6, command[0]+"-MB")
	}
	harness.Equal(b, "recreated keys", len(f.valuesAt("/app/000", 0)), 10_000)
	b.ReportMetric(0, "ns/op")
}
