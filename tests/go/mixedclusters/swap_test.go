package mixedclusters

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
)

func TestLeasesAndTokensWorkThroughEachProgram(t *testing.T) {
	eachVersion(t, func(t *testing.T, version string) {
		c := harness.StartEtcds(t, version, 3)
		ours, etcd := c.Members[0], c.Members[1]
		enableAuth(t, etcd)
		ours.SwapToCastd(t)
		for _, leader := range []*harness.Server{etcd, ours} {
			c.MakeLeader(t, leader)
			// A member that starts publishes itself, and etcd 3.5 does it in the format of the v2 API.
			c.Members[2].Stop(t)
			c.Members[2].Restart(t)
			for _, s := range []*harness.Server{etcd, ours} {
				useLease(t, s.SingleClient(t))
				useToken(t, s, c)
			}
			wantSameState(t, c)
		}
		wantText(t, ctl(t, etcd, 0, "top --count 1 --interval 10ms"), " castd 0.", " etcd "+version)
	})
}

func useLease(t *testing.T, c *clientv3.Client) {
	id := retry(t, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) { return c.Grant(ctx, 900) }).ID
	put(t, c, "leased", "", clientv3.WithLease(id))
	renewed, err := c.KeepAliveOnce(ctx(t), id)
	harness.Fatal(t, err)
	lease, err := c.TimeToLive(ctx(t), id, clientv3.WithAttachedKeys())
	harness.Fatal(t, err)
	harness.Equal(t, "lease", fmt.Sprintf("%d %d %v %s", renewed.TTL, lease.GrantedTTL, lease.TTL > 800, lease.Keys), "900 900 true [leased]")
	_, err = c.KeepAliveOnce(ctx(t), 7)
	harness.WantError(t, err, codes.NotFound, "etcdserver: requested lease not found")
	lease, err = c.TimeToLive(ctx(t), 7)
	harness.Fatal(t, err)
	harness.Equal(t, "TTL of an unknown lease", lease.TTL, -1)
}

// useToken logs in at one member, and reads at all members without logging in again.
func useToken(t *testing.T, s *harness.Server, c *harness.Cluster) {
	login, err := pb.NewAuthClient(s.Conn(t)).Authenticate(ctx(t), &pb.AuthenticateRequest{Name: "root", Password: "x"})
	harness.Fatal(t, err)
	for _, other := range c.Members {
		kv := pb.NewKVClient(other.Conn(t))
		retry(t, func(ctx context.Context) (any, error) {
			return kv.Range(metadata.AppendToOutgoingContext(ctx, "token", login.Token), &pb.RangeRequest{Key: []byte("k")})
		})
	}
}

func v2(t *testing.T, s *harness.Server, method, path string) string {
	t.Helper()
	request, err := http.NewRequestWithContext(ctx(t), method, s.URL()+"/v2/keys/"+path, nil)
	harness.Fatal(t, err)
	response, err := harness.CurrentSecurity().HTTPClient().Do(request)
	harness.Fatal(t, err)
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	harness.Fatal(t, err)
	return string(body)
}

func TestV2APIIsSharedWithEtcd35(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.5", 2, "--enable-v2", "--strict-reconfig-check=false")
	c.Members[0].SwapToCastd(t)
	join(t, c, harness.Binary())
	for _, leader := range c.Members {
		c.MakeLeader(t, leader)
		for _, s := range c.Members {
			wantText(t, v2(t, s, "POST", "queue?value=1"), `"action":"create"`)
		}
	}
	const all = "queue?quorum=true&sorted=true"
	for _, s := range c.Members {
		harness.Equal(t, "keys of "+s.Name, v2(t, s, "GET", all), v2(t, c.Members[1], "GET", all))
	}
}

func TestV2DirectoryIsRenewedOnlyWithoutEtcd35(t *testing.T) {
	t.Parallel()
	const renewal = "dir?dir=true&prevExist=true&ttl=900"
	c := harness.StartEtcds(t, "3.5", 2, "--enable-v2")
	ours, etcd := c.Members[0], c.Members[1]
	ours.SwapToCastd(t)
	wantText(t, v2(t, ours, "PUT", "dir?dir=true&ttl=800"), `"action":"set"`)
	harness.Equal(t, "refusal", v2(t, ours, "PUT", renewal), v2(t, etcd, "PUT", renewal))
	etcd.SwapToCastd(t)
	waitUntil(t, "the directory is renewed", func() bool { return strings.Contains(v2(t, ours, "PUT", renewal), `"action":"update"`) })
}

func TestRequestsThatEtcdCannotApplyAreRefused(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.7", 2)
	ours := c.Members[0]
	ours.Stop(t)
	ours.UseBinary(harness.Binary())
	ours.RestartWith(t, "--enable-v2")
	if reply := v2(t, ours, "PUT", "key?value=1"); strings.Contains(reply, "action") {
		t.Errorf("the v2 request is applied: %s", reply)
	}
	_, err := ours.SingleClient(t).Txn(ctx(t)).Then(clientv3.OpDelete("a", clientv3.WithFromKey()), clientv3.OpPut("b", "")).Commit()
	harness.WantError(t, err, codes.InvalidArgument, "etcdserver: duplicate key given in txn request")
	wantSameState(t, c)
}

// etcd takes a connection for each concurrent keep-alive, and keeps it.
func TestKeepAlivesLeaveConnectionsForRaft(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.7", 3)
	ours := c.Members[0]
	ours.Stop(t)
	ours.UseBinary(withFileLimit(t, 1024))
	ours.Restart(t)
	c.MakeLeader(t, ours)
	// These stand for etcd's idle connections: more than the 78 that the member accepts at a time.
	var requests sync.WaitGroup
	for range 120 {
		requests.Go(func() {
			client := harness.CurrentSecurity().HTTPClient()
			client.Timeout = limit / 2
			response, err := client.Post(ours.PeerURL()+"/leases", "", strings.NewReader("\x08\x07"))
			if err != nil {
				t.Error(err)
				return
			}
			text, _ := io.ReadAll(response.Body)
			harness.Equal(t, "response", string(text), "lease not found\n")
		})
	}
	requests.Wait()
	c.Members[1].Stop(t)
	c.Members[1].Restart(t)
	wantSameState(t, c)
}

// withFileLimit returns a program that runs castd with this limit of open files.
func withFileLimit(t *testing.T, files int) string {
	path := t.TempDir() + "/castd"
	// Written by another process: a file that this one has open cannot be executed.
	run(t, 0, "sh", "-c", `printf '#!/bin/sh\nulimit -n %s\nexec "%s" "$@"\n' "$1" "$2" >"$0" && chmod +x "$0"`, path, fmt.Sprint(files), harness.Binary())
	return path
}
