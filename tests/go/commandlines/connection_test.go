package commandlines

import (
	"context"
	"net"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"castd.test/conformance/harness"
)

func TestEndpointsOfEtcdctlWork(t *testing.T) {
	t.Parallel()
	shell := harness.NewShell(t, append(certificates(t),
		"PLAIN="+harness.FreeAddr(), "SECURE="+harness.FreeAddr(), "PEER="+harness.FreeAddr(), "DOWN="+harness.FreeAddr())...)
	shell.Start(t, `exec etcd --listen-peer-urls http://$PEER --advertise-client-urls http://$PLAIN --cert-file $CERT --key-file $KEY \
		--listen-client-urls http://$PLAIN,https://$SECURE,unix://plain:1,unixs://localhost:2,unixs://other:3`)
	shell.WaitFor(t, `etcdctl --endpoints $PLAIN put k v`)
	for _, flags := range []string{
		`unix:plain:1`, `unix://plain:1`, `unix:$PWD/plain:1`, `unix://$PWD/plain:1`, `unix:./plain:1`,
		`unixs:localhost:2 --cacert $CA`, `unixs://localhost:2 --cacert $CA`, `unixs://$PWD/localhost:2 --cacert $CA`,
		`unixs://other:3 --insecure-skip-tls-verify`,
		`HTTP://$PLAIN`, `"http://user@$PLAIN?query"`, `$PLAIN,`, `\"$PLAIN\",\"$DOWN\"`, `"$DOWN, $PLAIN"`, `$PLAIN --endpoints $DOWN`,
		`https://$DOWN,https://$SECURE --cacert $CA --dial-timeout=0s`, `$SECURE,$SECURE --cacert $CA --dial-timeout=1ns`,
		`$PLAIN --user name:secret --password= --dial-timeout=1m`,
	} {
		t.Run(flags, func(t *testing.T) {
			for _, tool := range []string{harness.Reference(t, "etcdctl-3.7"), "etcdctl"} {
				harness.Equal(t, tool, shell.Run(t, tool+" --endpoints "+flags+" get k").Stdout, "k\nv\n")
			}
		})
	}
	wrongName := `! etcdctl --endpoints unixs://other:3 --cacert $CA --command-timeout 300ms get k 2>errors`
	shell.WaitFor(t, wrongName+` && grep 'invalid peer certificate' errors`)
}

// mockMember refuses the first writes, as a member does while its roles change, and agrees to all downgrades.
type mockMember struct {
	pb.UnimplementedKVServer
	pb.UnimplementedMaintenanceServer
	puts atomic.Int32
}

func (m *mockMember) Put(context.Context, *pb.PutRequest) (*pb.PutResponse, error) {
	if m.puts.Add(1) <= 3 {
		return nil, rpctypes.ErrGRPCAuthOldRevision
	}
	return &pb.PutResponse{}, nil
}

func (m *mockMember) Downgrade(_ context.Context, request *pb.DowngradeRequest) (*pb.DowngradeResponse, error) {
	return &pb.DowngradeResponse{Header: &pb.ResponseHeader{MemberId: 26}, Version: request.Action.String() + request.Version}, nil
}

func startMock(t *testing.T) *harness.Shell {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	server, member := grpc.NewServer(), &mockMember{}
	pb.RegisterKVServer(server, member)
	pb.RegisterMaintenanceServer(server, member)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return harness.NewShell(t, "ETCDCTL_ENDPOINTS="+listener.Addr().String())
}

func TestOldAuthRevisionIsRetriedUnlessTheTokenIsFixed(t *testing.T) {
	t.Parallel()
	for _, tool := range []string{harness.Reference(t, "etcdctl-3.7"), "etcdctl"} {
		shell := startMock(t)
		wantText(t, shell.Try(t, tool+" put k v --auth-jwt-token fixed").Stderr, "Error: etcdserver: revision of auth store is old")
		harness.Equal(t, tool, shell.Run(t, tool+" put k v").Stdout, "OK\n")
	}
}

func TestDowngradePrintsWhatEtcdctlPrints(t *testing.T) {
	t.Parallel()
	shell := startMock(t)
	for _, args := range []string{"validate 3.6", "enable 3.6", "cancel", "validate", "enable ''", "enable 3.6 3.5",
		"cancel -w json", "cancel -w json --hex", "cancel -w fields", "cancel -w table", "enable 3.6 -w protobuf"} {
		harness.Equal(t, args, shell.Try(t, "etcdctl downgrade "+args), shell.Try(t, harness.Reference(t, "etcdctl-3.7")+" downgrade "+args))
	}
}

func TestVersion2OfTheAPIGetsAWarning(t *testing.T) {
	t.Parallel()
	shell := startMock(t)
	for _, command := range []string{"get /key", "cluster-health"} {
		wantText(t, shell.Try(t, "ETCDCTL_API=2 etcdctl "+command).Stderr, "use etcdctl 3.4 or 3.5")
	}
	harness.Equal(t, "errors", shell.Run(t, "ETCDCTL_API=3 etcdctl version").Stderr, "")
}

func TestVersionBeginsWithTheLineOfEtcd(t *testing.T) {
	t.Parallel()
	startMock(t).Run(t, `for tool in etcdctl etcdutl; do $tool version | sed -n 1p | grep "^$tool version: 3"; done`)
}

func TestRestoredLogDirectoryIsPrivate(t *testing.T) {
	t.Parallel()
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+harness.StartAlone(t).Addr)
	shell.Run(t, "etcdctl snapshot save s.db && etcdutl snapshot restore s.db --data-dir d --wal-dir w")
	harness.Equal(t, "mode", shell.Run(t, "stat -c%a w").Stdout, "700\n")
}
