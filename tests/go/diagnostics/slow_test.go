package diagnostics

import (
	"fmt"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var logEverything = []string{"--warning-unary-request-duration=1ns", "--warning-apply-duration=1ns"}

func TestSlowRequestsHaveTheFieldsOfEtcd(t *testing.T) {
	t.Parallel()
	var lines [2][]map[string]any
	for at, s := range []*harness.Server{harness.StartAlone(t, logEverything...), harness.StartReference(t, logEverything...)} {
		client := s.Client(t)
		put(t, client, "fruit/apple", 30)
		_, err := client.Get(ctx(t), "fruit/", clientv3.WithPrefix())
		harness.Fatal(t, err)
		for _, message := range []string{"request stats", "apply request took too long"} {
			lines[at] = append(lines[at], logLines(t, s, message, "fruit/apple")[0], logLines(t, s, message, "fruit0")[0])
		}
	}
	for at, want := range lines[1] {
		for field := range want {
			_, has := lines[0][at][field]
			// Mvcc does not build the responses of other members' writes.
			harness.Equal(t, fmt.Sprint(want, " has ", field), has || at == 2 && field == "response", true)
		}
		for _, field := range []string{"response type", "request count", "request size", "response count", "prefix"} {
			harness.Equal(t, field, lines[0][at][field], want[field])
		}
	}
	harness.Equal(t, "content", lines[0][0]["request content"], `key:"fruit/apple" value_size:30`)
	harness.Fatal(t, matches(fmt.Sprint(lines[0][0]), `remote:127.0.0.1:\d+`, `stages:map\[admission:\S+ apply:\S+ .*raft and fsync:\S+ send:`))
	harness.Fatal(t, matches(fmt.Sprint(lines[0][1]), `read:\S+ read index:`))
}

func TestSlowRequestsNameTheUserButNoSecret(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, logEverything...)
	s.EnableAuth(t)
	root, err := clientv3.New(clientv3.Config{Endpoints: []string{s.Addr}, Username: "root", Password: "x"})
	harness.Fatal(t, err)
	defer root.Close()
	_, err = root.UserAdd(ctx(t), "app", "hidden-password")
	harness.Fatal(t, err)
	login, err := root.Authenticate(ctx(t), "app", "hidden-password")
	harness.Fatal(t, err)
	_, err = root.Txn(ctx(t)).If(clientv3.Compare(clientv3.Value("marker"), "=", "hidden-old")).Else(clientv3.OpPut("marker", "hidden-new")).Commit()
	harness.Fatal(t, err)
	harness.Equal(t, "user", logLines(t, s, "request stats", "marker")[0]["user"], "root")
	for _, method := range []string{"Auth/UserAdd", "Auth/Authenticate"} {
		harness.Equal(t, "size of "+method, logLines(t, s, "request stats", method)[0]["request size"], any(-1.0))
	}
	harness.Equal(t, "secrets", strings.Contains(s.Log(t), "hidden") || strings.Contains(s.Log(t), login.Token), false)
}

func TestAbandonedRequestsAreLoggedWithTheirStageAtALimitedRate(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	s := c.Leader(t)
	for _, follower := range c.Followers(t) {
		follower.Kill(t)
	}
	kv := pb.NewKVClient(s.Conn(t))
	abandon(t, 1, putCall(kv))
	abandon(t, 1, rangeCall(kv))
	for key, stage := range map[string]string{"given-up": "raft and fsync", "never-read": "read index"} {
		line := logLines(t, s, "request stats", key)[0]
		harness.Equal(t, key, fmt.Sprint(line["outcome"], " in ", line["ended in"]), "abandoned in "+stage)
	}
	abandon(t, 500, putCall(kv))
	harness.Eventually(t, limit, "a line counts the others", func() error {
		abandon(t, 1, putCall(kv))
		return matches(s.Log(t), `"suppressed":\d+`)
	})
	if lines := len(logLines(t, s, "request stats", "given-up")); lines > 250 {
		t.Errorf("%d lines", lines)
	}
}

// Operators use this level to find the client that deletes a key.
func TestFastRequestsAreLoggedAtLevelDebugWithoutValues(t *testing.T) {
	t.Parallel()
	// etcd logs at most 100 lines with the same message in a second.
	const deletions = 50
	s := harness.StartAlone(t, "--log-level=debug", "--warning-unary-request-duration=1h")
	conn, address := connect(t, s)
	kv := pb.NewKVClient(conn)
	_, err := kv.Put(ctx(t), &pb.PutRequest{Key: []byte("fruit/0"), Value: []byte("hidden-value")})
	harness.Fatal(t, err)
	for n := range deletions {
		_, err = kv.DeleteRange(ctx(t), &pb.DeleteRangeRequest{Key: fmt.Append(nil, "fruit/", n), PrevKv: true})
		harness.Fatal(t, err)
	}
	var lines []map[string]any
	harness.Eventually(t, limit, "each request is logged", func() error {
		if lines = logLines(t, s, "request stats", "fruit/"); len(lines) != 1+deletions {
			return fmt.Errorf("%d lines", len(lines))
		}
		return nil
	})
	var logged []string
	for _, line := range lines {
		logged = append(logged, fmt.Sprint(line["level"], " ", line["remote"], " ", line["response type"], " ", line["request content"]))
	}
	text := strings.Join(logged, "\n")
	for n := range deletions {
		if want := fmt.Sprintf(`debug %s /etcdserverpb.KV/DeleteRange key:"fruit/%d"`, address, n); !strings.Contains(text, want) {
			t.Fatalf("no %s in:\n%s", want, text)
		}
	}
	// Other messages of etcd contain whole requests.
	if s.IsCastd() {
		text = s.Log(t)
	}
	harness.Equal(t, "the value is logged", strings.Contains(text, "hidden"), false)
}
