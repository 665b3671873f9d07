package httpapi

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"github.com/gorilla/websocket"
)

// gatewayCases are requests to the JSON gateway, in order, on a new server. A `*` after the
// path marks an error that castd explains in its own words. A `~` marks a stream that stays
// open: only its first lines are compared, whose number follows.
const gatewayCases = `
/kv/put {"key":"Zm9v","value":"YmFy"}
/kv/range {"key":"Zm9v"}
/kv/range {"key":"Zm9v","limit":"1"}
/kv/range {"key":"Zm9v","limit":1.0}
/kv/range {"key":"Zm9v","limit":null,"unknown":{"a":[1]}}
/kv/range {"key":"Zm9v","rangeEnd":"Zm9w","keysOnly":true}
/kv/range {"key":"Zm9v","range_end":"AA==","count_only":true}
/kv/range {"key":"Zm9vYg"}
/kv/range {"key":"Zm9v","sort_order":"UP"}
/kv/range {"key":"Zm9v","sort_order":"ASCEND","sort_target":2}
/kv/range {"key":"Zm9v","sort_order":7}
/kv/range {"key":"Zm9v"} rest
/kv%2frange {"key":"Zm9v"}
/kv/%72ange {"key":"Zm9v"}
/kv/%2572ange {"key":"Zm9v"}
/kv/range {"key":""}
/kv/range
/kv/range {"key":"Zm9v
/kv/range * {"key":5}
/kv/range * {"key":"Z+_-"}
/kv/range * {"key":"Zm9v","limit":"x"}
/kv/range * {"key":"Zm9v","limit":1.5}
/kv/range * []
/kv/range * null
/kv/txn {"compare":[{"result":"EQUAL","target":"CREATE","key":"Zm9v","createRevision":"2"}],"success":[{"requestPut":{"key":"Zm9v","value":"YmFy"}}]}
/kv/txn {"compare":[{"result":0,"target":0,"key":"Zm9v","version":"2"}],"success":[{"request_range":{"key":"Zm9v"}},{"request_delete_range":{"key":"eA==","prev_kv":true}}]}
/kv/txn {"success":[{"request_txn":{"success":[{"request_range":{"key":"Zm9v"}}]}}]}
/kv/txn {"success":[{}]}
/kv/txn * {"success":[{"request_range":{"key":"Zm9v"},"request_put":{"key":"Zm9v"}}]}
/kv/deleterange {"key":"Zm9v","prev_kv":true}
/kv/compaction {"revision":"99"}
/kv/compaction {"revision":"2"}
/kv/range {"key":"Zm9v","revision":"1"}
/lease/grant {"TTL":"1000","ID":"77"}
/lease/grant {"TTL":1000,"ID":77}
/lease/keepalive {"ID":"77"}
/lease/keepalive {"ID":"78"}
/lease/keepalive {"ID":"77"} {"ID":"77"}
/lease/keepalive {"ID":"77"}{bad
/kv/lease/leases {}
/lease/leases {}
/lease/revoke {"ID":"77"}
/kv/lease/revoke {"ID":"77"}
/kv/put {"key":"Zm9v","value":"YmFy"}
/watch ~2 {"create_request":{"key":"Zm9v","start_revision":"5"}}
/watch ~1 {"create_request":{"key":"Zm9v","start_revision":"5","watch_id":"5"}}{"create_request":{"key":"Zm9v","watch_id":"5"}}
/watch ~2 {"create_request":{"key":"Zm9v","start_revision":"5"}} ,
/election/leader {"name":"Zm9v"}
/cluster/member/list {}
/cluster/member/remove {"ID":"9"}
/cluster/member/remove {}
/maintenance/alarm {}
/maintenance/defragment {}
/maintenance/transfer-leadership {"targetID":"5"}
/auth/status {}
/auth/enable {}
/auth/user/add {"name":"root","password":"pw"}
/auth/user/get {"name":"root"}
/auth/role/add {"name":"root"}
/auth/role/grant {"name":"root","perm":{"permType":"READWRITE","key":"Zm9v"}}
/auth/role/get {"role":"root"}
/auth/user/grant {"user":"root","role":"root"}
/auth/enable {}
/kv/range {"key":"Zm9v"}
/auth/authenticate {"name":"root","password":"no"}
/watch ~1 {"create_request":{"key":"Zm9v"}}
/nothing {}
/kv/ {}`

// The answers of the gateway are those of etcd 3.7, key order aside.
func TestGatewayAnswersAsEtcd(t *testing.T) {
	t.Parallel()
	reference, s := harness.StartReference(t), harness.StartAlone(t)
	for line := range strings.Lines(strings.TrimSpace(gatewayCases)) {
		path, body, _ := strings.Cut(strings.TrimSpace(line), " ")
		body, ownWords := strings.CutPrefix(body, "* ")
		lines := 0
		if rest, isStream := strings.CutPrefix(body, "~"); isStream {
			fmt.Sscan(rest[:1], &lines)
			body = rest[2:]
		}
		want := post(t, reference, path, body, lines, ownWords)
		if got := post(t, s, path, body, lines, ownWords); got != want {
			t.Errorf("%s %s:\n got %s\nwant %s", path, body, got, want)
		}
	}
}

// changing are the parts of an answer that differ between two servers.
var changing = regexp.MustCompile(`[0-9]{15,}|127\.0\.0\.1:[0-9]+|"(name|peerURLs|clientURLs)":("[^"]*"|\[[^]]*\])`)

// createdRevision is the revision in the header of a new watch, see docs/DIFFERENCES.md.
var createdRevision = regexp.MustCompile(`("created":true.*)"revision":"[0-9]+",?`)

// legacyFields are those of etcd 3.5 in the error of a stream, see docs/DIFFERENCES.md.
var legacyFields = regexp.MustCompile(`"grpc_code":\d+,"http_code":\d+,"http_status":"[^"]*",`)

// post returns the status and the answer, or the first lines of a stream.
func post(t testing.TB, s *harness.Server, path, body string, lines int, statusOnly bool) string {
	t.Helper()
	req, err := http.NewRequestWithContext(harness.Context(t, testTimeout), http.MethodPost, s.URL()+"/v3"+path, strings.NewReader(body))
	harness.Fatal(t, err)
	resp, err := http.DefaultClient.Do(req)
	harness.Fatal(t, err)
	defer resp.Body.Close()
	answer := fmt.Sprint(resp.StatusCode, " ", resp.Header.Get("Content-Type"))
	scanner := bufio.NewScanner(resp.Body)
	for read := 0; !statusOnly && (lines == 0 || read < lines) && scanner.Scan(); read++ {
		if len(scanner.Bytes()) == 0 {
			continue
		}
		var value any
		if err := json.Unmarshal(scanner.Bytes(), &value); err != nil {
			t.Errorf("%s %s: %v in %q", path, body, err, scanner.Text())
		}
		sorted, err := json.Marshal(value)
		harness.Fatal(t, err)
		line := changing.ReplaceAllString(string(sorted), "…")
		line = legacyFields.ReplaceAllString(line, "")
		answer += "\n" + createdRevision.ReplaceAllString(line, "$1")
	}
	return answer
}

func dialWebSocket(t testing.TB, s *harness.Server, path string, protocols ...string) *websocket.Conn {
	t.Helper()
	dialer := websocket.Dialer{HandshakeTimeout: testTimeout, Subprotocols: protocols}
	conn, resp, err := dialer.Dial("ws://"+s.Addr+"/v3"+path, nil)
	harness.Fatal(t, err)
	resp.Body.Close()
	t.Cleanup(func() { conn.Close() })
	harness.Fatal(t, conn.SetReadDeadline(time.Now().Add(testTimeout)))
	return conn
}

func send(t testing.TB, conn *websocket.Conn, message string) {
	t.Helper()
	harness.Fatal(t, conn.WriteMessage(websocket.TextMessage, []byte(message)))
}

// receive returns the next message, which must contain part.
func receive(t testing.TB, conn *websocket.Conn, part string) string {
	t.Helper()
	_, message, err := conn.ReadMessage()
	harness.Fatal(t, err)
	if !strings.Contains(string(message), part) {
		t.Fatalf("received %s, want %s", message, part)
	}
	return string(message)
}

func TestWebSocketWatches(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	conn := dialWebSocket(t, s, "/watch")
	send(t, conn, `{"create_request":{"key":"YQ==","watch_id":"1"}}`)
	receive(t, conn, `"created":true`)
	send(t, conn, `{"create_request":{"key":"Yg==","watch_id":"2"}}`)
	receive(t, conn, `"created":true`)
	post(t, s, "/kv/put", `{"key":"Yg==","value":"MQ=="}`, 0, false)
	receive(t, conn, `"value":"MQ=="`)
	post(t, s, "/kv/put", `{"key":"YQ==","value":"Mg=="}`, 0, false)
	receive(t, conn, `"value":"Mg=="`)
	// The watches end with the connection.
	harness.Equal(t, "watchers", readMetrics(t, s.Addr).values["etcd_debugging_mvcc_watcher_total"], 2)
	harness.Fatal(t, conn.WriteMessage(websocket.CloseMessage, websocket.FormatCloseMessage(websocket.CloseNormalClosure, "")))
	if _, _, err := conn.ReadMessage(); !websocket.IsCloseError(err, websocket.CloseNormalClosure) {
		t.Errorf("the server answers the close message with: %v", err)
	}
	harness.Eventually(t, testTimeout, "no watchers", func() error {
		if left := readMetrics(t, s.Addr).values["etcd_debugging_mvcc_watcher_total"]; left != 0 {
			return fmt.Errorf("%v watchers", left)
		}
		return nil
	})
}

// Browsers send the token of a WebSocket as its subprotocol.
func TestWebSocketAuthenticates(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	for _, step := range [][2]string{
		{"/auth/user/add", `{"name":"root","password":"pw"}`},
		{"/auth/user/grant", `{"user":"root","role":"root"}`},
		{"/auth/enable", `{}`},
	} {
		if answer := post(t, s, step[0], step[1], 0, false); !strings.HasPrefix(answer, "200") {
			t.Fatalf("%s: %s", step[0], answer)
		}
	}
	conn := dialWebSocket(t, s, "/kv/range")
	send(t, conn, `{"key":"YQ=="}`)
	receive(t, conn, "etcdserver: user name is empty")

	login := post(t, s, "/auth/authenticate", `{"name":"root","password":"pw"}`, 0, false)
	var answer struct{ Token string }
	_, object, _ := strings.Cut(login, "\n")
	harness.Fatal(t, json.Unmarshal([]byte(object), &answer))
	conn = dialWebSocket(t, s, "/kv/range", "Bearer", answer.Token)
	send(t, conn, `{"key":"YQ=="}`)
	receive(t, conn, `"revision"`)
}

// Hosts and origins are compared with etcd's answers.
func TestHostsAndOriginsAreChecked(t *testing.T) {
	t.Parallel()
	flags := []string{"--cors=http://a.example:80", "--host-whitelist=a.example,127.0.0.1"}
	servers := []*harness.Server{harness.StartAlone(t, flags...), harness.StartReference(t, flags...)}
	for _, s := range servers {
		for _, c := range []struct {
			method, host, origin string
			status               int
			allowed              string
		}{
			{"GET", "a.example:1", "http://a.example:80", 200, "http://a.example:80"},
			{"GET", "a.example", "http://b.example:80", 200, ""},
			{"OPTIONS", "127.0.0.1", "http://a.example:80", 200, "http://a.example:80"},
			{"GET", "b.example", "http://a.example:80", 421, ""},
		} {
			req, err := http.NewRequestWithContext(harness.Context(t, testTimeout), c.method, s.URL()+"/version", nil)
			harness.Fatal(t, err)
			req.Host = c.host
			req.Header.Set("Origin", c.origin)
			resp, err := http.DefaultClient.Do(req)
			harness.Fatal(t, err)
			_, err = io.Copy(io.Discard, resp.Body)
			harness.Fatal(t, err)
			resp.Body.Close()
			harness.Equal(t, fmt.Sprint(c, " status"), resp.StatusCode, c.status)
			harness.Equal(t, fmt.Sprint(c, " origin"), resp.Header.Get("Access-Control-Allow-Origin"), c.allowed)
		}
	}
}
