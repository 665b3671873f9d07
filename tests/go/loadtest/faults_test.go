package loadtest

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"castd.test/conformance/harness"
)

// An eventFault replaces event number n of a watch stream, counted from 0. before is the event before it.
// It gets a nil event for a progress notification, which it drops by returning nil.
type eventFault func(n int, before, event *mvccpb.Event) []*mvccpb.Event

// withFault returns an address at which each watch stream has a fault.
func withFault(t *testing.T, s *harness.Server, fault eventFault) string {
	return startStreamRelay(t, s, func(method string) filter {
		var count int
		var before *mvccpb.Event
		return func(response proto.Message) []proto.Message {
			watch := new(pb.WatchResponse)
			if method != pb.Watch_Watch_FullMethodName || !convert(response, watch) {
				return []proto.Message{response}
			}
			if len(watch.Events) == 0 && !watch.Created && fault(count, before, nil) == nil {
				return nil
			}
			events := watch.Events
			watch.Events = nil
			for _, event := range events {
				watch.Events = append(watch.Events, fault(count, before, event)...)
				count, before = count+1, event
			}
			if len(events) > 0 && len(watch.Events) == 0 {
				return nil
			}
			return []proto.Message{watch}
		}
	})
}

// onlyAt changes the events with these numbers.
func onlyAt(changes map[int]func(before, event *mvccpb.Event) []*mvccpb.Event) eventFault {
	return func(n int, before, event *mvccpb.Event) []*mvccpb.Event {
		if change := changes[n]; change != nil && event != nil {
			return change(before, event)
		}
		return []*mvccpb.Event{event}
	}
}

func drop(_, _ *mvccpb.Event) []*mvccpb.Event       { return nil }
func repeat(_, event *mvccpb.Event) []*mvccpb.Event { return []*mvccpb.Event{event, event} }
func swap(before, event *mvccpb.Event) []*mvccpb.Event {
	return []*mvccpb.Event{event, before}
}

// falsify changes a copy of the event.
func falsify(change func(*mvccpb.KeyValue)) func(_, event *mvccpb.Event) []*mvccpb.Event {
	return func(_, event *mvccpb.Event) []*mvccpb.Event {
		event = proto.CloneOf(event)
		change(event.Kv)
		return []*mvccpb.Event{event}
	}
}

// The puts of other keys leave gaps between the revisions, so a false revision keeps the events in order.
// With one client, the even events of the kinds delete and leases are deletions.
func TestFalsifiedEventsFailTheRun(t *testing.T) {
	t.Parallel()
	type changes = map[int]func(before, event *mvccpb.Event) []*mvccpb.Event
	nextRevision := falsify(func(kv *mvccpb.KeyValue) { kv.ModRevision++ })
	foreignKey := falsify(func(kv *mvccpb.KeyValue) { kv.Key = append(kv.Key, 'x') })
	// The keys end with 0 or 1.
	otherKey := falsify(func(kv *mvccpb.KeyValue) { kv.Key[len(kv.Key)-1] ^= 1 })
	const falsified, unexpected = "events with a wrong key or revision", "events unexpected"
	s := harness.StartAlone(t, "--unsafe-no-fsync")
	var runs []*process
	faults := []struct {
		kind, violation string
		changes         changes
	}{
		{"put", falsified, changes{2: nextRevision}},
		{"watch", falsified, changes{2: nextRevision}},
		{"delete", falsified, changes{2: nextRevision}},
		{"put", unexpected, changes{2: otherKey}},
		{"delete", falsified, changes{2: otherKey}},
		{"leases, churn = 1", falsified, changes{2: otherKey}},
		{"delete", unexpected, changes{2: foreignKey}},
	}
	for i, it := range faults {
		watched := profile(t, workloads("rate = 2, keys = 2, clients = 1, watchers = 1", it.kind))
		runs = append(runs, start(t, nil, fmt.Sprintf("run --duration 6s --json --prefix %d/ --endpoints", i),
			withFault(t, s, onlyAt(it.changes)), watched))
	}
	for i, it := range faults {
		violations := decode[report](runs[i], 1).Workloads[1].Violations
		harness.Equal(t, fmt.Sprint("count among ", violations, " for fault ", i), violations[it.violation], 1)
	}
}

// The relay answers a request for progress ahead of an event that it holds, as etcd did in its bug #15220.
func TestProgressAheadOfEventsFailsTheRun(t *testing.T) {
	t.Parallel()
	front := startStreamRelay(t, harness.StartAlone(t), func(method string) filter {
		var held []proto.Message
		return func(response proto.Message) []proto.Message {
			watch := new(pb.WatchResponse)
			if method != pb.Watch_Watch_FullMethodName || !convert(response, watch) || watch.Created {
				return []proto.Message{response}
			}
			if len(watch.Events) > 0 {
				held = append(held, watch)
				return nil
			}
			all := append([]proto.Message{watch}, held...)
			held = nil
			return all
		}
	})
	watched := profile(t, workloads("rate = 5, watchers = 1", "put"))
	result := decode[report](start(t, nil, "run --duration 3s --json --endpoints", front, watched), 1)
	harness.Equal(t, "violations", result.events(), "events behind a progress notification")
}

// With one client, the even events of the kinds delete and leases are deletions.
func TestEachFaultOfEventsFailsEachCommandWithItsName(t *testing.T) {
	t.Parallel()
	type changes = map[int]func(before, event *mvccpb.Event) []*mvccpb.Event
	silence := func(n int, _, event *mvccpb.Event) []*mvccpb.Event {
		if n > 3 {
			return nil
		}
		return []*mvccpb.Event{event}
	}
	reorder := func(n int, before, event *mvccpb.Event) []*mvccpb.Event {
		// A progress notification ahead of the held event would be a second violation.
		if n == 3 && event == nil {
			return nil
		}
		return onlyAt(changes{2: drop, 3: swap})(n, before, event)
	}
	faults := []struct {
		violation, field string
		fault            eventFault
	}{
		{"events missing", `"missing":2`, onlyAt(changes{2: drop})},
		{"events missing", `"missing":2`, onlyAt(changes{3: drop})},
		{"events duplicated", `"duplicated":2`, onlyAt(changes{2: repeat})},
		{"events duplicated", `"duplicated":2`, onlyAt(changes{3: repeat})},
		{"events out of order", `"out_of_order":2`, reorder},
		{"events missing", "events not received in time", silence},
	}
	// The last fault begins at the fifth event, so each client must finish five writes within the run.
	// A run cannot wait for that: after an interrupt, it does not look for missing events.
	s, dir := harness.StartAlone(t, "--unsafe-no-fsync"), t.TempDir()
	watched := profile(t, workloads("rate = 2, keys = 1, clients = 1, watchers = 2, thresholds = { errors = 1 }",
		"put", "txn", "delete", "leases, churn = 1", "watch"))
	command := func(name, endpoint string) string {
		return fmt.Sprintf("run --duration 10s --json --prefix %s/ --json-file %s --endpoints %s %s",
			name, filepath.Join(dir, name), endpoint, watched)
	}
	healthy := start(t, nil, command("healthy", s.URL()))
	var runs, singles []*process
	for i, it := range faults {
		front := withFault(t, s, it.fault)
		runs = append(runs, start(t, nil, command(fmt.Sprint(i), front)))
		singles = append(singles, start(t, nil, "watch --watchers 2 --clients 1 --total 9 --grace 3s --max-errors 99 --json",
			"--endpoints", front, "--key-prefix", fmt.Sprint("single", i)))
	}
	search := start(t, nil, command("search", withFault(t, s, faults[2].fault)), "--find-limit")
	// On a busy machine it fails, because its only client cannot send all calls.
	_ = healthy.Wait()
	contains(t, healthy.stdout.String(), `"violations":{}`)
	harness.Equal(t, "violations without a fault", strings.Contains(healthy.stdout.String(), "violated"), false)
	contains(t, search.exit(1), "events duplicated")
	for i, it := range faults {
		result := decode[report](runs[i], 1)
		contains(t, result.Verdict.Summary, "watch guarantees are violated")
		harness.Equal(t, fmt.Sprint("violations of fault ", i), result.events(), strings.Repeat(", "+it.violation, 5)[2:])
		contains(t, singles[i].exit(1), it.field)
		file := filepath.Join(dir, fmt.Sprint(i))
		contains(t, start(t, nil, "merge", file).exit(1), it.violation)
		contains(t, start(t, nil, "diff --fail-if-worse", filepath.Join(dir, "healthy"), file).exit(1), "violations before")
	}
}

// The delay is so long that a second call within a measured one would show.
const delay = 700 * time.Millisecond

func wantDelay(t *testing.T, name string, medianMs float64) {
	t.Helper()
	if ms := float64(delay.Milliseconds()); medianMs < ms || medianMs >= 2*ms {
		t.Errorf("%s: the median is %v ms, with a delay of %v", name, medianMs, delay)
	}
}

func TestFiguresOfEachKindMatchTheDelayOfItsCalls(t *testing.T) {
	t.Parallel()
	// Little work and no fsync, so that no queue forms at the member, even on a busy machine.
	s := harness.StartAlone(t, "--unsafe-no-fsync")
	front := (&scene{t: t, server: s}).delayed("/", delay)
	all := profile(t, workloads(`rate = 2, keys = 20, thresholds = { p50 = "100ms" }`,
		`put, ttl = "1h"`, "get", "pages", "count", "txn", "delete", "leases", `locks, distribution = "sequential"`))
	result := decode[report](start(t, nil, "run --duration 5s --json --metrics-urls", s.URL(), "--endpoints", front, all), 1)
	for _, workload := range result.Workloads {
		wantDelay(t, workload.Name, workload.Latency.P50)
		contains(t, strings.Join(result.Verdict.Reasons, "\n"), workload.Name+": p50 is")
	}
}

func TestFiguresAndDiffShowTheDelayOfEvents(t *testing.T) {
	t.Parallel()
	s, dir := harness.StartAlone(t), t.TempDir()
	front := withFault(t, s, func(_ int, _, event *mvccpb.Event) []*mvccpb.Event {
		if event != nil && event.Type == mvccpb.PUT {
			time.Sleep(delay)
		}
		return []*mvccpb.Event{event}
	})
	all := profile(t, workloads(`rate = 1, keys = 1, watchers = 5, thresholds = { p50 = "500ms" }`,
		"put", "txn", "delete", "leases, churn = 1", "watch"))
	run := start(t, nil, "run --duration 3s --json --endpoints", front, all)
	before, after := filepath.Join(dir, "before"), filepath.Join(dir, "after")
	const watch = "watch --watchers 10 --rate 1 --duration 3s --json-file"
	start(t, nil, watch, before, "--endpoints", s.URL()).exit(0)
	start(t, nil, watch, after, "--endpoints", front).exit(0)
	contains(t, strings.Join(strings.Fields(start(t, nil, "diff --fail-if-worse", before, after).exit(1)), " "), "watch (events) p50 WORSE")
	result := decode[report](run, 1)
	for _, workload := range result.Workloads {
		if strings.HasSuffix(workload.Name, "(watch)") {
			wantDelay(t, workload.Name, workload.Latency.P50)
			contains(t, strings.Join(result.Verdict.Reasons, "\n"), workload.Name+": p50 is")
		}
	}
}

// At these rates, most leases are not used again before the run ends.
func TestEachLostLeaseFailsTheRun(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		leased := profile(t, workloads(`rate = 1, clients = 9, thresholds = { errors = 1 }`,
			`put, keys = 9000, ttl = "1h"`, `leases, keys = 9, ttl = "1h"`, "locks"))
		run := start(t, variables(s), "run --duration 6s --json", leased).measured(1)
		client, ctx := s.Client(t), harness.Context(t, patience)
		leases, err := client.Leases(ctx)
		harness.Fatal(t, err)
		for _, lease := range leases.Leases {
			_, err := client.Revoke(ctx, lease.ID)
			harness.Fatal(t, err)
		}
		for _, workload := range decode[report](run, 1).Workloads {
			harness.Equal(t, workload.Name, workload.Violations["leases lost before their TTL"], 9)
		}
	})
}

const writeLost = "responses that lack an acknowledged write"

func TestLeasesAreCheckedWhileAMemberIsDown(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	leased := profile(t, `name = "a", kind = "leases", rate = 1, keys = 99, ttl = "1h", thresholds = { errors = 1 }`)
	run := start(t, nil, "run --duration 4s --failover --endpoints", endpoints(c), leased).measured(1)
	followers := c.Followers(t)
	followers[0].Kill(t)
	client, ctx := followers[1].SingleClient(t), harness.Context(t, patience)
	leases, err := client.Leases(ctx)
	harness.Fatal(t, err)
	_, err = client.Revoke(ctx, slices.MaxFunc(leases.Leases, func(a, b clientv3.LeaseStatus) int { return cmp.Compare(a.ID, b.ID) }).ID)
	harness.Fatal(t, err)
	contains(t, run.exit(1), "1 leases lost before their TTL")
}

func TestLostKeysFailEachKindThatReadsThem(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	reads := profile(t, workloads("rate = 10, keys = 5, thresholds = { errors = 1 }", "get", "pages", "count, serializable = true", "txn"))
	run := start(t, variables(s), "run --duration 1h --json", reads).measured(1)
	_, err := s.Client(t).Delete(harness.Context(t, patience), "/loadtest/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	run.measured(strings.Count(run.stderr(), "calls and events") + 2)
	for _, workload := range decode[report](run.interrupt(), 1).Workloads {
		harness.Equal(t, workload.Name, workload.Violations[writeLost] > 0, true)
	}
}

func TestDeletionsThatTheRunHasNotMadeFailEachKindWithWatchers(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	watched := profile(t, workloads("rate = 10, keys = 500, watchers = 2, thresholds = { errors = 1 }", `put, ttl = "1h"`, "delete", "leases"))
	run := start(t, variables(s), "run --duration 4s --json", watched).measured(2)
	_, err := s.Client(t).Delete(harness.Context(t, patience), "/loadtest/", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "violations", decode[report](run, 1).events(), strings.Repeat(", events unexpected", 3)[2:])
}

func TestLateEventsBesideExpiredLeasesAreAwaited(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	front := withFault(t, s, func(_ int, _, event *mvccpb.Event) []*mvccpb.Event {
		if event != nil && event.Type == mvccpb.PUT {
			time.Sleep(delay / 4)
		}
		return []*mvccpb.Event{event}
	})
	leased := profile(t, `name = "a", kind = "put", rate = 5, ttl = "2s", watchers = 2`)
	start(t, nil, "run --duration 5s --endpoints", front, leased).exit(0)
}

func TestStoreThatGoesBackFailsEachKind(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	var offset atomic.Int64
	offset.Store(1_000_000)
	front := startRelay(t, s, func(method string, response proto.Message) proto.Message {
		typed := map[string]interface {
			proto.Message
			GetHeader() *pb.ResponseHeader
		}{
			pb.KV_Put_FullMethodName:   new(pb.PutResponse),
			pb.KV_Range_FullMethodName: new(pb.RangeResponse),
		}[method]
		if typed == nil || !convert(response, typed) {
			return response
		}
		typed.GetHeader().Revision += offset.Load()
		return typed
	})
	all := profile(t, workloads("rate = 10, keys = 5, thresholds = { errors = 1 }", "put", "leases, churn = 1, clients = 1", "pages", "count"))
	run := start(t, nil, "run --duration 4s --json --endpoints", front, all).measured(1)
	offset.Store(0)
	harness.Equal(t, "violations", decode[report](run, 1).events(), strings.Repeat(", "+writeLost, 4)[2:])
}

func TestShortPagesFailTheRun(t *testing.T) {
	t.Parallel()
	front := startRelay(t, harness.StartAlone(t), func(method string, response proto.Message) proto.Message {
		page := new(pb.RangeResponse)
		if method != pb.KV_Range_FullMethodName || !convert(response, page) || len(page.Kvs) != 20 {
			return response
		}
		page.Kvs = page.Kvs[:1]
		return page
	})
	pages := profile(t, `name = "a", kind = "pages", rate = 10, keys = 100, page_size = 20, thresholds = { errors = 1 }`)
	contains(t, start(t, nil, "run --duration 1s --endpoints", front, pages).exit(1), writeLost)
}
