package loadtest

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"castd.test/conformance/harness"
)

// Each line of flags.txt has a command and the flags that releases have offered.
func TestReleasedFlagsExist(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("testdata/flags.txt")
	harness.Fatal(t, err)
	for line := range strings.Lines(string(text)) {
		words := strings.Fields(line)
		help := strings.ReplaceAll(start(t, nil, words[0], "--help").exit(0), "\n", " ")
		for _, flag := range words[1:] {
			contains(t, help, flag+" ")
		}
	}
}

func TestSingleCommandsKeepTheirKeysAndFields(t *testing.T) {
	t.Parallel()
	s := harness.StartReference(t)
	const keys = " --keys 30 --key-prefix k/ --key-size 6 --total 30"
	type result struct {
		Work, Loop    string
		Calls, Rate   float64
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
	contains(t, start(t, nil, watch, s.URL()).exit(0), `"past":{"events":40,`, `"doubled":0`, `"creation":`, "overwrites")
	start(t, nil, "get --total 3 --max-errors 3 --endpoints", s.URL()).exit(0)
	contains(t, start(t, nil, "get --total 3 --max-errors 2 --endpoints", s.URL()).exit(1), "loadtest fill")
}

// keepsFields checks that a report has the fields that releases have written. Each line of
// fields.txt has the name of a report and the paths of its fields.
func keepsFields(t *testing.T, name string, report []byte) {
	t.Helper()
	var root any
	harness.Fatal(t, json.Unmarshal(report, &root))
	found := map[string]bool{}
	var visit func(path string, value any)
	visit = func(path string, value any) {
		found[path] = true
		switch value := value.(type) {
		case map[string]any:
			for key, field := range value {
				visit(path+"/"+strings.ReplaceAll(key, " ", "_"), field)
			}
		case []any:
			for _, element := range value {
				visit(path, element)
			}
		}
	}
	visit("", root)
	text, err := os.ReadFile("testdata/fields.txt")
	harness.Fatal(t, err)
	_, rest, isListed := strings.Cut("\n"+string(text), "\n"+name+" ")
	harness.Equal(t, name+" is in fields.txt", isListed, true)
	line, _, _ := strings.Cut(rest, "\n")
	for _, path := range strings.Fields(line) {
		if !found[path] {
			t.Errorf("the report of %s has no %s", name, path)
		}
	}
}

// The tests of the pages do the same for compare and chaos.
func TestReportsKeepTheirFields(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	at := fmt.Sprintf(" --pid %d --endpoints %s", s.Pid(), s.URL())
	held := profile(t, `name = "a", kind = "locks", rate = "0.6 * scale", clients = 1, hold = "2s"`)
	for name, command := range map[string]string{
		"run":        "run --duration 1500ms --find-limit --scale 1 --endpoints " + s.URL() + " " + held,
		"merge":      "merge testdata/run.json",
		"diff":       "diff testdata/run.json testdata/run.json",
		"diff-put":   "diff testdata/put.json testdata/put.json",
		"disk":       "disk --size 23000 --max-p99 1m " + t.TempDir(),
		"sim":        "sim --seed 1 --span 1s",
		"mixed":      "mixed --keys 9 --total 9" + at,
		"watch-slow": "watch --scenario slow --watchers 1 --stopped 1 --stop-for 100ms --duration 100ms --rate 50" + at,
		"watch-past": "watch --scenario past --history 9 --watchers 1 --total 9" + at,
	} {
		run := start(t, nil, command, "--json")
		run.exit(0)
		keepsFields(t, name, run.stdout.Bytes())
	}
}
