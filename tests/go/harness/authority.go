package harness

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

// Authority issues certificates for tests.
type Authority struct {
	// CAFile is the path of its own certificate.
	CAFile string

	dir    string
	cert   *x509.Certificate
	key    *ecdsa.PrivateKey
	issued int64
}

// KeyPair is a certificate and the paths of its files.
type KeyPair struct {
	CertFile, KeyFile string
	Cert              *x509.Certificate
}

// NewAuthority creates an authority with its files in dir.
func NewAuthority(dir string) (*Authority, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	a := &Authority{CAFile: filepath.Join(dir, "ca.pem"), dir: dir, key: key}
	a.cert = template("test CA", 1)
	a.cert.IsCA = true
	a.cert.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageCRLSign
	a.cert.ExtKeyUsage = nil
	der, err := x509.CreateCertificate(rand.Reader, a.cert, a.cert, key.Public(), key)
	if err != nil {
		return nil, err
	}
	a.issued = 1
	return a, writePEM(a.CAFile, "CERTIFICATE", der)
}

func template(name string, serial int64) *x509.Certificate {
	return &x509.Certificate{
		SerialNumber:          big.NewInt(serial),
		Subject:               pkix.Name{CommonName: name},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(1, 0, 0),
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
		IPAddresses:           []net.IP{net.IPv4(127, 0, 0, 1)},
		DNSNames:              []string{"localhost"},
	}
}

// Issue creates a certificate for servers and clients on loopback. Its files have the
// common name; change may alter it.
func (a *Authority) Issue(name string, change func(*x509.Certificate)) (KeyPair, error) {
	a.issued++
	cert := template(name, a.issued)
	if change != nil {
		change(cert)
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return KeyPair{}, err
	}
	der, err := x509.CreateCertificate(rand.Reader, cert, a.cert, key.Public(), a.key)
	if err != nil {
		return KeyPair{}, err
	}
	keyDER, err := x509.MarshalECPrivateKey(key)
	if err != nil {
		return KeyPair{}, err
	}
	pair := KeyPair{filepath.Join(a.dir, name+".pem"), filepath.Join(a.dir, name+"-key.pem"), cert}
	if err := writePEM(pair.CertFile, "CERTIFICATE", der); err != nil {
		return KeyPair{}, err
	}
	return pair, writePEM(pair.KeyFile, "EC PRIVATE KEY", keyDER)
}

// Revoke writes a revocation list with these certificates and returns its path.
func (a *Authority) Revoke(revoked ...KeyPair) (string, error) {
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().Add(time.Hour)}
	for _, pair := range revoked {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: pair.Cert.SerialNumber, RevocationTime: time.Now()})
	}
	issuer := *a.cert
	issuer.SubjectKeyId = []byte{1}
	der, err := x509.CreateRevocationList(rand.Reader, list, &issuer, a.key)
	if err != nil {
		return "", err
	}
	path := filepath.Join(a.dir, "revoked.crl")
	return path, os.WriteFile(path, der, 0o600)
}

// ClientConfig returns the settings of a client that trusts the authority.
func (a *Authority) ClientConfig(own ...KeyPair) (*tls.Config, error) {
	roots := x509.NewCertPool()
	pemBytes, err := os.ReadFile(a.CAFile)
	if err != nil {
		return nil, err
	}
	if !roots.AppendCertsFromPEM(pemBytes) {
		return nil, fmt.Errorf("no certificate in %s", a.CAFile)
	}
	config := &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS12}
	for _, pair := range own {
		loaded, err := tls.LoadX509KeyPair(pair.CertFile, pair.KeyFile)
		if err != nil {
			return nil, err
		}
		config.Certificates = append(config.Certificates, loaded)
	}
	return config, nil
}

// writePEM replaces a file at once, as tools that renew certificates do.
func writePEM(path, kind string, der []byte) error {
	text := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
	if err := os.WriteFile(path+".new", text, 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}
