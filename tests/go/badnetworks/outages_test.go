package badnetworks

import (
	"fmt"
	"math/rand"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// awaitUnacknowledged waits until the bytes that an address has not acknowledged are within these bounds.
// TCP alone would keep them for a quarter of an hour.
func awaitUnacknowledged(t *testing.T, s *harness.Server, to string, bytesMin, bytesMax int) {
	t.Helper()
	harness.Eventually(t, 45*time.Second, fmt.Sprintf("%s holds %d to %d bytes", s.Name, bytesMin, bytesMax), func() error {
		if bytes := s.UnacknowledgedBytes(t, to); bytes < bytesMin || bytes > bytesMax {
			return fmt.Errorf("%d bytes", bytes)
		}
		return nil
	})
}

// machineLoss is the end of the far member's machine under writes, and the member's return on another machine.
type machineLoss struct {
	hasTLS, hasNewAddress, wasLeader, cannotBeCalled bool
	valueBytes                                       int
	absence                                          time.Duration
}

func (l machineLoss) run(t *testing.T, isCastd [3]bool) {
	var flags []string
	if l.hasTLS {
		flags = append(flags, harness.PeerTLS)
	}
	n := start(t, 1, isCastd, flags...)
	if l.cannotBeCalled {
		condition{toFar: harness.Path{DropsNewConnections: true}}.apply(t, n)
	}
	lost, leader, host := n.Members[far], n.Members[0], far
	if l.wasLeader {
		leader = lost
	}
	n.MakeLeader(t, leader)
	put(t, lost, "before", 1)
	stop := n.Members[0].KeepWriting(t, 8, l.valueBytes, time.Duration(l.valueBytes)*8*time.Microsecond)
	n.Vanish(t, far)
	time.Sleep(l.absence)
	stop()
	if l.hasNewAddress {
		host += 10
	}
	n.Place(t, lost, host)
	returned := time.Now()
	lost.Restart(t)
	put(t, lost, "after", 1)
	t.Logf("the member serves after %v", time.Since(returned))
	if l.hasNewAddress && isCastd[0] {
		// Idle connections of HTTP/1 stay longer, and may hold their last response.
		awaitUnacknowledged(t, n.Members[0], n.Address(far).String(), 0, l.valueBytes)
	}
	n.Members[1].Kill(t)
	put(t, n.Members[0], "with the returned member", 1)
}

func TestGeneratedLossesOfAMachineLeaveCastdItsQuorumWhereEtcdHasOne(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, 1, func(t *testing.T, random *rand.Rand) {
		for turn, loss := range []machineLoss{
			{hasNewAddress: true},
			{hasNewAddress: true, cannotBeCalled: true},
			{hasNewAddress: true, hasTLS: true, wasLeader: harness.Pick(random, false, true)},
			{hasTLS: true},
			{wasLeader: true},
		} {
			loss.valueBytes, loss.absence = harness.Pick(random, 16_000, 64_000), milliseconds(random, 3000, 7000, 9000)
			for cluster, isCastd := range clustersInTurn(turn) {
				t.Run(fmt.Sprintf("%+v/%s", loss, cluster), func(t *testing.T) {
					t.Parallel()
					loss.run(t, isCastd)
				})
			}
		}
	})
}

func TestClientBehindAFullSocketIsDroppedAfterTheKeepaliveTimeout(t *testing.T) {
	t.Parallel()
	flags := []string{"--grpc-keepalive-interval=4s", "--grpc-keepalive-timeout=4s"}
	member := harness.StartAlone(t, flags...)
	proxy := harness.StartServerProxy(t, "grpc-proxy", append(flags, "--endpoints="+member.Addr)...)
	for name, s := range map[string]*harness.Server{"etcd": harness.StartReference(t, flags...), "member": member, "proxy": proxy} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			relay := harness.StartProxy(t, s)
			conn := harness.Dial(t, relay.Addr, grpc.WithInitialWindowSize(1<<30), grpc.WithInitialConnWindowSize(1<<30))
			watch(t, conn, name)
			relay.Stall()
			for range 8 {
				put(t, s, name, 1_000_000)
			}
			awaitUnacknowledged(t, s, "127.0.0.1", 0, 0)
		})
	}
}

// watch returns the response that creates a watcher of a key.
func watch(t *testing.T, conn *grpc.ClientConn, key string) *pb.WatchResponse {
	stream, err := pb.NewWatchClient(conn).Watch(t.Context())
	harness.Fatal(t, err)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: create}))
	created, err := stream.Recv()
	harness.Fatal(t, err)
	return created
}

func TestProxiesEndTheirConnectionsToAVanishedMember(t *testing.T) {
	t.Parallel()
	for command, flags := range map[string][]string{"gateway": nil, "grpc-proxy": {"--dial-keepalive-time=1h", "--dial-keepalive-timeout=5s"}} {
		t.Run(command, func(t *testing.T) {
			t.Parallel()
			n := harness.StartNetwork(t, harness.Binary(), 1, 1)
			member := n.Members[0].Addr
			proxy := harness.StartServerProxy(t, command, append(flags, "--endpoints="+member)...)
			conn := proxy.Conn(t)
			watch(t, conn, "key")
			// The harness has a connection too, which stays open. Its last ping may be acknowledged late.
			awaitUnacknowledged(t, proxy, member, 0, 0)
			n.Vanish(t, 0)
			go pb.NewKVClient(conn).Put(t.Context(), &pb.PutRequest{Key: []byte("key")})
			awaitUnacknowledged(t, proxy, member, 1, 1<<20)
			harness.Fatal(t, conn.Close())
			awaitUnacknowledged(t, proxy, member, 0, 0)
		})
	}
}

func TestOutageIsNotTakenForAWrongMTU(t *testing.T) {
	t.Parallel()
	for _, cluster := range []string{"castd", "castd is far"} {
		t.Run(cluster, func(t *testing.T) {
			t.Parallel()
			n := start(t, 1, clusters[cluster], "--heartbeat-interval=250", "--election-timeout=5000")
			n.MakeLeader(t, n.Members[0])
			n.Members[far].KeepWriting(t, 20, 256, 200*time.Millisecond)
			setFarPaths(t, n, harness.Path{Loss: 1})
			// TCP's retransmissions after 6.6 s pass in one direction, and miss the other one.
			time.Sleep(5 * time.Second)
			n.SetPath(t, 0, far, harness.Path{})
			time.Sleep(3 * time.Second)
			setFarPaths(t, n, harness.Path{})
			put(t, n.Members[far], "after", 1)
			for _, s := range n.Members {
				harness.Equal(t, s.Name+" blames the MTU", strings.Contains(s.Log(t), "MTU"), false)
			}
		})
	}
}

// The faults of the far member, which leads. Each returns when the fault is over.
var leaderFaults = map[string]func(t *testing.T, n *harness.Network){
	"short cut": func(t *testing.T, n *harness.Network) {
		setFarPaths(t, n, harness.Path{Loss: 1})
		time.Sleep(2800 * time.Millisecond)
		setFarPaths(t, n, harness.Path{})
	},
	"restart at once": func(t *testing.T, n *harness.Network) {
		n.Members[far].Kill(t)
		n.Members[far].Restart(t)
	},
	// The proposals are still on their way when the followers take the leader for gone.
	"firewall that rejects": func(t *testing.T, n *harness.Network) {
		n.SetPath(t, 0, far, harness.Path{Delay: 4 * time.Second})
		time.Sleep(300 * time.Millisecond)
		for near := range far {
			n.SetPath(t, near, far, harness.Path{Rejects: true})
		}
		time.Sleep(3 * time.Second)
		setFarPaths(t, n, harness.Path{})
	},
}

func TestPutsOfAClientKeepTheirOrderThroughAFaultOfTheLeader(t *testing.T) {
	t.Parallel()
	for name, fault := range leaderFaults {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := start(t, 1, clusters["castd"])
			n.MakeLeader(t, n.Members[far])
			kv, ended := pb.NewKVClient(n.Members[0].Conn(t)), make(chan struct{})
			var clients sync.WaitGroup
			defer clients.Wait()
			defer close(ended)
			for key := range byte(8) {
				clients.Go(func() { putInOrder(t, kv, key, ended) })
			}
			put(t, n.Members[0], "before", 1)
			fault(t, n)
			// Follows all that the former leader passes on.
			put(t, n.Members[far], "after", 1)
			n.MakeLeader(t, n.Members[far])
			put(t, n.Members[0], "behind the delayed proposals", 1)
		})
	}
}

// putInOrder puts rising values, and checks that no put replaces an acknowledged later one.
func putInOrder(t *testing.T, kv pb.KVClient, key byte, ended chan struct{}) {
	acknowledged := ""
	for turns, number, isLast := time.Tick(20*time.Millisecond), 0, false; !isLast; number++ {
		select {
		case <-turns:
		case <-ended:
			isLast = true
		}
		value := fmt.Sprintf("%06d", number)
		if put, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte{key}, Value: []byte(value), PrevKv: true}); err != nil {
			t.Logf("put %s: %v", value, err)
		} else if previous := string(put.PrevKv.GetValue()); previous < acknowledged {
			t.Errorf("put %s has replaced put %s", previous, acknowledged)
			return
		} else {
			acknowledged = value
		}
	}
}

func TestHeadersOfAStaleMemberKeepTheTermOfItsData(t *testing.T) {
	t.Parallel()
	for _, cluster := range []string{"etcd", "castd"} {
		t.Run(cluster, func(t *testing.T) {
			t.Parallel()
			// Without pre-votes, a member that is cut off raises its term with each campaign.
			n := start(t, 1, clusters[cluster], "--pre-vote=false")
			n.MakeLeader(t, n.Members[0])
			stale, ctx := n.Members[far], harness.Context(t, time.Minute)
			conn, read := stale.Conn(t), &pb.RangeRequest{Key: []byte("key"), Serializable: true}
			put(t, stale, "key", 1)
			setFarPaths(t, n, harness.Path{Loss: 1})
			before, err := pb.NewKVClient(conn).Range(ctx, read)
			harness.Fatal(t, err)
			term := before.Header.RaftTerm
			harness.Eventually(t, time.Minute, "the member campaigns", func() error {
				if !strings.Contains(stale.Log(t), fmt.Sprint("became candidate at term ", term+2)) {
					return harness.ErrNotYet
				}
				return nil
			})
			check := func(response interface{ GetHeader() *pb.ResponseHeader }, err error) {
				harness.Fatal(t, err)
				harness.Equal(t, fmt.Sprintf("term of %T", response), response.GetHeader().RaftTerm, term)
			}
			check(pb.NewKVClient(conn).Range(ctx, read))
			check(pb.NewKVClient(conn).Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: read}}}}))
			check(pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}))
			check(pb.NewMaintenanceClient(conn).HashKV(ctx, &pb.HashKVRequest{}))
			check(watch(t, conn, "key"), nil)
			status, err := stale.Status()
			check(status, err)
			harness.Equal(t, "term of the status", status.RaftTerm, term)
			// The next term has no event.
			setFarPaths(t, n, harness.Path{})
			harness.Eventually(t, time.Minute, "a watcher gets the next term", func() error {
				if watch(t, conn, "key").Header.RaftTerm <= term {
					return harness.ErrNotYet
				}
				return nil
			})
		})
	}
}

func TestSilentLinkIsClosedLongBeforeALongElectionTimeout(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3, "--election-timeout=50000")
	leader, follower := c.Leader(t), c.Followers(t)[0]
	active := fmt.Sprintf(`etcd_network_active_peers{Local="%x",Remote="%x"}`, leader.ID(t), follower.ID(t))
	harness.Equal(t, active, leader.Metric(t, active), 1)
	follower.Pause(t)
	harness.Eventually(t, 45*time.Second, "the link is closed", func() error {
		if leader.Metric(t, active) == 1 {
			return harness.ErrNotYet
		}
		return nil
	})
}

func TestMembersWithGeneratedCertificatesIgnoreTheirCheckOfPeers(t *testing.T) {
	t.Parallel()
	for _, server := range []string{harness.Etcd(t, "3.7"), harness.Binary()} {
		for _, flags := range [][]string{
			{"--peer-client-cert-auth"},
			{"--peer-cert-allowed-cn=member", "--peer-trusted-ca-file=missing"},
			{"--peer-cert-allowed-hostname=member", "--peer-crl-file=missing"},
		} {
			n := harness.StartNetwork(t, server, 2, 1, append(flags, harness.PeerTLS)...)
			_, err := n.Members[0].SingleClient(t).Put(harness.Context(t, time.Minute), "k", "v")
			harness.Fatal(t, err)
			n.KillAll(t)
		}
	}
}
