package flagsandlogs

import (
	"bufio"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// startWithFullPipe returns a member that has dropped lines for the pipe, which is one of its two outputs.
func startWithFullPipe(t *testing.T) (*harness.Server, *os.File) {
	path := filepath.Join(t.TempDir(), "pipe")
	harness.Fatal(t, syscall.Mkfifo(path, 0o600))
	pipe, err := os.OpenFile(path, os.O_RDWR, 0)
	harness.Fatal(t, err)
	t.Cleanup(func() { pipe.Close() })
	s := harness.StartAlone(t, "--log-outputs=stderr,"+path)
	client, ctx := s.SingleClient(t), harness.Context(t, 5*time.Minute)
	// Of more than 100 equal messages in a second, the log leaves out most.
	for n := range 90 {
		_, err := client.RoleAdd(ctx, fmt.Sprint(strings.Repeat("r", 30_000), n))
		harness.Fatal(t, err)
		s.WaitForLog(t, fmt.Sprintf(`rrr%d"`, n))
	}
	harness.Equal(t, "lines are dropped", s.Metric(t, "castd_log_dropped_lines_total") > 0, true)
	return s, pipe
}

func TestBlockedLogOutputIsToldOfItsDroppedLines(t *testing.T) {
	t.Parallel()
	_, pipe := startWithFullPipe(t)
	harness.Fatal(t, pipe.SetReadDeadline(time.Now().Add(time.Minute)))
	for lines := bufio.NewReader(pipe); ; {
		line, err := lines.ReadString('\n')
		harness.Fatal(t, err)
		if strings.Contains(line, "dropped log lines") {
			return
		}
	}
}

func TestMemberStopsBesideABlockedLogOutput(t *testing.T) {
	t.Parallel()
	s, _ := startWithFullPipe(t)
	s.Stop(t)
	harness.Matches(t, s.Log(t), "received signal; shutting down")
}
