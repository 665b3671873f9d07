package loadtest

import (
	"fmt"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"castd.test/conformance/harness"
)

func TestSingleCommandsUseTheirKeysAndCountTheirCalls(t *testing.T) {
	t.Parallel()
	s := harness.StartReference(t)
	const keys = " --keys 30 --key-prefix k/ --key-size 6 --total 30"
	type result struct {
		Work, Loop    string
		Calls         float64
		Rate          float64 `json:"calls_per_second"`
		KeysPerSecond float64 `json:"keys_per_second"`
		Kinds         map[string]struct{ Calls float64 }
	}
	for _, c := range []struct {
		command, kind      string
		calls, keysPerCall float64
	}{
		{"fill --batch 10", "", 3, 10},
		{"put --order sequential", "", 30, 1},
		{"txn --order sequential --no-prefill", "update", 30, 1},
		{"mixed --reads 1 --no-prefill", "get", 30, 1},
		{"range --limit 5 --keys-only --no-prefill", "", 30, 5},
		{"range --count-only", "", 30, 30},
	} {
		got := decode[result](start(t, nil, c.command+keys, "--threads=1", "--json", "--endpoints", s.URL()), 0)
		harness.Equal(t, "work", got.Work+" "+got.Loop, strings.Fields(c.command)[0]+" closed")
		harness.Equal(t, c.command+": calls", got.Calls, c.calls)
		harness.Equal(t, c.command+": keys", float32(got.KeysPerSecond/got.Rate), float32(c.keysPerCall))
		if c.kind != "" {
			harness.Equal(t, c.kind, got.Kinds[c.kind].Calls, c.calls)
		}
	}
	all, err := s.Client(t).Get(harness.Context(t, patience), "", clientv3.WithPrefix())
	harness.Fatal(t, err)
	harness.Equal(t, "last key", string(all.Kvs[len(all.Kvs)-1].Key), "k/0029")
	for _, kv := range all.Kvs {
		harness.Equal(t, "puts of "+string(kv.Key), kv.Version, 4)
	}

	watch := "watch --scenario past --history 20 --watchers 2 --ahead 5 --total 9 --json --endpoints"
	contains(t, start(t, nil, watch, s.URL()).exit(0), `"history":{"events":40,`, `"duplicated":0`, `"created":`, "overwrites")
	start(t, nil, "get --total 3 --max-errors 3 --endpoints", s.URL()).exit(0)
	contains(t, start(t, nil, "get --total 3 --max-errors 2 --endpoints", s.URL()).exit(1), "loadtest fill")
}

// A lost, repeated, late or split event fails the command.
func TestEachWatchScenarioReceivesItsEvents(t *testing.T) {
	t.Parallel()
	const mixed = " --watchers 100 --keys 200 --clients 8 --total 400 --txn-keys 10"
	for options, pattern := range map[string]string{
		"fan-out --watchers 50 --streams 5 --clients 4 --total 200":  `"written_bytes_per_call":\d{3}.*"watchers":50.*"count":10000,.*"rss_bytes":[1-9]`,
		"own-keys --watchers 50 --streams 5 --clients 4 --total 200": `"watch":.*"count":200,`,
		"mixed" + mixed: `"missing":0`,
		// If the streams reconnect more often, a busy etcd has no time to send the missed events.
		"resume --streams 10 --cut-every 1s --rate 100 --grace 2m" + mixed:                                             `"cuts":\d\d`,
		"past --watchers 3 --keys 50 --history 2k --rate 100 --total 50":                                               `"events":6000,.*"pending":0.*"count":150,`,
		"slow --watchers 2 --streams 2 --stopped 10 --keys 5 --stop-for 2s --duration 1s --rate 500 --value-size 4096": `"during":\{"count":[1-9].*"recovery":\{"count":10,.*"peak_bytes":[1-9]`,
	} {
		s := harness.StartReference(t, harness.FastFlags...)
		command := fmt.Sprintf("watch --json --pid %d --endpoints %s --scenario %s", s.Pid(), s.URL(), options)
		harness.Matches(t, start(t, nil, command).exit(0), pattern)
		s.Kill(t)
	}
}

func TestSingleCommandsSpareOtherKeysAndTheQuota(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		addData(t, s)
		client, ctx := s.Client(t), harness.Context(t, patience)
		single := func(command string) *process { return start(t, nil, command+" --endpoints", s.URL()) }
		single("fill --keys 1000").exit(0)
		single("get --keys 10 --total 50").exit(0)
		watch := single("watch --scenario mixed --watchers 20 --keys 20 --rate 50 --duration 2s")
		single("put --keys 10 --rate 50 --duration 2s").exit(0)
		watch.exit(0)
		start(t, variables(s), "run --duration 300ms", profile(t, `name = "a", kind = "put", rate = 10`)).exit(0)

		contains(t, single("put --value-size 100k --duration 1h --json").exit(1), `"stopped":"quota"`, "below the quota")
		for _, command := range []string{"fill", "txn", "mixed", "range", "watch"} {
			contains(t, single(command+" --value-size 100k --keys 1000 --quota 1MB").exit(2), "its quota")
		}
		single("get --keys 10 --total 50 --quota 1MB").exit(0)
		for _, key := range []string{"00000000", "watch/00000000"} {
			theirs, err := client.Get(ctx, key)
			harness.Fatal(t, err)
			harness.Equal(t, key, string(theirs.Kvs[0].Value), "theirs")
		}
		_, err := client.Put(ctx, "next", "value")
		harness.Fatal(t, err)
	}, "--quota-backend-bytes=16000000")
}

func TestSingleCommandOutlastsARestart(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	put := start(t, nil, "put --rate 50 --duration 1h --endpoints", s.URL())
	waitForPuts := func() {
		before := s.Metric(t, "etcd_mvcc_put_total")
		harness.Eventually(t, patience, "puts", func() error {
			if s.Metric(t, "etcd_mvcc_put_total") < before+10 {
				return harness.ErrNotYet
			}
			return nil
		})
	}
	waitForPuts()
	s.Kill(t)
	s.Restart(t)
	waitForPuts()
	put.interrupt().exit(1)
}

func TestSingleCommandsSideBySideRaiseNoAlarm(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		var commands []*process
		for range 6 {
			commands = append(commands, start(t, nil, "put --value-size 50k --clients 8 --duration 1h --endpoints", s.URL()))
		}
		for _, command := range commands {
			// A command that starts late finds no room, and has another exit status.
			harness.Equal(t, "has failed", command.Wait() != nil, true)
			contains(t, command.stderr(), "quota")
		}
		_, err := s.Client(t).Put(harness.Context(t, patience), "next", "value")
		harness.Fatal(t, err)
	}, "--quota-backend-bytes=16000000")
}

func TestCommandThatWaitsForTheQuotaReportsAnOutage(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, "--quota-backend-bytes=64000000")
	put := start(t, nil, "put --value-size 100k --duration 6s --json --endpoints", s.URL())
	harness.Eventually(t, patience, "the first burst", func() error {
		if s.Metric(t, "etcd_mvcc_put_total") < 40 {
			return harness.ErrNotYet
		}
		return nil
	})
	s.Kill(t)
	contains(t, put.exit(1), `"paused_for_quota":true`, "connection")
}

func TestCallsThatWaitForTheQuotaAreNotSentAtTheEnd(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, "--quota-backend-bytes=64000000")
	type result struct{ Unsent int }
	got := decode[result](start(t, nil, "put --value-size 1000000 --rate 100 --duration 500ms --json --endpoints", s.URL()), 0)
	puts := int(s.Metric(t, "etcd_mvcc_put_total"))
	if puts > 10 || puts+got.Unsent != 50 {
		t.Errorf("of 50 calls, %d were put and %d are unsent", puts, got.Unsent)
	}
}
