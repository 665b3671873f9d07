package flagsandlogs

import (
	"maps"
	"math/rand"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

var (
	flagLine = regexp.MustCompile(`^ +--([a-z0-9-]+) ?(?:'(.*)'$|(\S*))`)
	gateLine = regexp.MustCompile(`^ +(\w+)=true\|false`)
	// Values that a description lists, in quotes or as an enumeration.
	listedValues = regexp.MustCompile(`'(\w[^' ]*)'|(?:Only supports|values:) ([\w., ]+\w)`)
	// The default of a member's flag, or the type of a proxy's.
	numberHint   = regexp.MustCompile(`^(\d+|u?int(32)?)$`)
	durationHint = regexp.MustCompile(`^(\d+(ms|s|m|h)|duration)$`)

	// These wait for a service; the package cluster tests them.
	needsService = regexp.MustCompile(`^--discovery(-srv|-endpoints)?=.`)
	// The errors for the refusals in docs/DIFFERENCES.md.
	intendedRefusal = regexp.MustCompile(`--proxy is not supported|must both be present|--key(-file)? need each other|` +
		`need --cert-file|cannot parse --metrics-addr|cannot listen on : |--experimental-leasing-prefix is not supported`)
)

// valuesFor returns ordinary values for a flag, and values at and around the limits of its type.
func valuesFor(flag, hint string) (ordinary, limits []string) {
	switch {
	case hint == "false":
		return []string{"true"}, []string{"0", "T"}
	case hint == "true":
		return []string{"false"}, []string{"1", "F"}
	case numberHint.MatchString(hint):
		return []string{"700"}, []string{"-1", "0", "1", "0x10", "4294967296", "9223372036854775807"}
	case durationHint.MatchString(hint), strings.HasSuffix(flag, "-interval"), strings.HasSuffix(flag, "-time"):
		return []string{"7s"}, []string{"-1s", "0", "1ms", "2562047h"}
	case strings.HasSuffix(flag, "-urls"):
		return []string{"unix://" + flag + ":100000"}, []string{"", "http://127.0.0.1:0"}
	}
	// The help does not tell the type. 1 is a text, a number and a boolean.
	return []string{"1"}, []string{"", "-1", "a,b"}
}

// judges maps a setting such as --name=x to the etcds whose help has the flag.
type judges map[string][]string

func (j judges) add(etcd, flag string, values ...string) {
	for _, value := range values {
		setting := "--" + flag + "=" + value
		if !needsService.MatchString(setting) && !slices.Contains(j[setting], etcd) {
			j[setting] = append(j[setting], etcd)
		}
	}
}

// readHelp makes settings from the help of each reference etcd.
func readHelp(t *testing.T, command ...string) (ordinary, limits judges) {
	ordinary, limits = judges{}, judges{}
	for _, version := range []string{"3.7", "3.6", "3.5", "3.4"} {
		etcd := harness.Etcd(t, version)
		help, err := exec.Command(etcd, append(command, "--help")...).CombinedOutput()
		harness.Fatal(t, err)
		flag := ""
		for line := range strings.SplitSeq(string(help), "\n") {
			if match := flagLine.FindStringSubmatch(line); match != nil {
				flag = match[1]
				usual, extreme := valuesFor(flag, match[2]+match[3])
				ordinary.add(etcd, flag, usual...)
				limits.add(etcd, flag, extreme...)
				if match[2] != "" {
					limits.add(etcd, flag, match[2])
				}
			} else if match := gateLine.FindStringSubmatch(line); match != nil {
				ordinary.add(etcd, flag, match[1]+"=true", match[1]+"=false")
			} else if flag != "" {
				for _, match := range listedValues.FindAllStringSubmatch(line, -1) {
					ordinary.add(etcd, flag, strings.Fields(strings.ReplaceAll(match[1]+match[2], ",", ""))...)
				}
			}
		}
		if flag == "" {
			t.Fatalf("no flag in the help of etcd %s:\n%s", version, help)
		}
	}
	return ordinary, limits
}

// check fails for each setting that stops castd, although one of its etcds starts with it.
// To save starts, settings with the same value are first tried together.
func (j judges) check(t *testing.T, base, settings []string) {
	byValue := map[string][]string{}
	for _, setting := range settings {
		_, value, _ := strings.Cut(setting, "=")
		if strings.HasPrefix(setting, "--experimental-") {
			value += ",experimental" // These conflict with their replacements.
		}
		byValue[value] = append(byValue[value], setting)
	}
	for value, group := range byValue {
		t.Run("value="+value, func(t *testing.T) {
			t.Parallel()
			j.checkTogether(t, base, group)
		})
	}
}

func (j judges) checkTogether(t *testing.T, base, settings []string) {
	args := slices.Concat(base, settings)
	isReady, log := newSandbox(t).start(castd, args...)
	switch {
	case isReady && !strings.Contains(log, "panicked"):
	case len(settings) > 1:
		for part := range slices.Chunk(settings, (len(settings)+3)/4) {
			j.checkTogether(t, base, part)
		}
	case strings.Contains(log, "panicked"):
		t.Errorf("%v: %s", settings, log)
	case !intendedRefusal.MatchString(log):
		for _, etcd := range j[settings[0]] {
			if isReady, _ := newSandbox(t).start(etcd, args...); isReady {
				t.Errorf("%v: %s starts, castd does not:\n%s", settings, etcd, log)
				return
			}
		}
	}
}

func checkHelp(t *testing.T, command, base []string) {
	// Otherwise no setting would be judged.
	newSandbox(t).mustStart(harness.Etcd(t, "3.7"), base...)
	ordinary, limits := readHelp(t, command...)
	ordinary.check(t, base, slices.Sorted(maps.Keys(ordinary)))
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		isLeftOut := func(string) bool { return !harness.IsFull() && random.Intn(20) > 0 }
		limits.check(t, base, slices.DeleteFunc(slices.Sorted(maps.Keys(limits)), isLeftOut))
	})
}

func TestMemberStartsWithSettingsFromHelpOfEtcd(t *testing.T) { checkHelp(t, nil, member()) }

func TestProxiesStartWithSettingsFromHelpOfEtcd(t *testing.T) {
	for _, proxy := range []string{"gateway", "grpc-proxy"} {
		command := []string{proxy, "start"}
		t.Run(proxy, func(t *testing.T) { checkHelp(t, command, command) })
	}
}

func TestMemberStartsWithCombinationsThatEtcdTakes(t *testing.T) {
	for _, c := range []struct{ version, env, flags string }{
		{"3.7", "", "--feature-gates=LeaseCheckpoint=true --feature-gates=LeaseCheckpointPersist=true"},
		{"3.7", "", "--auto-compaction-mode=revision --auto-compaction-retention=1h"},
		{"3.7", "", "--auto-compaction-retention=9007199254740992000 --quota-backend-bytes=9223372036854775807"},
		{"3.7", "", "--name=a --listen-peer-urls=unix://a:100000 --initial-advertise-peer-urls=unix://a:100000"},
		{"3.7", "", `--log-outputs=log --enable-log-rotation --log-rotation-config-json={"maxage":-1,"compress":null}`},
		{"3.7", "ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME=1h ETCD_CORRUPT_CHECK_TIME=2h", ""},
		{"3.7", "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true", "--feature-gates=InitialCorruptCheck=true"},
		{"3.5", "ETCD_NEXT_CLUSTER_VERSION_COMPATIBLE=true", ""},
	} {
		for _, binary := range []string{harness.Etcd(t, c.version), castd} {
			newSandbox(t, strings.Fields(c.env)...).mustStart(binary, member(strings.Fields(c.flags)...)...)
		}
	}
}

func TestBootstrapFlagsAreCheckedOnlyWithoutData(t *testing.T) {
	flags := []string{"--initial-cluster=default", "--discovery-token=t", "--proxy=on"}
	for _, flag := range flags {
		isReady, _ := newSandbox(t).start(castd, member(flag)...)
		harness.Equal(t, "starts without data, with "+flag, isReady, false)
	}
	for _, writer := range []string{castd, harness.Etcd(t, "3.7")} {
		for _, wal := range []string{"--wal-dir=", "--wal-dir=log"} {
			s := newSandbox(t)
			s.mustStart(writer, member(wal)...)
			s.mustStart(castd, append(member(wal), flags...)...)
		}
	}
}

func TestInvalidValuesOfRemovedSettingsAreWarnedAbout(t *testing.T) {
	t.Parallel()
	for _, variable := range []string{"ETCD_DEBUG=no", "ETCD_PROXY_DIAL_TIMEOUT=1s", "ETCD_CONFIG_FILE=old.yml"} {
		s := newSandbox(t, variable)
		harness.Fatal(t, os.WriteFile(s.dir+"/old.yml", []byte("log-output: default\n"), 0o600))
		s.mustStart(harness.Etcd(t, "3.7"), member()...)
		log := s.mustStart(castd, member()...)
		harness.Equal(t, variable, strings.Contains(log, "invalid value of a removed setting"), true)
	}
}

func TestRefusedSettingIsNamedAtEveryLogLevel(t *testing.T) {
	t.Parallel()
	for _, level := range []string{"debug", "warn", "error", "fatal"} {
		isReady, log := newSandbox(t).start(castd, "--log-level="+level, "--cipher-suites=FOO")
		harness.Equal(t, "ready at the level "+level, isReady, false)
		harness.Matches(t, log, "unexpected TLS cipher suite")
	}
}
