package littlememory

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
)

const tooManyOps = "etcdserver: too many operations in txn request"

func startSmall(t *testing.T, flags ...string) *harness.Server {
	c := harness.PrepareCluster(t, 1, flags...)
	c.Members[0].LimitMemory(t, 64<<20)
	c.StartAll(t)
	return c.Members[0]
}

// tree has these numbers of operations on its levels.
func tree(leaf *pb.RequestOp, widths ...int) *pb.TxnRequest {
	if len(widths) > 1 {
		leaf = &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: tree(leaf, widths[1:]...)}}
	}
	return &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{leaf}, widths[0])}
}

func TestLongListsOfATransactionAreRefusedBeforeTheyAreDecoded(t *testing.T) {
	member, etcd, ctx := startSmall(t), harness.StartReference(t), harness.Context(t, 5*time.Minute)
	proxy := member.StartOwnProxy(t)
	proxy.Stop(t)
	proxy.LimitMemory(t, 64<<20)
	proxy.RestartProxy(t, "--endpoints="+member.Addr)
	get := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k")}}}
	for name, request := range map[string]*pb.TxnRequest{
		"operations":  tree(&pb.RequestOp{}, 700_000),
		"comparisons": {Compare: slices.Repeat([]*pb.Compare{{}}, 700_000)},
		"nested":      tree(&pb.RequestOp{}, 2, 1, 350_000),
		"at limit":    tree(get, 64, 64),
		"above limit": tree(get, 64, 65),
	} {
		_, want := pb.NewKVClient(etcd.Conn(t)).Txn(ctx, request)
		for _, s := range []*harness.Server{member, proxy} {
			for _, options := range [][]grpc.CallOption{nil, {grpc.UseCompressor(gzip.Name)}} {
				_, err := pb.NewKVClient(s.Conn(t)).Txn(ctx, request, options...)
				harness.Equal(t, name, fmt.Sprint(err), fmt.Sprint(want))
			}
		}
	}
	// No list of this tree is too long, but all together would fill the memory.
	_, err := pb.NewKVClient(member.Conn(t)).Txn(ctx, tree(&pb.RequestOp{}, 30, 30, 30, 30))
	harness.WantError(t, err, codes.InvalidArgument, tooManyOps)
}

func TestLongListsInJSONAreRefusedBeforeTheyAreDecoded(t *testing.T) {
	s := startSmall(t, "--enable-v2")
	list := func(item string, count int) string { return "[" + strings.Repeat(item+",", count) + item + "]" }
	for _, c := range []struct{ path, body, want string }{
		{"/v3/kv/txn", `{"success":` + list("{}", 900_000) + "}", tooManyOps},
		{"/v3/kv/txn", `{"failure":` + list(`{"request_txn":{}}`, 200_000) + "}", tooManyOps},
		{"/v3/cluster/member/add", `{"peerURLs":` + list(`""`, 900_000) + "}", "request is too large"},
		{"/v3/watch", `{"create_request":{"filters":` + list("0", 1_900_000) + "}}", "larger than max"},
		{"/v2/members", `{"peerURLs":` + list(`""`, 3_000_000) + "}", "request is too large"},
	} {
		reply, err := http.Post(s.URL()+c.path, "application/json", strings.NewReader(c.body))
		harness.Fatal(t, err)
		line, _ := bufio.NewReader(reply.Body).ReadString('\n')
		harness.Fatal(t, reply.Body.Close())
		harness.Matches(t, line, c.want)
	}
}

func TestSmallJSONCallsOfUnknownLengthKeepNoTurnWhileTheyWait(t *testing.T) {
	const waiters = 400
	s := startSmall(t)
	for range waiters {
		conn, err := net.Dial("tcp", s.Addr)
		harness.Fatal(t, err)
		t.Cleanup(func() { conn.Close() })
		body := `{"name":"bA=="}`
		fmt.Fprintf(conn, "POST /v3/lock/lock HTTP/1.1\r\nHost: castd\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n", len(body), body)
	}
	c := s.Client(t)
	harness.Eventually(t, 30*time.Second, "all calls wait for the lock", func() error {
		keys, err := c.Get(harness.Context(t, time.Minute), "l/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err == nil && keys.Count < waiters {
			return harness.ErrNotYet
		}
		return err
	})
}

func TestStalledJSONRequestsEndOnlyWhenOthersNeedTheirMemory(t *testing.T) {
	s := startSmall(t)
	body := fmt.Sprintf(`{"key":"YQ==","value":%q}`, strings.Repeat("AAAA", 400_000))
	stall := func(sent int) net.Conn {
		conn, err := net.Dial("tcp", s.Addr)
		harness.Fatal(t, err)
		t.Cleanup(func() { conn.Close() })
		harness.Fatal(t, conn.SetDeadline(time.Now().Add(time.Minute)))
		fmt.Fprintf(conn, "POST /v3/kv/put HTTP/1.1\r\nHost: castd\r\nContent-Length: %d\r\n\r\n%s", len(body), body[:sent])
		return conn
	}
	status := func(conn net.Conn) int {
		reply, err := http.ReadResponse(bufio.NewReader(conn), nil)
		harness.Fatal(t, err)
		return reply.StatusCode
	}
	put := func() error {
		if reply, err := s.Request("POST", "/v3/kv/put", body); reply.Code != http.StatusOK {
			return fmt.Errorf("%v %v", reply, err)
		}
		return nil
	}
	// These have announced more than the pool, but have sent little.
	paused := []net.Conn{stall(100_000), stall(100_000), stall(100_000)}
	harness.Fatal(t, put())
	for _, conn := range paused {
		fmt.Fprint(conn, body[100_000:])
		harness.Equal(t, "status after a pause", status(conn), http.StatusOK)
	}
	first := stall(1_500_000)
	for range 4 {
		stall(1_500_000)
	}
	harness.Eventually(t, time.Minute, "the pool is full", func() error {
		if put() == nil {
			return harness.ErrNotYet
		}
		return nil
	})
	harness.Eventually(t, time.Minute, "a put is accepted", put)
	harness.Equal(t, "status of the oldest stalled request", status(first), http.StatusServiceUnavailable)
}
