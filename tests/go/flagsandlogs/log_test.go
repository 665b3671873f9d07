package flagsandlogs

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"net"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"
)

// findLine returns the fields of the only line with this message.
func findLine(t *testing.T, log, message string) (fields map[string]any) {
	t.Helper()
	lines := regexp.MustCompile(`.*"msg":"`+message+`".*`).FindAllString(log, -1)
	if len(lines) != 1 {
		t.Fatalf("%d lines with %q:\n%s", len(lines), message, log)
	}
	harness.Fatal(t, json.Unmarshal([]byte(lines[0]), &fields))
	return fields
}

func waitForLog(t *testing.T, s *harness.Server, texts ...string) {
	t.Helper()
	for _, text := range texts {
		harness.Eventually(t, testTimeout, "the log has "+text, func() error {
			if !strings.Contains(s.Log(t), text) {
				return harness.ErrNotYet
			}
			return nil
		})
	}
}

func TestStartLogHasSettingsOfEtcd(t *testing.T) {
	notCompared := regexp.MustCompile(`^(ts|caller|git-sha|go-.*|max-cpu-.*|discovery-.*|local-address|feature-gates|v2-deprecation)$`)
	args := member("--name=a", "--wal-dir=log", "--snapshot-catchup-entries=1000", "--auto-compaction-retention=2", "--cors=http://a:1")
	ours, theirs := newSandbox(t), newSandbox(t)
	for _, moment := range []string{"first start", "restart"} {
		got := findLine(t, ours.mustStart(castd, args...), "starting an etcd server")
		want := findLine(t, theirs.mustStart(harness.Etcd(t, "3.7"), args...), "starting an etcd server")
		// castd reports an earlier patch release than the reference.
		want["etcd-version"] = "3.7.1"
		for key := range want {
			if !notCompared.MatchString(key) {
				harness.Equal(t, moment+": "+key, fmt.Sprintf("%#v", got[key]), fmt.Sprintf("%#v", want[key]))
			}
		}
		harness.Equal(t, "has castd-version", got["castd-version"] != nil, true)
	}
	log := ours.mustStart(castd, append(args, "--discovery-endpoints=127.0.0.1:1", "--discovery-token=secret", "--discovery-user=u:secret")...)
	if line := fmt.Sprint(findLine(t, log, "starting an etcd server")); strings.Contains(line, "secret") {
		t.Errorf("a secret is logged: %s", line)
	}
}

func TestSettingsWithoutEffectAreLoggedOnce(t *testing.T) {
	log := newSandbox(t).mustStart(castd, member("--backend-batch-limit=7",
		"--experimental-stop-grpc-service-on-defrag", "--bootstrap-defrag-threshold-megabytes=7")...)
	harness.Equal(t, "reason", findLine(t, log, "flag has no effect in castd")["reason"], "it tunes bbolt, which castd does not use")
	harness.Equal(t, "gate", findLine(t, log, "feature gate has no effect in castd")["feature-gate"], "StopGRPCServiceOnDefrag")
	findLine(t, log, "Skipping defragmentation")
}

func TestMemberLogsMessagesOfEtcd(t *testing.T) {
	for _, binary := range []string{harness.Etcd(t, "3.7"), castd} {
		s := harness.StartBinary(t, binary, member("--warning-unary-request-duration=1ns")...)
		client, ctx := s.Client(t), harness.Context(t, testTimeout)
		for range 2 {
			put, err := client.Put(ctx, "k", "v")
			harness.Fatal(t, err)
			_, err = client.Compact(ctx, put.Header.Revision)
			harness.Fatal(t, err)
			waitForLog(t, s, fmt.Sprintf(`"finished scheduled compaction","compact-revision":%d,`, put.Header.Revision))
		}
		s.Stop(t)
		waitForLog(t, s, "published local member to cluster through raft", "serving client traffic", `"status":"SERVING"`, "request stats", "closed etcd server")
		harness.Equal(t, "compactions", strings.Count(s.Log(t), "finished scheduled compaction"), 2)
	}
}

func TestOnlyAFailedHandshakeIsAWarning(t *testing.T) {
	authority, err := harness.NewAuthority(t.TempDir())
	harness.Fatal(t, err)
	pair, err := authority.Issue("server", nil)
	harness.Fatal(t, err)
	for _, binary := range []string{harness.Etcd(t, "3.7"), castd} {
		secure := harness.FreeAddr()
		s := harness.StartBinary(t, binary, "--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile, "--listen-client-urls=http://$ADDR,https://"+secure)
		for _, text := range []string{"", "", "this is not TLS"} {
			conn, err := net.Dial("tcp", secure)
			harness.Fatal(t, err)
			fmt.Fprint(conn, text)
			harness.Fatal(t, conn.(*net.TCPConn).CloseWrite())
			_, _ = conn.Read(make([]byte, 100)) // waits for the end of the handshake
			conn.Close()
		}
		waitForLog(t, s, "rejected connection")
		s.Stop(t)
		findLine(t, s.Log(t), "rejected connection on client endpoint")
	}
}

func TestWarningsAboutLoginsNameTheClient(t *testing.T) {
	s, ctx := harness.StartAlone(t), harness.Context(t, testTimeout)
	s.EnableAuth(t)
	auth := pb.NewAuthClient(s.Conn(t))
	_, _ = auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "wrong"})
	_, _ = auth.UserList(metadata.AppendToOutgoingContext(ctx, "token", "wrong.1"), &pb.AuthUserListRequest{})
	for _, message := range []string{"invalid authentication was requested", "invalid auth token"} {
		waitForLog(t, s, message)
		host, _, _ := net.SplitHostPort(fmt.Sprint(findLine(t, s.Log(t), message)["remote-addr"]))
		harness.Equal(t, message, host, "127.0.0.1")
	}
}

func TestProxiesTakeFlagsBeforeStartAndLogMessagesOfEtcd(t *testing.T) {
	log := newSandbox(t).mustStart(castd, "gateway", "--endpoints", "127.0.0.1:1", "start", "--endpoints=127.0.0.1:2")
	endpoints := findLine(t, log, "ready to proxy client requests")["endpoints"]
	harness.Equal(t, "endpoints", fmt.Sprint(endpoints), "[127.0.0.1:1 127.0.0.1:2]")
	for _, binary := range []string{harness.Etcd(t, "3.7"), castd} {
		log := newSandbox(t).mustStart(binary, "grpc-proxy", "--namespace", "start", "--debug=false", "--listen-addr=127.0.0.1:7", "start")
		for _, message := range []string{"listening for gRPC proxy client requests", "started gRPC proxy"} {
			harness.Equal(t, message, findLine(t, log, message)["address"], "127.0.0.1:7")
		}
	}
}

// decodeJournalEntry reads a datagram of journald's native protocol.
func decodeJournalEntry(entry string) map[string]string {
	fields := map[string]string{}
	for entry != "" {
		line, rest, _ := strings.Cut(entry, "\n")
		name, value, isText := strings.Cut(line, "=")
		if !isText {
			end := 8 + binary.LittleEndian.Uint64([]byte(rest))
			value, rest = rest[8:end], rest[end+1:]
		}
		fields[name], entry = value, rest
	}
	return fields
}

func TestJournalGetsLinesWithTheirPriority(t *testing.T) {
	for _, binary := range []string{harness.Etcd(t, "3.7"), castd} {
		s := newSandbox(t)
		journal := s.listen("systemd/journal/socket")
		entries := make(chan map[string]string, 1000)
		go func() {
			defer close(entries)
			for buffer := make([]byte, 1<<16); ; {
				size, _, err := journal.ReadFrom(buffer)
				if err != nil {
					return
				}
				entries <- decodeJournalEntry(string(buffer[:size]))
			}
		}()
		harness.Equal(t, "standard error", s.mustStart(binary, member("--log-outputs=systemd/journal")...), "")
		for message := ""; message != "starting an etcd server"; {
			entry := <-entries
			var line struct{ Level, Caller, Msg string }
			harness.Fatal(t, json.Unmarshal([]byte(entry["MESSAGE"]), &line))
			harness.Equal(t, "priority", entry["PRIORITY"], map[string]string{"info": "6", "warn": "4"}[line.Level])
			harness.Equal(t, "package", entry["PACKAGE"], filepath.Dir(line.Caller))
			harness.Equal(t, "identifier", entry["SYSLOG_IDENTIFIER"], filepath.Base(binary))
			message = line.Msg
		}
	}
}

func TestLogWithoutJournalGoesToStandardError(t *testing.T) {
	log := newSandbox(t).mustStart(castd, member("--log-outputs=systemd/journal")...)
	findLine(t, log, "can't find journal; logging to standard error")
	findLine(t, log, "ready to serve client requests")
}
