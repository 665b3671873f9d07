package loadtest

import (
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
