package auth

import (
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// node is a control plane node. All nodes share this machine.
type node struct {
	name, ip, clientPort, peerURL, metricsURL string
}

func newNode(i int) node {
	port := func() string {
		_, port, _ := net.SplitHostPort(harness.FreeAddr())
		return port
	}
	ip := fmt.Sprintf("127.0.0.%d", i+1)
	return node{fmt.Sprintf("node%d", i), ip, port(), "https://" + ip + ":" + port(), "http://127.0.0.1:" + port()}
}

func (n node) clientURL() string { return "https://" + n.ip + ":" + n.clientPort }

// start runs the server with the flags of the static pod that kubeadm creates.
func (n node) start(t *testing.T, pki certificates, initialCluster string, more ...string) {
	t.Helper()
	dir := t.TempDir()
	log, err := os.Create(filepath.Join(dir, "log"))
	harness.Fatal(t, err)
	defer log.Close()
	cmd := exec.Command(harness.Binary(), append([]string{
		"--advertise-client-urls=" + n.clientURL(),
		"--cert-file=" + pki.server.CertFile,
		"--client-cert-auth=true",
		"--data-dir=" + filepath.Join(dir, "etcd"),
		"--feature-gates=InitialCorruptCheck=true",
		"--initial-advertise-peer-urls=" + n.peerURL,
		"--initial-cluster=" + initialCluster,
		"--key-file=" + pki.server.KeyFile,
		"--listen-client-urls=https://127.0.0.1:" + n.clientPort + "," + n.clientURL(),
		"--listen-metrics-urls=" + n.metricsURL,
		"--listen-peer-urls=" + n.peerURL,
		"--name=" + n.name,
		"--peer-cert-file=" + pki.server.CertFile,
		"--peer-client-cert-auth=true",
		"--peer-key-file=" + pki.server.KeyFile,
		"--peer-trusted-ca-file=" + pki.authority.CAFile,
		"--snapshot-count=10000",
		"--trusted-ca-file=" + pki.authority.CAFile,
		"--watch-progress-notify-interval=5s",
	}, more...)...)
	cmd.Stderr = log
	harness.Fatal(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
		if text, err := os.ReadFile(log.Name()); t.Failed() && err == nil {
			t.Logf("log of %s:\n%s", n.name, text)
		}
	})
}

// waitReady waits until the probes of the static pod succeed.
func (n node) waitReady(t *testing.T) {
	t.Helper()
	for _, path := range []string{"/livez", "/readyz", "/health?exclude=NOSPACE&serializable=true"} {
		harness.Eventually(t, testTimeout, n.name+" answers "+path, func() error {
			reply, err := http.Get(n.metricsURL + path)
			if err != nil {
				return err
			}
			defer reply.Body.Close()
			if reply.StatusCode != http.StatusOK {
				return fmt.Errorf("status %d", reply.StatusCode)
			}
			return nil
		})
	}
}

// client connects as kube-apiserver and kubeadm do.
func (n node) client(t *testing.T, pki certificates) *clientv3.Client {
	t.Helper()
	info := transport.TLSInfo{CertFile: pki.alice.CertFile, KeyFile: pki.alice.KeyFile, TrustedCAFile: pki.authority.CAFile}
	config, err := info.ClientConfig()
	harness.Fatal(t, err)
	client, err := clientv3.New(clientv3.Config{
		Endpoints:            []string{"https://127.0.0.1:" + n.clientPort},
		TLS:                  config,
		DialTimeout:          20 * time.Second,
		DialKeepAliveTime:    30 * time.Second,
		DialKeepAliveTimeout: 10 * time.Second,
	})
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// kubeadm starts one member, and adds the others as learners that it promotes.
func TestThreeMembersStartWithFlagsOfKubeadm(t *testing.T) {
	t.Parallel()
	pki := newCertificates(t)
	nodes := []node{newNode(1), newNode(2), newNode(3)}
	pki.server = pki.issue(t, "server", func(cert *x509.Certificate) {
		for _, n := range nodes {
			cert.IPAddresses = append(cert.IPAddresses, net.ParseIP(n.ip))
		}
	})
	first := nodes[0]
	first.start(t, pki, first.name+"="+first.peerURL)
	first.waitReady(t)
	client := first.client(t, pki)
	ctx := harness.Context(t, 2*testTimeout)
	_, err := client.Put(ctx, "/registry/a", "1")
	harness.Fatal(t, err)

	names := map[string]string{first.peerURL: first.name}
	for _, n := range nodes[1:] {
		names[n.peerURL] = n.name
		var added *clientv3.MemberAddResponse
		harness.Eventually(t, testTimeout, n.name+" is added", func() (err error) {
			added, err = client.MemberAddAsLearner(ctx, []string{n.peerURL})
			return err
		})
		var cluster []string
		for _, member := range added.Members {
			cluster = append(cluster, names[member.PeerURLs[0]]+"="+member.PeerURLs[0])
		}
		n.start(t, pki, strings.Join(cluster, ","), "--initial-cluster-state=existing")
		harness.Eventually(t, testTimeout, n.name+" is promoted", func() error {
			_, err := client.MemberPromote(ctx, added.Member.ID)
			return err
		})
		n.waitReady(t)
		got, err := n.client(t, pki).Get(ctx, "/registry/a")
		harness.Fatal(t, err)
		if len(got.Kvs) != 1 {
			t.Fatalf("%s returns %v", n.name, got)
		}
	}
	members, err := client.MemberList(ctx)
	harness.Fatal(t, err)
	for _, member := range members.Members {
		if member.IsLearner || len(member.ClientURLs) == 0 {
			t.Errorf("not a complete member: %v", (*pb.Member)(member))
		}
	}
	if len(members.Members) != len(nodes) {
		t.Errorf("%d members", len(members.Members))
	}
}
