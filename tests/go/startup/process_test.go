// Package startup tests the process: flags, environment variables, configuration file,
// log, signals and data directory.
package startup

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const testTimeout = 30 * time.Second

func TestMain(m *testing.M) { harness.Main(m) }

// exitResult is the output and the exit code of a process.
type exitResult struct {
	output string
	exit   int
}

// run runs the binary in an empty directory and waits for its exit.
func run(t *testing.T, env []string, args ...string) exitResult {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	cmd := exec.CommandContext(ctx, harness.Binary(), args...)
	cmd.Dir = t.TempDir()
	cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "HOME=" + os.Getenv("HOME")}, env...)
	out, _ := cmd.CombinedOutput()
	if ctx.Err() != nil {
		t.Errorf("%v %v does not exit", env, args)
	}
	return exitResult{string(out), cmd.ProcessState.ExitCode()}
}

func TestVersionFlagPrintsVersion(t *testing.T) {
	t.Parallel()
	s := harness.Shared(t)
	for _, flag := range []string{"--version", "-version"} {
		got := run(t, nil, flag)
		harness.Equal(t, "exit", got.exit, 0)
		want := "etcd Version: " + s.Version() + "\n"
		if !strings.HasPrefix(got.output, want) {
			t.Errorf("%s: got %q, want it to begin with %q", flag, got.output, want)
		}
	}
}

func TestHelpListsFlags(t *testing.T) {
	t.Parallel()
	got := run(t, nil, "--help")
	harness.Equal(t, "exit", got.exit, 0)
	for _, flag := range []string{"--name", "--data-dir", "--listen-client-urls", "--quota-backend-bytes", "--max-request-bytes", "--auto-compaction-retention"} {
		if !strings.Contains(got.output, flag) {
			t.Errorf("%s is not in the help", flag)
		}
	}
}

// Exit codes and error texts are etcd's.
func TestInvalidConfigurationExitsWithError(t *testing.T) {
	t.Parallel()
	listen := []string{"--listen-client-urls=http://127.0.0.1:1", "--advertise-client-urls=http://127.0.0.1:1"}
	cases := []struct {
		name string
		env  []string
		args []string
		exit int
		text string
	}{
		{"unknown flag", nil, []string{"--no-such-flag"}, 2, "flag provided but not defined: -no-such-flag"},
		{"bad number", nil, []string{"--max-request-bytes=many"}, 2, `invalid value "many" for flag -max-request-bytes`},
		{"bad duration", nil, []string{"--grpc-keepalive-min-time=soon"}, 2, `invalid value "soon" for flag -grpc-keepalive-min-time`},
		{"bad URL", nil, []string{"--listen-client-urls=nonsense"}, 2, `invalid value "nonsense" for flag -listen-client-urls`},
		{"bad number in the environment", []string{"ETCD_MAX_TXN_OPS=many"}, nil, 1, `invalid value \"many\" for ETCD_MAX_TXN_OPS`},
		{"flag and variable", []string{"ETCD_NAME=one"}, []string{"--name=two"}, 1, "conflicting environment variable is shadowed by corresponding command-line flag"},
		{"stray argument", nil, []string{"stray"}, 1, "is not a valid flag"},
		{"election too short for the heartbeat", nil, []string{"--heartbeat-interval=500", "--election-timeout=1000"}, 1, "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]"},
		{"election too long", nil, []string{"--election-timeout=60000"}, 1, "--election-timeout[60000ms] is too long, and should be set less than 50000ms"},
		{"listening without advertising", nil, listen[:1], 1, "--advertise-client-urls is required when --listen-client-urls is set explicitly"},
		{"no such file", nil, []string{"--config-file=/no/such/file.yaml"}, 1, "open /no/such/file.yaml: no such file or directory"},
		{"port used twice", nil, append(listen, "--listen-peer-urls=http://127.0.0.1:1", "--initial-advertise-peer-urls=http://127.0.0.1:1", "--initial-cluster=default=http://127.0.0.1:1"), 1, "address already in use"},
		{"not in the initial cluster", nil, []string{"--name=a", "--initial-cluster=b=http://127.0.0.1:2"}, 1, `couldn't find local name \"a\" in the initial cluster configuration`},
	}
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			got := run(t, c.env, c.args...)
			harness.Equal(t, "exit", got.exit, c.exit)
			if !strings.Contains(strings.ToLower(got.output), strings.ToLower(c.text)) {
				t.Errorf("output %q, want it to contain %q", tail(got.output), c.text)
			}
		})
	}
}

// tail returns the last 600 bytes.
func tail(text string) string { return text[max(0, len(text)-600):] }

// runningServer is a running server with its log.
type runningServer struct {
	cmd *exec.Cmd
	log bytes.Buffer
}

// launch starts the binary and waits until it serves addr.
func launch(t *testing.T, addr string, env []string, args ...string) *runningServer {
	t.Helper()
	l := &runningServer{cmd: exec.Command(harness.Binary(), args...)}
	l.cmd.Env = append([]string{"PATH=" + os.Getenv("PATH"), "HOME=" + os.Getenv("HOME")}, env...)
	l.cmd.Stdout, l.cmd.Stderr = &l.log, &l.log
	harness.Fatal(t, l.cmd.Start())
	t.Cleanup(func() {
		_ = l.cmd.Process.Kill()
		_ = l.cmd.Wait()
	})
	harness.Fatal(t, harness.WaitReady(addr))
	return l
}

// member returns the only member of the cluster at addr.
func member(t *testing.T, addr string) *pb.Member {
	t.Helper()
	resp, err := pb.NewClusterClient(harness.Dial(t, addr)).MemberList(harness.Context(t, testTimeout), &pb.MemberListRequest{})
	harness.Fatal(t, err)
	harness.Equal(t, "members", len(resp.Members), 1)
	return resp.Members[0]
}

// settings returns one configuration as flags, environment variables and file, and its
// client address.
func settings(t *testing.T) (client string, flags, env []string, file string) {
	client, peer := harness.FreeAddr(), harness.FreeAddr()
	values := [][2]string{
		{"name", "chosen"}, {"data-dir", filepath.Join(t.TempDir(), "data")},
		{"listen-client-urls", "http://" + client}, {"advertise-client-urls", "http://" + client},
		{"listen-peer-urls", "http://" + peer}, {"initial-advertise-peer-urls", "http://" + peer},
		{"initial-cluster", "chosen=http://" + peer}, {"max-txn-ops", "2"},
	}
	for _, v := range values {
		flags = append(flags, "--"+v[0]+"="+v[1])
		env = append(env, "ETCD_"+strings.ToUpper(strings.ReplaceAll(v[0], "-", "_"))+"="+v[1])
		file += v[0] + ": " + v[1] + "\n"
	}
	return client, flags, env, file
}

func TestFlagsEnvironmentAndFileAreEquivalent(t *testing.T) {
	t.Parallel()
	check := func(t *testing.T, addr string) {
		harness.Equal(t, "name", member(t, addr).Name, "chosen")
		put := func(key string) *pb.RequestOp {
			return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte(key)}}}
		}
		_, err := pb.NewKVClient(harness.Dial(t, addr)).Txn(harness.Context(t, testTimeout),
			&pb.TxnRequest{Success: []*pb.RequestOp{put("a"), put("b"), put("c")}})
		if err == nil {
			t.Error("max-txn-ops has no effect")
		}
	}
	t.Run("flags", func(t *testing.T) {
		addr, flags, _, _ := settings(t)
		launch(t, addr, nil, flags...)
		check(t, addr)
	})
	t.Run("flags with one dash and separate values", func(t *testing.T) {
		addr, flags, _, _ := settings(t)
		var separate []string
		for _, flag := range flags {
			name, value, _ := strings.Cut(strings.TrimPrefix(flag, "-"), "=")
			separate = append(separate, name, value)
		}
		launch(t, addr, nil, separate...)
		check(t, addr)
	})
	t.Run("environment", func(t *testing.T) {
		addr, _, env, _ := settings(t)
		launch(t, addr, env)
		check(t, addr)
	})
	t.Run("file", func(t *testing.T) {
		addr, _, _, file := settings(t)
		path := filepath.Join(t.TempDir(), "etcd.yaml")
		harness.Fatal(t, os.WriteFile(path, []byte(file), 0o600))
		launch(t, addr, nil, "--config-file="+path)
		check(t, addr)
	})
	t.Run("file named by the environment", func(t *testing.T) {
		addr, _, _, file := settings(t)
		path := filepath.Join(t.TempDir(), "etcd.yaml")
		harness.Fatal(t, os.WriteFile(path, []byte(file), 0o600))
		launch(t, addr, []string{"ETCD_CONFIG_FILE=" + path})
		check(t, addr)
	})
}

func TestLogLinesAreJSON(t *testing.T) {
	t.Parallel()
	harness.Shared(t).RequireVersion(t, "3.6") // older versions also write plain text
	addr, flags, _, _ := settings(t)
	l := launch(t, addr, nil, flags...)
	harness.Fatal(t, l.cmd.Process.Signal(syscall.SIGTERM))
	_ = l.cmd.Wait()
	ready := false
	for line := range strings.Lines(l.log.String()) {
		var entry struct{ Level, TS, Caller, Msg string }
		if err := json.Unmarshal([]byte(line), &entry); err != nil {
			t.Errorf("not JSON: %s", line)
			continue
		}
		if entry.Level == "" || entry.TS == "" || entry.Msg == "" || entry.Caller == "" {
			t.Errorf("level, ts, caller or msg is missing: %s", line)
		}
		ready = ready || entry.Msg == "ready to serve client requests"
	}
	harness.Equal(t, `"ready to serve client requests"`, ready, true)
}

// After a clean stop the process kills itself with the same signal, as etcd does.
func TestSignalEndsProcess(t *testing.T) {
	t.Parallel()
	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGINT} {
		t.Run(signal.String(), func(t *testing.T) {
			addr, flags, _, _ := settings(t)
			// LLVM_PROFILE_FILE must have no effect on a build that is not instrumented for profiling.
			l := launch(t, addr, []string{"LLVM_PROFILE_FILE=/dev/null"}, flags...)
			harness.Fatal(t, l.cmd.Process.Signal(signal))
			_ = l.cmd.Wait()
			harness.Equal(t, "process state", l.cmd.ProcessState.String(), fmt.Sprintf("signal: %s", signal))
		})
	}
}

func TestDataDirectoryIsPrivate(t *testing.T) {
	t.Parallel()
	s := harness.Start(t)
	for _, part := range []string{"member/wal", "member/snap"} {
		info, err := os.Stat(filepath.Join(s.DataDir(), part))
		harness.Fatal(t, err)
		harness.Equal(t, part+" is a directory", info.IsDir(), true)
	}
	harness.Fatal(t, filepath.WalkDir(s.DataDir(), func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := entry.Info()
		if err == nil && info.Mode().Perm()&0o077 != 0 {
			t.Errorf("other users have access: %s %s", info.Mode(), path)
		}
		return err
	}))
}
