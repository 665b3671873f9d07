package diagnostics

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"unicode/utf8"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"
)

type traffic struct {
	Name   string
	Events float64 `json:"events_per_second"`
}

type report struct {
	Members []struct {
		ID, Program       string
		Puts              *float64 `json:"puts_per_second"`
		Clients, Prefixes []traffic
		Unknown           map[string]string
	}
	Stored []struct {
		Prefix       string
		Keys, Bytes  int64
		HistoryBytes int64 `json:"history_bytes"`
	}
}

func topJSON(t *testing.T, s *harness.Server, args ...string) (found report) {
	t.Helper()
	harness.Fatal(t, json.Unmarshal([]byte(top(t, s, append(args, "-w", "json")...)), &found))
	return found
}

func TestStoredBytesAddUpToTheSizeInUse(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	client := s.Client(t)
	for n := range 300 {
		put(t, client, fmt.Sprint("/sessions/", n, "/state"), 100)
		put(t, client, "/hot/key", 1000)
	}
	found := topJSON(t, s)
	harness.Equal(t, "id", found.Members[0].ID, fmt.Sprintf("%x", s.ID(t)))
	harness.Equal(t, "rows", len(found.Stored), 2)
	hot, sessions := found.Stored[0], found.Stored[1]
	harness.Equal(t, "prefixes", fmt.Sprint(hot.Prefix, hot.Keys, sessions.Prefix, sessions.Keys), "/hot/1/sessions/300")
	harness.Equal(t, "history", hot.HistoryBytes > 299_000 && sessions.HistoryBytes == 0, true)
	harness.Equal(t, "sum", float64(hot.Bytes+sessions.Bytes), s.Metric(t, "etcd_mvcc_db_total_size_in_use_in_bytes"))
}

func TestWatchEventsAreCountedByClientAndPrefix(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	client := s.Client(t)
	events := s.Client(t).Watch(ctx(t), "/jobs/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	<-events
	harness.Eventually(t, limit, "events", func() error {
		put(t, client, "/jobs/1", 1)
		<-events
		member := topJSON(t, s).Members[0]
		return matches(fmt.Sprint(member.Clients, member.Prefixes), `\{127.0.0.1:\d+ (0\.|[1-9])`, `\{/jobs/ (0\.|[1-9])`)
	})
}

func TestTopReadsCastdButNotEtcdBehindASeparateHTTPPort(t *testing.T) {
	t.Parallel()
	separate := func() string { return "--listen-client-http-urls=" + harness.FreeURL() }
	ours := topJSON(t, harness.StartAlone(t, separate())).Members[0]
	harness.Equal(t, "castd", fmt.Sprint(ours.Program, ours.Puts != nil, len(ours.Unknown)), "castdtrue 0")
	etcd := harness.StartReference(t, separate())
	harness.Equal(t, "puts of etcd", topJSON(t, etcd).Members[0].Puts, nil)
	harness.Fatal(t, matches(top(t, etcd, "--view=members,clients"),
		`leader │.* unknown │ unknown │ unknown │`, `m1: metrics unknown: no /metrics at the client URL`, `m1: activity unknown: only castd`))
}

func TestActivityNeedsRoot(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	client := s.Client(t)
	put(t, client, "/secret/plan", 1)
	_, err := client.UserAdd(ctx(t), "app", "y")
	harness.Fatal(t, err)
	s.EnableAuth(t)
	denied := top(t, s, "--user=app:y", "--view=members,clients,prefixes")
	harness.Fatal(t, matches(denied, `leader`, `activity unknown: needs the role root`))
	harness.Equal(t, "a key for a user", strings.Contains(denied, "/secret/"), false)
	harness.Fatal(t, matches(top(t, s, "--user=root:x", "--view=clients,prefixes"), `root@127.0.0.1:`, `/secret/`))
	metrics, err := s.Get("/metrics")
	harness.Fatal(t, err)
	harness.Equal(t, "a key in the metrics", strings.Contains(metrics.Body, "/secret/"), false)
}

func TestTopShowsAMemberThatIsDown(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	down := c.Followers(t)[0]
	down.Kill(t)
	waitForTop(t, c.Leader(t), "members", down.Name+` │.* unknown │`, down.Name+`: does not respond: .*refused`)
}

func openTerminal(t *testing.T) (screen, device *os.File) {
	screen, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	harness.Fatal(t, err)
	t.Cleanup(func() { screen.Close() })
	fd := int(screen.Fd())
	harness.Fatal(t, unix.IoctlSetPointerInt(fd, unix.TIOCSPTLCK, 0))
	harness.Fatal(t, unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Col: 80, Row: 24}))
	number, err := unix.IoctlGetInt(fd, unix.TIOCGPTN)
	harness.Fatal(t, err)
	device, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	harness.Fatal(t, err)
	return screen, device
}

func TestTopInATerminalEscapesKeysAndQuits(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	put(t, s.Client(t), "/\x1b]0;title\x07/key", 1)
	for _, signal := range []unix.Signal{0, unix.SIGTERM, unix.SIGINT, unix.SIGHUP, unix.SIGQUIT} {
		screen, device := openTerminal(t)
		command := exec.CommandContext(ctx(t), harness.ToolPath("castctl"), "top", "--interval=100ms", "--endpoints="+s.Addr)
		command.Stdin, command.Stdout, command.Stderr = device, device, device
		command.SysProcAttr = &unix.SysProcAttr{Setsid: true, Setctty: true}
		harness.Fatal(t, command.Start())
		device.Close()
		output := ""
		pressAndWait := func(key, text string) {
			_, err := screen.WriteString(key)
			harness.Fatal(t, err)
			for buffer := make([]byte, 4096); !strings.Contains(output, text); {
				size, err := screen.Read(buffer)
				if err != nil {
					t.Fatalf("signal %d: no %q: %v\n%q", signal, text, err, output)
				}
				output += string(buffer[:size])
			}
		}
		pressAndWait("", fmt.Sprintf("%x", s.ID(t)))
		pressAndWait("3", `/\x1b]0;title\x07/`)
		const leavesAlternateScreen = "\x1b[?1049l"
		if signal == 0 {
			pressAndWait("q", leavesAlternateScreen)
		} else {
			harness.Fatal(t, command.Process.Signal(signal))
			pressAndWait("", leavesAlternateScreen)
		}
		harness.Fatal(t, command.Wait())
		harness.Equal(t, "a raw key", strings.Contains(output, "\x1b]0"), false)
	}
}

func TestOneUpdateFitsTheTerminalAndLosesNoColumn(t *testing.T) {
	t.Parallel()
	s := startWithHistory(t)
	screen, device := openTerminal(t)
	command := exec.CommandContext(ctx(t), harness.ToolPath("castctl"), "top", "--count=1", "--interval=100ms",
		"--view=members,clients,prefixes,watchers,slow,mailboxes", "--endpoints="+s.Addr)
	command.Stdout = device
	command.SysProcAttr = &unix.SysProcAttr{Setsid: true}
	harness.Fatal(t, command.Start())
	device.Close()
	// Reading fails when the program has closed the terminal.
	output, _ := io.ReadAll(screen)
	harness.Fatal(t, command.Wait())
	for line := range strings.Lines(string(output)) {
		if utf8.RuneCountInString(strings.TrimRight(line, "\r\n")) > 80 {
			t.Errorf("too long: %s", line)
		}
	}
	harness.Fatal(t, matches(string(output), s.URL(), fmt.Sprintf("%x", s.ID(t)), "REQ P99", "--auto-compaction-retention"))
}

func TestTopFindsEndpointsOfDifferentClusters(t *testing.T) {
	t.Parallel()
	one, other := harness.StartAlone(t), harness.StartAlone(t)
	harness.Fatal(t, matches(top(t, one, "--endpoints="+other.Addr, "--command-timeout=1m"), "disagrees about the cluster id"))
}
