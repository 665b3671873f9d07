package slowclients

import (
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const forAll = "--watch-progress-for-all"

// quietWatchers are Go watchers of keys that get their only event at the end.
type quietWatchers struct {
	// The last revision that each watcher was told.
	told    []atomic.Int64
	waiting group
}

func watchQuietly(t *testing.T, count int, connect func(testing.TB) *clientv3.Client, options ...clientv3.OpOption) *quietWatchers {
	q := &quietWatchers{told: make([]atomic.Int64, count)}
	var client *clientv3.Client
	for n := range count {
		if n%20 == 0 {
			client = connect(t)
		}
		responses := watch(t, client, fmt.Sprint("quiet/", n), options...)
		q.waiting.run(func() error {
			for response := range responses {
				if response.Err() != nil || len(response.Events) > 0 {
					return response.Err()
				}
				q.told[n].Store(response.Header.Revision)
			}
			return fmt.Errorf("watcher %d has ended", n)
		})
	}
	return q
}

func (q *quietWatchers) waitUntilTold(t *testing.T, revision int64) {
	t.Helper()
	// After a minute, the periodic requests of a proxy would have informed all watchers.
	harness.Eventually(t, 50*time.Second, "each watcher knows the compact revision", func() error {
		for n := range q.told {
			if q.told[n].Load() < revision {
				return fmt.Errorf("watcher %d knows revision %d", n, q.told[n].Load())
			}
		}
		return nil
	})
}

func (q *quietWatchers) wantEvents(t *testing.T, writer *clientv3.Client) {
	t.Helper()
	for n := range q.told {
		put(t, writer, fmt.Sprint("quiet/", n), "v")
	}
	q.waiting.wait(t)
}

func TestQuietWatchersSurviveACompactionAndARestart(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		t.Parallel()
		s := start(t, 0, forAll)
		// A stop waits only a second, in which a busy machine cannot inform thousands.
		q, writer := watchQuietly(t, 20, s.SingleClient), s.voter.SingleClient(t)
		q.waitUntilTold(t, compact(t, writer))
		// The notifications of this compaction are held back, so only the stop can tell it.
		compact(t, writer)
		_, err := s.SingleClient(t).Get(harness.Context(t, limit), "other")
		harness.Fatal(t, err)
		s.Stop(t)
		s.restart()
		q.wantEvents(t, writer)
	})
}

// Go's client before 3.5.8 resumes at a notified revision, and would get the event again.
func TestStopDoesNotNotifyTheRevisionOfTheLastEvent(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		t.Parallel()
		s := start(t, 0)
		writer := s.voter.SingleClient(t)
		quiet := watchQuietly(t, 1, s.SingleClient, clientv3.WithProgressNotify())
		busy := watch(t, s.SingleClient(t), "job", clientv3.WithProgressNotify())
		revision := put(t, writer, "job", "first")
		harness.Equal(t, "events before the stop", len((<-busy).Events), 1)
		s.Stop(t)
		quiet.waitUntilTold(t, revision)
		s.restart()
		put(t, writer, "job", "second")
		harness.Equal(t, "events in the next response", len((<-busy).Events), 1)
		quiet.wantEvents(t, writer)
	})
}

func TestQuietWatchersSurviveAKillAfterACompactionThatWasHeldBack(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		t.Parallel()
		s := start(t, 0)
		q, writer := watchQuietly(t, 2000, s.SingleClient, clientv3.WithProgressNotify()), s.voter.SingleClient(t)
		plain := watch(t, s.SingleClient(t), "plain")
		q.waitUntilTold(t, compact(t, writer))
		q.waitUntilTold(t, compact(t, writer))
		put(t, writer, "plain", "v")
		harness.Equal(t, "events in the first response to a plain watcher", len((<-plain).Events), 1)
		s.Kill(t)
		s.restart()
		q.wantEvents(t, writer)
	})
}

func TestQuietWatchersSurviveARollingRestart(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3, forAll, "--unsafe-no-fsync")
	q := watchQuietly(t, 2000, c.Client)
	q.waitUntilTold(t, compact(t, c.Client(t)))
	for _, s := range c.Members {
		s.CatchUp(t)
		s.Stop(t)
		s.Restart(t)
	}
	q.wantEvents(t, c.Client(t))
}

func TestQuietWatchersFromAPastRevisionSurviveACompactionOfThatPast(t *testing.T) {
	eachFront(t, func(t *testing.T, start func(*testing.T, int64, ...string) front) {
		t.Parallel()
		s := start(t, 0)
		writer := s.SingleClient(t)
		for range 20 {
			put(t, writer, "other", "")
		}
		q := watchQuietly(t, 200, s.SingleClient, clientv3.WithProgressNotify(), clientv3.WithRev(3))
		_, err := writer.Compact(harness.Context(t, limit), 12)
		harness.Fatal(t, err)
		q.waitUntilTold(t, 12)
		s.Kill(t)
		s.restart()
		q.wantEvents(t, s.voter.SingleClient(t))
	})
}
