package archive

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// startLoad writes like Kubernetes. The returned function stops it, and returns each write's revision with the
// time at which the write was sent.
func (f *fixture) startLoad() func() []point {
	ctx, cancel := context.WithCancel(f.t.Context())
	random, lease := rand.New(rand.NewPCG(1, 2)), f.grant(3600)
	var writes []point
	var writer sync.WaitGroup
	writer.Go(func() {
		for pace := time.Tick(10 * time.Millisecond); ctx.Err() == nil; <-pace {
			namespace := fmt.Sprintf("/registry/pods/%d/", random.IntN(5))
			key, value := fmt.Sprint(namespace, random.IntN(40)), strings.Repeat(fmt.Sprint(random.Int()), random.IntN(200))
			ops := []clientv3.Op{clientv3.OpPut("/registry/events"+key, value, clientv3.WithLease(lease)), clientv3.OpPut(key, value)}
			if draw := random.IntN(100); draw < 2 {
				ops[1] = clientv3.OpDelete(namespace, clientv3.WithPrefix())
			} else if draw < 20 {
				ops[1] = clientv3.OpDelete(key)
			}
			sent := time.Now()
			call, done := context.WithTimeout(ctx, time.Second)
			if response, err := f.client.Txn(call).Then(ops...).Commit(); err == nil {
				writes = append(writes, point{Revision: response.Header.Revision, Time: sent})
			}
			done()
		}
	})
	return func() []point {
		cancel()
		writer.Wait()
		return writes
	}
}

// Bases are taken during the writes, and a second archiver overlaps with the first.
func TestRestoresEqualTheSourceAfterKills(t *testing.T) {
	t.Parallel()
	for _, server := range harness.ShortOrFull([]string{"castd", "3.7"}, []string{"castd", "3.5", "3.7"}) {
		t.Run(server, func(t *testing.T) {
			t.Parallel()
			f := newFixture(t, harness.StartClusterOf(t, program(t, server), 3))
			f.enableAuth()
			if server == "castd" {
				f.useS3()
			}
			f.run("printf %%064d 7 >key")
			f.set("ETCDCTL_ARCHIVE_KEY_FILE=" + f.path("key"))
			stopLoad := f.startLoad()
			a := f.startArchiver("--base-interval 2s")
			for range 2 {
				leader := f.cluster.Leader(t)
				leader.Kill(t)
				f.cluster.Leader(t)
				leader.Restart(t)
				f.waitUntilArchived()
				a.kill()
				a = f.startArchiver("--base-interval 2s")
			}
			second := f.startArchiver("")
			f.waitForChain("three bases", func(c chain) bool { return c.Bases >= 3 })
			writes, end := stopLoad(), time.Now()
			second.waitFor("timestamp_seconds", end.Unix()+1)
			a.kill()
			second.kill()

			chains := f.chains()
			if len(chains) != 1 || len(chains[0].Restorable) != 1 {
				t.Fatalf("the chain is broken: %+v", chains)
			}
			matches(t, f.run("castctl archive verify $URL"), "same hash: [1-9]")
			span, random := chains[0].Restorable[0], rand.New(rand.NewPCG(3, 4))
			for i := range harness.ShortOrFull(2, 10) {
				revision := span.First.Revision + random.Int64N(span.Last.Revision-span.First.Revision+1)
				harness.Equal(t, "revision", f.checkRestore("3.7", fmt.Sprintf("--at %d --no-bump=%t", revision, i%2 == 0)).Revision, revision)
				at := span.First.Time.Add(time.Duration(random.Int64N(int64(end.Sub(span.First.Time)))))
				restored := f.checkRestore("castd", "--at "+at.Format(time.RFC3339Nano))
				for _, write := range writes {
					if write.Revision <= restored.Revision && write.Time.Truncate(time.Millisecond).After(at) {
						t.Fatalf("the restore of %v has the write %v", at, write)
					}
				}
			}
		})
	}
}

func TestArchiverReturnsTheMemoryOfABurst(t *testing.T) {
	f := single(t, "castd")
	a := f.startArchiver("")
	memory := func() int64 { return harness.UsageOf(t, a.shell.Started.Pid).MemoryBytes }
	before := memory()
	f.fill("/burst/", 400, 100_000, 10)
	f.waitUntilArchived()
	harness.Eventually(t, 20*time.Second, "the archiver's memory shrinks", func() error {
		if after := memory(); after > before+4<<20 {
			return fmt.Errorf("it grew from %d to %d bytes", before, after)
		}
		return nil
	})
}

func TestChainContinuesThroughAMoveToCastdAndBack(t *testing.T) {
	f := single(t, "3.7")
	f.startArchiver("--base-interval 1s")
	s := f.cluster.Members[0]
	for _, next := range []string{"castd", "3.7"} {
		f.put(next, "next")
		s.Stop(t)
		if s.IsCastd() {
			f.run("castutl export --in-place --data-dir %s", s.DataDir())
		}
		s.UseBinary(program(t, next))
		s.Restart(t)
		f.client = s.Client(t)
		bases := f.chains()[0].Bases
		f.waitForChain("new bases", func(c chain) bool { return c.Bases > bases+1 })
	}
	harness.Equal(t, "chains", len(f.chains()), 1)
	f.run("castctl archive verify $URL")
	harness.Equal(t, "revision", f.checkRestore("castd", "").Revision, 3)
}
