package commandlines

import (
	"fmt"
	"math/rand"
	"regexp"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

var (
	numbers = []string{"0", "1", "-1", "+3", "010", "08", "0xA", "0b11", "0o7", "1_0", "1__0", "", "1.0", "4294967296",
		"9223372036854775807", "9223372036854775808", "-9223372036854775808", "18446744073709551615", "18446744073709551616"}
	durations = []string{"0", "0s", "1ns", "-1s", "+1m", ".5h", "1m30s", "1µs", "2562047h", "2562048h", "1", "1d", ""}
	switches  = []string{"true", "false", "1", "0", "t", "F", "TRUE", "False", "2", ""}
	texts     = []string{"", "a", "-", "--", "-a", "a=b", "a,b", "a b", "ä", "get", "snapshot"}

	helpCommand = regexp.MustCompile(`(?m)^  ([a-z][a-z-]+) +[A-Za-z]+ `)
	helpFlag    = regexp.MustCompile(`(?m)^ +(?:-\w, )?--([a-z-]+)(?: (\w+))?  `)
	// valuesOfType has values at and beyond the limits, by the name of a type in the help of etcd's tools.
	valuesOfType = map[string][]string{"": switches, "int": numbers, "uint": numbers, "duration": durations, "string": texts, "strings": texts}
)

// usage is a command, and the values to try for each of its flags.
type usage struct {
	command string
	flags   []flag
}

type flag struct {
	name   string
	values []string
}

// generate returns a command line with this many flags, in any form and at any place.
func (u usage) generate(random *rand.Rand, count int) []string {
	var parts [][]string
	for _, word := range strings.Fields(u.command) {
		parts = append(parts, []string{word})
	}
	for range count {
		f := harness.Pick(random, u.flags...)
		name, value := "--"+f.name, harness.Pick(random, f.values...)
		part := []string{name + "=" + value}
		if !slices.Equal(f.values, switches) && random.Intn(2) == 0 {
			part = []string{name, value}
		}
		parts = slices.Insert(parts, random.Intn(len(parts)+1), part)
	}
	return slices.Concat(parts...)
}

// readHelp returns a usage for each flag of a command and of its subcommands.
func readHelp(t *testing.T, shell *harness.Shell, tool, command string) (found []usage) {
	help := shell.Exec(t, tool, append(strings.Fields(command), "--help")...).Stdout
	for _, name := range commandsOf(help) {
		found = append(found, readHelp(t, shell, tool, command+" "+name)...)
	}
	help, _, _ = strings.Cut(help, "Global Flags:")
	return append(found, listedFlags(help, command)...)
}

func listedFlags(help, command string) (found []usage) {
	for _, match := range helpFlag.FindAllStringSubmatch(help, -1) {
		if match[1] != "help" {
			found = append(found, usage{command, []flag{{match[1], valuesOfType[match[2]]}}})
		}
	}
	return found
}

// commandsOf returns the names of the subcommands in a help of etcd's tools.
func commandsOf(help string) (names []string) {
	help, _, _ = strings.Cut(help, "Global Flags:")
	_, subcommands, _ := strings.Cut(help, "[command]\n")
	for _, match := range helpCommand.FindAllStringSubmatch(subcommands, -1) {
		if name := match[1]; name != "help" && !strings.HasPrefix(name, "etcd") {
			names = append(names, name)
		}
	}
	return names
}

func TestEveryAbbreviationOfEtcdsToolsSelectsTheSameCommand(t *testing.T) {
	t.Parallel()
	shell, accepted := harness.NewShell(t), 0
	help := func(tool, command string) string {
		return shell.Exec(t, tool, append(strings.Fields(command), "--help")...).Stdout
	}
	var compare func(ours, theirs, parent string)
	compare = func(ours, theirs, parent string) {
		for _, name := range commandsOf(help(theirs, parent)) {
			ourHelp, theirHelp := help(ours, parent+name), help(theirs, parent+name)
			for length := 1; length < len(name); length++ {
				if short := parent + name[:length]; help(ours, short) == ourHelp {
					accepted++
				} else if help(theirs, short) == theirHelp {
					t.Errorf("%s %s does not select %s", ours, short, name)
				}
			}
			compare(ours, theirs, parent+name+" ")
		}
	}
	compare(harness.ToolPath("castctl"), harness.Reference(t, "etcdctl-3.7"), "")
	compare(harness.ToolPath("castutl"), harness.Etcdutl(t), "")
	harness.Equal(t, "has found abbreviations", accepted > 150, true)
}

// With --help at its end, a command line is only parsed.
func TestEveryFlagTakesTheValuesThatEtcdsToolsTake(t *testing.T) {
	t.Parallel()
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+harness.FreeAddr())
	etcdctl, etcdutl := harness.Reference(t, "etcdctl-3.7"), harness.Etcdutl(t)
	options := shell.Exec(t, etcdctl, "options")
	for _, tool := range []struct {
		ours, theirs string
		usages       []usage
		flagsMin     int
	}{
		{"castctl", etcdctl, append(readHelp(t, shell, etcdctl, ""), listedFlags(options.Stdout+options.Stderr, "member list")...), 90},
		{"castutl", etcdutl, readHelp(t, shell, etcdutl, ""), 17},
	} {
		if len(tool.usages) < tool.flagsMin {
			t.Fatalf("found only %d flags in the help of %s", len(tool.usages), tool.theirs)
		}
		harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
			for _, u := range tool.usages {
				args := append(u.generate(random, 1), "--help")
				got, want := shell.Exec(t, harness.ToolPath(tool.ours), args...), shell.Exec(t, tool.theirs, args...)
				// castd's tools have always taken a plus sign before unsigned numbers.
				if got.Code != want.Code && (got.Code != 0 || !strings.Contains(want.Stderr, `"+3"`)) {
					t.Errorf("%s %q:\n got %v\nwant %v", tool.ours, args, got.Err(), want.Err())
				}
			}
		})
	}
}

// What works with etcd's tools works with castd's, and prints the same.
func TestGeneratedCommandLinesPrintWhatEtcdsToolsPrint(t *testing.T) {
	t.Parallel()
	_, shell := startFilled(t)
	empty, sizes := []string{""}, []string{"0", "-1", "0x1000", "9223372036854775807"}
	global := []flag{{"hex", switches}, {"dial-timeout", durations}, {"keepalive-time", durations}, {"keepalive-timeout", durations},
		{"max-request-bytes", sizes}, {"max-recv-bytes", sizes}, {"user", empty}, {"password", texts}, {"auth-jwt-token", empty},
		{"discovery-srv", empty}, {"insecure-discovery", switches}}
	get := []flag{{"limit", numbers}, {"rev", numbers}, {"min-mod-rev", numbers}, {"max-create-rev", numbers}, {"prefix", switches},
		{"keys-only", switches}, {"print-value-only", switches}, {"order", []string{"", "descend"}}}
	formats := flag{"write-out", []string{"json", "table", "other", ""}}
	restore := []flag{{"data-dir", []string{"", "out", "out/a b/", "./out/-"}}, {"wal-dir", []string{"", "wal"}}, formats,
		{"initial-cluster-token", texts}, {"skip-hash-check", switches}, {"timeout", durations}}
	ctl := []usage{{"get k --prefix", get}, {"get k --prefix", get}, {"g k", global}, {"mem l ignored", global},
		{"del missing", []flag{{"prev-kv", switches}, {"prefix", switches}}}, {"lock name true", []flag{{"ttl", []string{"0", "-1", "0x3c"}}}},
		{"endpoint hashkv", []flag{{"cluster", switches}, {"rev", numbers}}}}
	utl := []usage{{"snap s copy.db", []flag{formats}}, {"hashkv copy.db", []flag{{"rev", numbers}}}, {"snapshot restore copy.db", restore}}

	succeeded := 0
	compare := func(t *testing.T, ours, theirs string, args []string) {
		run := func(tool string) harness.Result {
			// etcdutl writes to files that it only reads.
			script := `rm -rf out wal default.etcd; cp backup.db copy.db; "$0" "$@"; find . -name snap -o -name wal | sort`
			return shell.Exec(t, "sh", append([]string{"-ec", script, tool}, args...)...)
		}
		if want := run(harness.Reference(t, theirs)); want.Code == 0 {
			succeeded++
			got := run(harness.ToolPath(ours))
			harness.Equal(t, fmt.Sprintf("%s %q", ours, args), fmt.Sprint(got.Stdout, got.Err()), fmt.Sprint(want.Stdout, nil))
		}
	}
	harness.EachSeed(t, 6, func(t *testing.T, random *rand.Rand) {
		for _, u := range ctl {
			compare(t, "castctl", "etcdctl-3.7", u.generate(random, 1+random.Intn(3)))
		}
		for _, u := range utl {
			compare(t, "castutl", "etcdutl-3.7", u.generate(random, 1+random.Intn(3)))
		}
	})
	if succeeded < 20 {
		t.Errorf("only %d command lines work with etcd's tools", succeeded)
	}
}

func TestFlagsOfProxiesAndTransactionsFollowTheSameRules(t *testing.T) {
	t.Parallel()
	s, shell := startFilled(t)
	out := shell.Run(t, `printf '\nget k --prefix=true --limit 0x2 --keys-only=f\n\n\n' | etcdctl txn -i=false`)
	harness.Equal(t, "transaction", out.Stdout, "SUCCESS\n\nk\nvalue\nk1\nvalue\n")
	for _, proxy := range []string{"gateway", "grpc-proxy"} {
		addr := harness.FreeAddr()
		stop := shell.Start(t, fmt.Sprintf("exec etcd %s --endpoints %s --listen-addr=%s start", proxy, s.Addr, addr))
		shell.WaitFor(t, "ETCDCTL_ENDPOINTS="+addr+" etcdctl get k | grep value")
		stop()
	}
}
