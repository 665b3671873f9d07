package startup

import (
	"encoding/binary"
	"fmt"
	"math/rand"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// randomSettings returns settings of each type whose effect can be seen. Keys are repeated with other values.
func randomSettings(random *rand.Rand, client, secure, peer string) object {
	text := func() string {
		return fmt.Sprint(harness.Pick(random, "m", "mü", "m😀", "m'", "m#", "m:", `m\`, "m m"), random.Intn(100))
	}
	settings := object{
		{"listen-client-urls", "http://" + client + ",https://" + secure}, {"advertise-client-urls", "http://" + client},
		{"listen-peer-urls", "http://" + peer}, {"initial-advertise-peer-urls", "http://" + peer},
		{"heartbeat-interval", 10}, {"election-timeout", 100}, {"unsafe-no-fsync", true},
		{"client-transport-security", object{{"auto-tls", true}, {"key-file", nil}}},
	}
	for range 1 + random.Intn(3) {
		settings = append(settings, object{
			{"name", text()}, {"enable-grpc-gateway", random.Intn(2) == 0},
			{"quota-backend-bytes", 100_000_000 + random.Intn(1<<30)},
			{"data-dir", harness.Pick[any](random, "data-"+text(), nil)},
			{"initial-cluster-token", harness.Pick[any](random, text(), nil)},
			{"log-outputs", []any{"stderr", fmt.Sprint("log", random.Intn(100))}},
		}...)
	}
	random.Shuffle(len(settings), func(i, j int) { settings[i], settings[j] = settings[j], settings[i] })
	// The member starts only if the later object replaces this one as a whole.
	replaced := object{{"client-transport-security", object{{"cert-file", "missing"}}}}
	return append(replaced[:random.Intn(2)], settings...)
}

// observeSettings runs a server with a file, and describes the effects of its settings.
func observeSettings(t *testing.T, binary string, file []byte, addr string) string {
	t.Helper()
	var log strings.Builder
	cmd := exec.Command(binary, "--config-file=config")
	cmd.Dir, cmd.Env, cmd.Stderr = t.TempDir(), []string{}, &log
	harness.Fatal(t, os.WriteFile(filepath.Join(cmd.Dir, "config"), file, 0o600))
	harness.Fatal(t, cmd.Start())
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	defer func() {
		_ = cmd.Process.Kill()
		if <-exited; t.Failed() {
			t.Logf("log of %s:\n%s", binary, tail(log.String()))
		}
	}()
	harness.Eventually(t, time.Minute, "the server is ready", func() error {
		if len(exited) > 0 {
			t.Fatal("the file is refused")
		}
		if !harness.IsServing(addr) {
			return fmt.Errorf("nothing serves %s", addr)
		}
		return nil
	})
	status, err := pb.NewMaintenanceClient(harness.Dial(t, addr)).Status(harness.Context(t, testTimeout), &pb.StatusRequest{})
	harness.Fatal(t, err)
	web := http.Client{Timeout: testTimeout, Transport: &http.Transport{DisableKeepAlives: true}}
	gateway, err := web.Post("http://"+addr+"/v3/maintenance/status", "application/json", strings.NewReader("{}"))
	harness.Fatal(t, err)
	defer gateway.Body.Close()
	files, err := os.ReadDir(cmd.Dir)
	harness.Fatal(t, err)
	// The cluster's id is a hash of the token and the peer URL.
	return fmt.Sprintf("name %q, cluster %x, quota %d, gateway %d, files %v",
		member(t, addr).Name, status.Header.ClusterId, status.DbSizeQuota, gateway.StatusCode, files)
}

func TestGeneratedFilesGiveTheSettingsOfEtcd(t *testing.T) {
	t.Parallel()
	etcd := harness.Etcd(t, "3.7")
	client, secure, peer := harness.FreeAddr(), harness.FreeAddr(), harness.FreeAddr()
	harness.EachSeed(t, harness.ShortOrFull(15, 40), func(t *testing.T, random *rand.Rand) {
		text, file := yamlWriter{random, map[string]bool{}}.file(randomSettings(random, client, secure, peer))
		t.Logf("the file begins with % x:\n%q", file[:3], text)
		want := observeSettings(t, etcd, file, client)
		harness.Equal(t, "settings", observeSettings(t, harness.Binary(), file, client), want)
	})
}

func TestFileThatWouldLoseSettingsIsRefusedWithTheCause(t *testing.T) {
	t.Parallel()
	if !harness.Shared(t).IsCastd() {
		t.Skip("etcd reads a part of some of these files")
	}
	// With this setting, a server that reads only a part of the file does not start either.
	const first = "election-timeout: 1\n"
	for file, cause := range map[string]string{
		" " + first + "name: a\n":    "check the indentation and the brackets: did not find expected <document start> at line 2",
		"{" + first + "}\nname: a\n": "check the indentation and the brackets: did not find expected <document start> at line 3",
		first + "\ufeffname: a\n":    "a BOM must not appear inside a document at line 2",
		first + "name: f\xfcr\n":     "invalid character at line 2 column 8",

		string(toUTF16(binary.LittleEndian, first)):             "UTF-16 with a byte order mark",
		string(toUTF16(binary.BigEndian, "\ufeff"+first)) + "n": "invalid character at line 2",
	} {
		path := filepath.Join(t.TempDir(), "config")
		harness.Fatal(t, os.WriteFile(path, []byte(file), 0o600))
		if got := run(t, nil, "--config-file="+path); got.exit != 1 || !strings.Contains(got.output, cause) {
			t.Errorf("%q: exit code %d and %q, want %q", file, got.exit, tail(got.output), cause)
		}
	}
}
