package httpapi

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// wantAnswerAfterHalfClose repeats the request, as the end of the connection races with the answer.
func wantAnswerAfterHalfClose(t *testing.T, addr, request, part string) {
	t.Helper()
	for range 10 {
		answer, err := harness.SendAndHalfClose(t, addr, request)
		if status, _, _ := strings.Cut(answer, "\r\n"); err != nil || !strings.HasSuffix(status, " 200 OK") || !strings.Contains(answer, part) {
			t.Errorf("%q is answered with %.300q: %v", request, answer, err)
			return
		}
	}
}

func TestHalfClosedRequestIsAnswered(t *testing.T) {
	t.Parallel()
	s := harness.Shared(t)
	s.RequireVersion(t, "3.6")
	for _, version := range []string{"HTTP/1.0", "HTTP/1.1\r\nHost: localhost"} {
		get := func(path string) string { return "GET " + path + " " + version + "\r\n\r\n" }
		wantAnswerAfterHalfClose(t, s.Addr, get("/version"), "etcdcluster")
		for _, addr := range []string{s.Addr, s.MetricsAddr} {
			wantAnswerAfterHalfClose(t, addr, get("/metrics"), "etcd_server_has_leader")
			wantAnswerAfterHalfClose(t, addr, get("/livez"), "ok\n")
		}
	}
}

func TestHalfClosedGatewayRequestIsAnswered(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	if !s.IsCastd() {
		t.Skip("castd only: etcd cancels the call")
	}
	post(t, s, "/lease/grant", `{"ID":7,"TTL":1000}`, 0, false)
	wantAnswerAfterHalfClose(t, s.Addr, formatPost("/kv/put", `{"key":"aw=="}`), `"revision"`)
	wantAnswerAfterHalfClose(t, s.Addr, formatPost("/lease/keepalive", `{"ID":7}`), `"TTL":"1000"`)
	// The end of a long answer is still in the server's buffers when the call has ended.
	for _, size := range []int{100_000, 300_000, 1_200_000} {
		post(t, s, "/kv/put", `{"key":"aw==","value":"`+strings.Repeat("A", size)+`"}`, 0, false)
		wantAnswerAfterHalfClose(t, s.Addr, formatPost("/kv/range", `{"key":"aw=="}`), `"count":"1"}`)
	}
}

func TestConnectionWithTruncatedBodyIsClosed(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	for path, body := range map[string]string{
		"/kv/put":          `{"key":"aw==","value":"dg=="}`,
		"/lease/keepalive": `{"ID":7} {"ID":7}`,
		"/watch":           `{"create_request":{"key":"aw=="}}`,
	} {
		request := formatPost(path, body)
		for _, missing := range []int{1, len(body)} {
			// The server may answer, and may reset the connection.
			if _, err := harness.SendAndHalfClose(t, s.Addr, request[:len(request)-missing]); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Errorf("%s without its last %d bytes: the connection stays open", path, missing)
			}
		}
	}
}

func TestWatchEndsWhenItsClientClosesTheConnection(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	conn := sendPost(t, s, "/watch", `{"create_request":{"key":"aw=="}}`)
	// Unread data would turn the end of the connection into a reset.
	harness.Equal(t, "created", readChunks(t, conn)().Created, true)
	harness.Equal(t, "watchers", s.Metric(t, "etcd_debugging_mvcc_watcher_total"), 1)
	harness.Fatal(t, conn.Close())
	harness.Eventually(t, testTimeout, "the watch ends", func() error {
		if left := s.Metric(t, "etcd_debugging_mvcc_watcher_total") + s.Metric(t, "etcd_debugging_mvcc_watch_stream_total"); left != 0 {
			return fmt.Errorf("%v watchers and streams", left)
		}
		return nil
	})
}

// Otherwise the client that has gone would get the lock, and keep it until its lease ends.
func TestWaitForLockEndsWhenItsClientClosesTheConnection(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	c := s.Client(t)
	awaitCandidates := func(count int64) {
		t.Helper()
		harness.Eventually(t, testTimeout, fmt.Sprint("the lock has ", count, " keys"), func() error {
			found, err := c.Get(harness.Context(t, testTimeout), "l/", clientv3.WithPrefix())
			if err == nil && found.Count != count {
				return fmt.Errorf("%d keys", found.Count)
			}
			return err
		})
	}
	post(t, s, "/lease/grant", `{"ID":1,"TTL":1000}`, 0, false)
	post(t, s, "/lease/grant", `{"ID":2,"TTL":1000}`, 0, false)
	post(t, s, "/lock/lock", `{"name":"bA==","lease":1}`, 0, false)
	conn := sendPost(t, s, "/lock/lock", `{"name":"bA==","lease":2}`)
	awaitCandidates(2)
	harness.Fatal(t, conn.Close())
	awaitCandidates(1)
}

// The client may have gone, and may have written a newer value at another member.
func TestHalfClosedWriteDoesNotWaitForALeader(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 2, "--enable-v2")
	s, peer := c.Members[0], c.Members[1]
	if !s.IsCastd() {
		t.Skip("castd only: etcd cancels the call")
	}
	peer.Pause(t)
	harness.Eventually(t, testTimeout, "the leader is lost", func() error {
		if s.Metric(t, "etcd_server_has_leader") == 1 {
			return harness.ErrNotYet
		}
		return nil
	})
	for _, request := range []string{
		formatPost("/kv/put", `{"key":"aw=="}`),
		formatPost("/kv/txn", `{"success":[{"request_put":{"key":"aw=="}}]}`),
		formatPost("/lease/grant", `{"ID":7,"TTL":1000}`),
		"PUT /v2/keys/k HTTP/1.1\r\nHost: localhost\r\n\r\n",
	} {
		answer, err := harness.SendAndHalfClose(t, s.Addr, request)
		harness.Fatal(t, err)
		harness.Matches(t, answer, "etcdserver: no leader")
	}
	wantAnswerAfterHalfClose(t, s.Addr, formatPost("/kv/range", `{"key":"aw==","serializable":true}`), `"revision"`)
	harness.Fatal(t, sendPost(t, s, "/kv/put", `{"key":"aw=="}`).Close())
	harness.Eventually(t, testTimeout, "the writes have failed", func() error {
		// The v2 API has no such metric.
		if failed := s.Metric(t, "etcd_server_proposals_failed_total"); failed < 4 {
			return fmt.Errorf("%v writes", failed)
		}
		return nil
	})
	peer.Resume(t)
	c.WaitHealthy(t)
	response, err := s.SingleClient(t).Put(harness.Context(t, testTimeout), "k", "first")
	harness.Fatal(t, err)
	harness.Equal(t, "revision", response.Header.Revision, 2)
}
