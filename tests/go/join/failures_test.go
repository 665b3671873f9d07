package join

import (
	"fmt"
	"net"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
)

var errLost = status.Error(codes.Unavailable, "lost by the relay")

// startRelay returns a URL without TLS whose calls go to handle. Calling forward passes the request to s.
func startRelay(t *testing.T, s *harness.Server, handle func(method string, forward func() error) error) string {
	conn := s.Conn(t)
	relay := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, client grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(client)
		// An empty message keeps all fields as unknown ones.
		var request, response emptypb.Empty
		if err := client.RecvMsg(&request); err != nil {
			return err
		}
		forward := func() error { return conn.Invoke(client.Context(), method, &request, &response) }
		if err := handle(path.Base(method), forward); err != nil {
			return err
		}
		return client.SendMsg(&response)
	}))
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	go func() { _ = relay.Serve(listener) }()
	t.Cleanup(relay.Stop)
	return "http://" + listener.Addr().String()
}

func TestJoinContinuesAfterEachResponseIsLostOnce(t *testing.T) {
	c, shell := start(t, 3)
	s := c.Followers(t)[0]
	var lost sync.Map
	s.UseJoin(startRelay(t, c.Leader(t), func(method string, forward func() error) error {
		if err := forward(); err != nil {
			return err
		}
		if _, wasLost := lost.LoadOrStore(method, true); !wasLost {
			return errLost
		}
		return nil
	}))
	s.LoseDisk(t)
	s.Launch(t)
	s.WaitReady(t)
	s.WaitForLog(t, joined)
	wantVoters(t, shell, 3, s)
	for _, method := range []string{"MemberList", "MemberRemove", "MemberAdd", "MemberPromote"} {
		_, wasLost := lost.Load(method)
		harness.Equal(t, method+" has lost a response", wasLost, true)
	}
}

func TestJoinWaitsForTheNameOfItsEndpoint(t *testing.T) {
	c, shell := start(t, 1)
	names, s := harness.StartNameServer(t), c.Join(t)
	// The certificate of the member lacks the name.
	relay := startRelay(t, c.Members[0], func(_ string, forward func() error) error { return forward() })
	s.UseJoin(strings.Replace(relay, "127.0.0.1", "late.test", 1))
	s.UseNameServer(names)
	s.Launch(t)
	s.WaitForLog(t, "no endpoint lists the members")
	names.AddHost("late.test")
	wantVoters(t, shell, 2, s)
}

func TestReplicaRestartedWithoutItsFlagStaysALearner(t *testing.T) {
	c, shell := start(t, 1)
	s := c.Grow(t, 1, "--serve-as-learner")[0]
	s.Stop(t)
	// As after a kill before the end of the join. The file's removal shows that the member has decided.
	intent := s.DataDir() + "/member/joining"
	shell.Run(t, "echo replica >"+intent)
	s.SetFlags()
	s.Launch(t)
	shell.WaitFor(t, "test ! -e "+intent)
	harness.Matches(t, shell.Run(t, "castctl member list").Stdout, s.Name+`, [^\n]*, true\n`)
}

func TestJoinContinuesAfterItsSnapshotHasFilledTheDisk(t *testing.T) {
	c, shell := start(t, 1, "--snapshot-count=10", "--snapshot-catchup-entries=1")
	kv := pb.NewKVClient(c.Members[0].Conn(t))
	for key := range 24 {
		_, err := kv.Put(harness.Context(t, limit), &pb.PutRequest{Key: fmt.Append(nil, key), Value: make([]byte, 1<<20)})
		harness.Fatal(t, err)
	}
	s := c.Join(t)
	s.UseJoin(c.Members[0].URL())
	// Only the store is on the small disk.
	s.SetFlags("--data-dir=small", "--wal-dir=wal")
	shell.Start(t, fmt.Sprintf(`mkdir small; exec unshare -rm sh -ec '
		mount -t tmpfs -o size=100m,mode=700 none small
		fallocate -l 92m small/filler
		exec etcd %s'`, strings.Join(s.Flags(), " ")))
	shell.WaitFor(t, "grep 'failed to receive snapshot.*No space left' server.log")
	shell.Run(t, fmt.Sprintf("castctl put key value; rm /proc/%d/cwd/small/filler", shell.Started.Pid))
	shell.WaitFor(t, "grep '"+joined+"' server.log")
	wantVoters(t, shell, 2)
}

func TestVolumeMountedDuringTheWaitKeepsItsID(t *testing.T) {
	c, shell := start(t, 3)
	s := c.Members[0]
	id := s.ID(t)
	c.KillAll(t)
	shell.Run(t, "mv "+s.DataDir()+" volume")
	s.UseJoin(harness.URLs(c.Members[1:]...))
	s.Launch(t)
	s.WaitForLog(t, "no endpoint lists the members")
	shell.Run(t, fmt.Sprintf("mv %s hidden; mv volume %[1]s", s.DataDir()))
	c.Members[1].Launch(t)
	c.Members[2].Launch(t)
	harness.Equal(t, "exit code", s.WaitForExit(t).ExitCode(), 1)
	s.Launch(t)
	wantVoters(t, shell, 3, s)
	harness.Equal(t, "id", s.ID(t), id)
}

func TestClientThatWaitsForAJoiningMemberIsServed(t *testing.T) {
	c, _ := start(t, 1)
	// The flag lengthens the request timeout, which limits the wait for the promotion.
	s := c.Join(t, "--election-timeout=20000")
	var promotions atomic.Int32
	s.UseJoin(startRelay(t, c.Members[0], func(method string, forward func() error) error {
		if method == "MemberPromote" && promotions.Add(1) <= 2 {
			return errLost
		}
		return forward()
	}))
	s.Launch(t)
	s.WaitForLog(t, "added this member as a learner")
	kv := pb.NewKVClient(harness.Dial(t, s.Addr))
	_, err := kv.Put(harness.Context(t, limit), &pb.PutRequest{Key: []byte("early")}, grpc.WaitForReady(true))
	harness.Fatal(t, err)
}

// A follower of this release cannot forward a promotion that needs a user.
func TestPromotionReachesADistantEtcdLeader(t *testing.T) {
	t.Parallel()
	c := harness.StartEtcds(t, "3.5.21", 2, "--strict-reconfig-check=false")
	leader, follower := c.Leader(t), c.Followers(t)[0]
	leader.EnableAuth(t)
	distant := harness.StartProxy(t, leader)
	distant.SetDelay(50 * time.Millisecond)
	s := c.Join(t)
	s.UseJoin(follower.URL()+","+harness.CurrentSecurity().Scheme+"://"+distant.Addr, "ETCDCTL_USER=root:x")
	s.Launch(t)
	s.WaitForLog(t, "added this member as a learner")
	s.WaitForLog(t, joined)
}

func TestDamagedJoiningFileIsReported(t *testing.T) {
	c, shell := start(t, 1)
	s := c.Grow(t, 1, "--serve-as-learner")[0]
	id := s.ID(t)
	s.Stop(t)
	shell.Run(t, ": >"+s.DataDir()+"/member/joining")
	s.SetFlags()
	s.Launch(t)
	s.WaitForLog(t, fmt.Sprintf("castctl member promote %x", id))
}

func TestFullDiskGivesNoAdviceToMoveTheData(t *testing.T) {
	t.Parallel()
	s := harness.PrepareCluster(t, 1).Members[0]
	log := harness.NewShell(t).Try(t, fmt.Sprintf(`mkdir small; unshare -rm sh -ec '
		mount -t tmpfs -o size=600k,mode=700 none small
		exec timeout 100 etcd %s --data-dir=small 2>&1'`, strings.Join(s.Flags(), " "))).Stdout
	harness.Matches(t, log, "is full, and no data is lost.*WAL file")
	harness.Equal(t, "advises to move the data", strings.Contains(log, "data away"), false)
}
