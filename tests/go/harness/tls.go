package harness

import (
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"sync"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// TLSEnv is the variable that makes all servers use TLS, and all clients a certificate.
const TLSEnv = "CASTD_TLS"

// Security is how the servers and clients of this test run are protected.
type Security struct {
	// Scheme is http or https.
	Scheme string
	// CAFile, CertFile and KeyFile are the client's files, if TLS is used.
	CAFile, CertFile, KeyFile string

	dir string
	// config is nil without TLS.
	config     *tls.Config
	flags      []string
	proxyFlags []string
}

var security = sync.OnceValue(func() *Security {
	if os.Getenv(TLSEnv) == "" {
		return &Security{Scheme: "http"}
	}
	s, err := newSecurity()
	if err != nil {
		panic(err)
	}
	return s
})

// CurrentSecurity returns how the servers and clients of this test run are protected.
func CurrentSecurity() *Security { return security() }

func newSecurity() (*Security, error) {
	dir, err := os.MkdirTemp("", "conformance-tls-")
	if err != nil {
		return nil, err
	}
	authority, err := NewAuthority(dir)
	if err != nil {
		return nil, err
	}
	server, err := authority.Issue("server", addNetworkHosts)
	if err != nil {
		return nil, err
	}
	client, err := authority.Issue("client", nil)
	if err != nil {
		return nil, err
	}
	// A proxy refuses a certificate that names a user.
	proxy, err := authority.Issue("proxy", func(c *x509.Certificate) { c.Subject.CommonName = "" })
	if err != nil {
		return nil, err
	}
	config, err := authority.ClientConfig(client)
	if err != nil {
		return nil, err
	}
	return &Security{
		Scheme: "https",
		CAFile: authority.CAFile, CertFile: client.CertFile, KeyFile: client.KeyFile,
		dir: dir, config: config,
		proxyFlags: []string{
			"--cert-file=" + server.CertFile, "--key-file=" + server.KeyFile, "--trusted-ca-file=" + authority.CAFile,
			"--cert=" + proxy.CertFile, "--key=" + proxy.KeyFile, "--cacert=" + authority.CAFile,
		},
		flags: []string{
			"--cert-file=" + server.CertFile, "--key-file=" + server.KeyFile,
			"--trusted-ca-file=" + authority.CAFile, "--client-cert-auth",
			"--peer-cert-file=" + server.CertFile, "--peer-key-file=" + server.KeyFile,
			"--peer-trusted-ca-file=" + authority.CAFile, "--peer-client-cert-auth",
		},
	}, nil
}

func (s *Security) credentials() credentials.TransportCredentials {
	if s.config == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(s.config)
}

// ClientConfig returns the TLS settings of a client; nil without TLS.
func (s *Security) ClientConfig() *tls.Config { return s.config.Clone() }

// HTTPClient returns a client for the servers' HTTP endpoints.
func (s *Security) HTTPClient() *http.Client {
	if s.config == nil {
		return http.DefaultClient
	}
	return &http.Client{Transport: &http.Transport{TLSClientConfig: s.config}}
}

func (s *Security) remove() {
	if s.dir != "" {
		_ = os.RemoveAll(s.dir)
	}
}

// variables are those of castctl.
func (s *Security) variables() []string {
	return []string{"ETCDCTL_CACERT=" + s.CAFile, "ETCDCTL_CERT=" + s.CertFile, "ETCDCTL_KEY=" + s.KeyFile}
}
