package mixedclusters

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestInvalidFramesCloseOnlyTheirStream(t *testing.T) {
	t.Parallel()
	// Only an invalid frame can close a stream in time.
	s := harness.StartAlone(t, "--raft-read-timeout=1h")
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	added, err := s.Client(t).MemberAddAsLearner(ctx(t), []string{"https://" + listener.Addr().String()})
	harness.Fatal(t, err)
	headers := map[string]string{
		"X-Server-Version": "3.7.1", "X-Server-From": fmt.Sprintf("%x", added.Member.ID), "X-Etcd-Cluster-ID": fmt.Sprintf("%x", added.Header.ClusterId),
	}
	frames := map[string]chan string{"message": make(chan string), "msgapp": make(chan string)}
	closed, routes := make(chan string, 10), http.NewServeMux()
	routes.HandleFunc("/raft/stream/{kind}/{from}", func(w http.ResponseWriter, r *http.Request) {
		for name, value := range headers {
			w.Header().Set(name, value)
		}
		w.(http.Flusher).Flush()
		select {
		case frame := <-frames[r.PathValue("kind")]:
			_, _ = io.WriteString(w, frame)
			w.(http.Flusher).Flush()
		case <-r.Context().Done():
		}
		<-r.Context().Done()
		closed <- r.PathValue("kind")
	})
	peer := &http.Server{Handler: routes, ErrorLog: log.New(io.Discard, "", 0), TLSNextProto: map[string]func(*http.Server, *tls.Conn, http.Handler){}}
	files := harness.CurrentSecurity()
	go func() { _ = peer.ServeTLS(listener, files.CertFile, files.KeyFile) }()
	defer peer.Close()

	huge, garbage := strings.Repeat("\xff", 8), "\x00\x00\x00\x00\x00\x00\x00\x02\xff\xff"
	for _, bad := range [][2]string{
		{"message", huge}, {"message", garbage}, {"msgapp", "\x03"}, {"msgapp", "\x01" + huge}, {"msgapp", "\x01" + garbage}, {"msgapp", "\x02" + huge},
	} {
		frames[bad[0]] <- bad[1]
		harness.Equal(t, fmt.Sprintf("closed after %q", bad), <-closed, bad[0])
		for _, path := range []string{"/raft", "/raft/snapshot", "/leases", "/leases/internal"} {
			request, err := http.NewRequestWithContext(ctx(t), "POST", s.PeerURL()+path, strings.NewReader(bad[1]))
			harness.Fatal(t, err)
			for name, value := range headers {
				request.Header.Set(name, value)
			}
			response, err := files.HTTPClient().Do(request)
			harness.Fatal(t, err)
			harness.Equal(t, fmt.Sprintf("%s with %q", path, bad[1]), response.StatusCode, http.StatusBadRequest)
			response.Body.Close()
		}
	}
	put(t, s.Client(t), "key", "value")
}

func TestMemberAtANewAddressServesAndRecordsIt(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.7", 2)
	move := func(s *harness.Server) {
		s.Stop(t)
		s.PeerAddr = harness.FreeAddr()
		s.Restart(t)
		put(t, s.SingleClient(t), "key", "value")
		ctl(t, s, 0, fmt.Sprintf("member update %x --peer-urls=%s", s.ID(t), s.PeerURL()))
		wantSameState(t, c)
	}
	c.Members[0].SwapToCastd(t)
	move(c.Members[0])
	move(c.Members[1])
	c.Members[1].SwapToCastd(t)
	move(c.Members[1])
}

func TestPeersConnectOverUnixSockets(t *testing.T) {
	// The name of a socket is the host and port of its URL.
	t.Chdir(t.TempDir())
	for scheme, founder := range map[string]string{"unix": harness.Etcd(t, "3.7"), "unixs": harness.Binary()} {
		c := harness.PrepareCluster(t, 2)
		c.UseBinary(founder)
		urls := []string{scheme + "://127.0.0.1:1", scheme + "://127.0.0.1:2"}
		for i, s := range c.Members {
			s.SetBootstrapFlags("--listen-peer-urls="+urls[i], "--initial-advertise-peer-urls="+urls[i], "--initial-cluster=m1="+urls[0]+",m2="+urls[1])
		}
		c.StartAll(t)
		c.Members[0].SwapToCastd(t)
		put(t, c.Members[0].SingleClient(t), "key", "value")
		wantSameState(t, c)
		c.KillAll(t)
	}
}
