// Package certchains presents generated certificate chains to a member. Go's crypto/x509 decides
// which chains the member must accept.
package certchains

import (
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"math/rand"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

const (
	testTimeout     = 60 * time.Second
	chainsPerMember = 200
)

func TestMain(m *testing.M) { harness.Main(m) }

func TestGeneratedChainsAreJudgedAsByGo(t *testing.T) {
	harness.EachSeed(t, harness.ShortOrFull(1, 3), func(t *testing.T, random *rand.Rand) {
		hosts := allowed{hosts: []string{harness.Pick(random, "pod.db", "POD.DB."), "*.db.test", harness.Pick(random, "a.pod.db", "[::1]", "-a.pod.db")}}
		testChains(t, random, allowed{}, allowed{})
		testChains(t, random, hosts, hosts)
		testChains(t, random, allowed{}, allowed{commonNames: []string{"root", "rööt"}})
	})
}

func testChains(t *testing.T, random *rand.Rand, clients, peers allowed) {
	chains := make([]chain, chainsPerMember)
	for i := range chains {
		chains[i] = generate(random, i)
	}
	m := startMember(t, chains, slices.Concat(clients.flags("client"), peers.flags("peer")))

	incoming := x509.VerifyOptions{Roots: m.roots, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
	compare(t, "client", chains, presentAll(t, m.clientAddr, chains), incoming, clients)
	compare(t, "incoming peer", chains, presentAll(t, m.peerAddr, chains), incoming, peers)
	outgoing := x509.VerifyOptions{Roots: m.roots, DNSName: "127.0.0.1"}
	compare(t, "dialled peer", chains, serveAll(t, m.flags, chains), outgoing, peers)
}

// Forty CAs that have all signed each other form more paths than a member could ever try.
func TestChainWithCountlessPathsIsRefusedInTime(t *testing.T) {
	g := &generator{Rand: rand.New(rand.NewSource(1))}
	g.addValidChain(3)
	leaf, ca, root := g.all[0], g.all[1], g.all[2]
	valid := chain{trusted: [][]byte{root.encode()}}
	valid.presented = tls.Certificate{Certificate: [][]byte{leaf.encode(), ca.encode()}, PrivateKey: leaf.key}
	looped := chain{presented: tls.Certificate{Certificate: [][]byte{leaf.encode()}, PrivateKey: leaf.key}}
	ca.issuer = ca
	for i := range 40 {
		ca.set(alternativeNames, false, sequence(text(dnsTag, fmt.Sprint("ca", i))))
		looped.presented.Certificate = append(looped.presented.Certificate, ca.encode())
	}
	chains := []chain{looped, valid}
	results := presentAll(t, startMember(t, chains, nil).clientAddr, chains)
	harness.Equal(t, "refused", results[0] != nil && !os.IsTimeout(results[0]), true)
	harness.Fatal(t, results[1])
}

// allowed has the names that a certificate needs one of.
type allowed struct{ commonNames, hosts []string }

func (a allowed) flags(kind string) []string {
	switch {
	case a.commonNames != nil:
		return []string{"--" + kind + "-cert-allowed-cn=" + strings.Join(a.commonNames, ",")}
	case a.hosts != nil:
		return []string{"--" + kind + "-cert-allowed-hostname=" + strings.Join(a.hosts, ",")}
	}
	return nil
}

func (a allowed) includes(leaf *x509.Certificate) bool {
	return a.commonNames == nil && a.hosts == nil || slices.Contains(a.commonNames, leaf.Subject.CommonName) ||
		slices.ContainsFunc(a.hosts, func(host string) bool { return leaf.VerifyHostname(host) == nil })
}

// judge returns the reason for which Go refuses a chain.
func judge(c chain, options x509.VerifyOptions, names allowed) error {
	options.Intermediates = x509.NewCertPool()
	for _, encoded := range c.presented.Certificate[1:] {
		parsed, err := x509.ParseCertificate(encoded)
		if err != nil {
			return err
		}
		options.Intermediates.AddCert(parsed)
	}
	leaf, err := x509.ParseCertificate(c.presented.Certificate[0])
	if err != nil {
		return err
	}
	key := c.presented.PrivateKey.(crypto.Signer).Public().(interface{ Equal(crypto.PublicKey) bool })
	if !key.Equal(leaf.PublicKey) {
		return errors.New("the private key is of another certificate")
	}
	if _, err = leaf.Verify(options); err == nil && !names.includes(leaf) {
		return errors.New("the name is not allowed")
	}
	return err
}

func compare(t *testing.T, role string, chains []chain, results []error, options x509.VerifyOptions, names allowed) {
	accepted, stricter := 0, 0
	for i, c := range chains {
		switch got, want := results[i], judge(c, options, names); {
		case got == nil && want == nil:
			accepted++
		case want == nil && c.mayBeRefused:
			stricter++
		case got == nil || want == nil:
			if !t.Failed() {
				t.Logf("presented:\n%strusted:\n%s", toPEM(c.presented.Certificate...), toPEM(c.trusted...))
			}
			t.Errorf("%s %d, %s, changed %q: member: %v; Go: %v", role, i, tls.VersionName(c.tlsVersion), c.changes, got, want)
		}
	}
	t.Logf("%s %+v: %d of %d accepted, %d refused as documented", role, names, accepted, len(chains), stricter)
	if accepted < len(chains)/20 {
		t.Errorf("%s: too few chains are valid to test anything", role)
	}
}

func toPEM(certificates ...[]byte) (all []byte) {
	for _, encoded := range certificates {
		all = append(all, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: encoded})...)
	}
	return all
}

type member struct {
	clientAddr, peerAddr string
	roots                *x509.CertPool
	// flags are the TLS settings.
	flags []string
}

// startMember starts a member that trusts the roots of all chains.
func startMember(t *testing.T, chains []chain, flags []string) member {
	m := member{clientAddr: harness.FreeAddr(), peerAddr: harness.FreeAddr(), roots: x509.NewCertPool()}
	var wellFormed, all []byte
	for _, c := range chains {
		for _, root := range c.trusted {
			all = append(all, toPEM(root)...)
			if m.roots.AppendCertsFromPEM(toPEM(root)) {
				wellFormed = append(wellFormed, toPEM(root)...)
			}
		}
	}
	caFile := filepath.Join(t.TempDir(), "trusted.pem")
	harness.Fatal(t, os.WriteFile(caFile, wellFormed, 0o600))
	own := must(must(harness.NewAuthority(t.TempDir())).Issue("member", nil))
	// The check of a peer's address would look up the generated names in the DNS.
	m.flags = append(flags, "--peer-skip-client-san-verification")
	for _, prefix := range []string{"--", "--peer-"} {
		m.flags = append(m.flags, prefix+"cert-file="+own.CertFile, prefix+"key-file="+own.KeyFile, prefix+"trusted-ca-file="+caFile)
	}
	listeners := []string{"--listen-client-urls=http://$ADDR,https://" + m.clientAddr, "--listen-peer-urls=https://" + m.peerAddr}
	if harness.StartAlone(t, append(listeners, m.flags...)...).IsCastd() {
		// etcd does not start with a malformed CA. castd must skip it.
		harness.Fatal(t, os.WriteFile(caFile, all, 0o600))
	}
	return m
}

// presentAll makes one request with each chain.
func presentAll(t *testing.T, addr string, chains []chain) (results []error) {
	for _, c := range chains {
		socket, err := net.DialTimeout("tcp", addr, testTimeout)
		harness.Fatal(t, err)
		harness.Fatal(t, socket.SetDeadline(time.Now().Add(testTimeout)))
		conn := tls.Client(socket, &tls.Config{
			InsecureSkipVerify: true, MaxVersion: c.tlsVersion,
			GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &c.presented, nil },
		})
		// With TLS 1.3, a client learns of a rejection when it reads.
		if _, err = conn.Write([]byte("GET /version HTTP/1.1\r\nHost: x\r\n\r\n")); err == nil {
			_, err = conn.Read(make([]byte, 1))
		}
		results = append(results, err)
		reset(socket)
	}
	return results
}

// serveAll lets a member join a cluster with one mock peer for each chain. The member asks all
// peers for the member list, one after the other, because none responds.
func serveAll(t *testing.T, flags []string, chains []chain) []error {
	joiner := harness.PrepareCluster(t, 1, flags...).Members[0]
	cluster := joiner.Name + "=" + joiner.PeerURL()
	results, done := make([]error, len(chains)), make(chan struct{}, len(chains))
	for i, c := range chains {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		harness.Fatal(t, err)
		defer listener.Close()
		cluster += fmt.Sprintf(",mock%d=https://%s", i, listener.Addr())
		go func() {
			socket, err := listener.Accept()
			if err != nil {
				return
			}
			defer reset(socket)
			conn := tls.Server(socket, &tls.Config{Certificates: []tls.Certificate{c.presented}, MaxVersion: c.tlsVersion})
			_, results[i] = conn.Read(make([]byte, 1))
			done <- struct{}{}
		}()
	}
	joiner.SetBootstrapFlags("--initial-cluster="+cluster, "--initial-cluster-state=existing")
	joiner.Launch(t)
	for count := range chains {
		select {
		case <-done:
		case <-time.After(testTimeout):
			t.Fatalf("only %d of %d peers were dialled", count, len(chains))
		}
	}
	return results
}

// reset closes a connection without TIME_WAIT, in which a long run would use up the ports.
func reset(socket net.Conn) {
	_ = socket.(*net.TCPConn).SetLinger(0)
	_ = socket.Close()
}
