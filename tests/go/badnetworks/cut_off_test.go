package badnetworks

import (
	"context"
	"fmt"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
)

// contend calls Lock or Campaign, whose requests begin with the same fields.
func contend(ctx context.Context, t *testing.T, s *harness.Server, method string, lease clientv3.LeaseID) <-chan error {
	fields := protowire.AppendString(protowire.AppendTag(nil, 1, protowire.BytesType), "job")
	fields = protowire.AppendVarint(protowire.AppendTag(fields, 2, protowire.VarintType), uint64(lease))
	request, conn, result := &emptypb.Empty{}, s.Conn(t), make(chan error, 1)
	request.ProtoReflect().SetUnknown(fields)
	go func() { result <- conn.Invoke(ctx, method, request, &emptypb.Empty{}) }()
	return result
}

func waitForKeys(t *testing.T, c *clientv3.Client, prefix string, want int64) {
	t.Helper()
	harness.Eventually(t, time.Minute, "the keys below "+prefix, func() error {
		found, err := c.Get(harness.Context(t, 5*time.Second), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil && found.Count != want {
			return fmt.Errorf("%d keys, want %d", found.Count, want)
		}
		return err
	})
}

func TestWaitersAtACutOffMemberBlockNobody(t *testing.T) {
	t.Parallel()
	const lock, campaign = "/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"
	n := harness.StartNetwork(t, harness.Binary(), 3, 1)
	c, ctx := n.Members[1].SingleClient(t), harness.Context(t, 3*time.Minute)
	grant := func() clientv3.LeaseID {
		lease, err := c.Grant(ctx, 600)
		harness.Fatal(t, err)
		return lease.ID
	}
	_, err := c.Put(ctx, "job/holder", "")
	harness.Fatal(t, err)
	direct := map[clientv3.LeaseID]<-chan error{}
	for _, method := range []string{lock, campaign} {
		lease := grant()
		direct[lease] = contend(clientv3.WithRequireLeader(ctx), t, n.Members[0], method, lease)
	}
	waitForKeys(t, c, "job/", 3)
	n.Cluster.Shell(t).Start(t, "exec castctl lock job castctl --endpoints "+n.Members[1].URL()+" put done/castctl v")
	waitForKeys(t, c, "job/", 4)
	// The proxy begins at the only member that runs.
	relay := harness.StartProxy(t, n.Members[1])
	relay.Block()
	proxy := harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+n.Members[0].Addr+","+relay.Addr)
	proxied := contend(ctx, t, proxy, lock, grant())
	waitForKeys(t, c, "job/", 5)
	relay.Resume()

	n.Isolate(t, 0, harness.Path{Loss: 1})
	for lease, result := range direct {
		harness.Equal(t, "error of a waiter that requires a leader", rpctypes.Error(<-result), rpctypes.ErrNoLeader)
		harness.Eventually(t, time.Minute, "the lease is revoked", func() error {
			_, err := c.Revoke(ctx, lease)
			return err
		})
	}
	_, err = c.Delete(ctx, "job/holder")
	harness.Fatal(t, err)
	waitForKeys(t, c, "done/", 1)
	harness.Fatal(t, <-proxied)
}

func TestProxyLeavesACutOffMemberAfterAnOutageOfTheOthers(t *testing.T) {
	t.Parallel()
	n := harness.StartNetwork(t, harness.Binary(), 3, 1)
	var proxies []*clientv3.Client
	for range 2 {
		proxies = append(proxies, harness.StartServerProxy(t, "grpc-proxy", "--endpoints="+harness.URLs(n.Members...)).Client(t))
	}
	put := func(c *clientv3.Client) error {
		_, err := c.Put(harness.Context(t, 2*time.Second), "k", "v")
		return err
	}
	waitForNoLeader := func() {
		harness.Eventually(t, time.Minute, "the first member has no leader", func() error {
			if n.Members[0].Metric(t, "etcd_server_has_leader") != 0 {
				return harness.ErrNotYet
			}
			return nil
		})
	}
	n.Members[1].Kill(t)
	n.Members[2].Kill(t)
	waitForNoLeader()
	for _, c := range proxies {
		if put(c) == nil {
			t.Fatal("a put has succeeded without a quorum")
		}
	}
	n.Members[1].Launch(t)
	n.Members[2].Launch(t)
	n.WaitHealthy(t)

	n.Isolate(t, 0, harness.Path{Loss: 1})
	waitForNoLeader()
	harness.Eventually(t, 30*time.Second, "a put succeeds", func() error { return put(proxies[0]) })
	// The proxy forwards this request unchanged, and no other request has told it of the fault.
	harness.Eventually(t, 30*time.Second, "a role is added", func() error {
		_, err := proxies[1].RoleAdd(harness.Context(t, 2*time.Second), fmt.Sprint(time.Now().UnixNano()))
		return err
	})
}
