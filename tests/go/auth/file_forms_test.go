package auth

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/pem"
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
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// forms generates the contents of files as different tools and editors write them.
type forms struct{ *rand.Rand }

func (f forms) pick(choices ...string) string { return harness.Pick(f.Rand, choices...) }

func (f forms) block(label string, der []byte) string {
	lines := []string{"-----BEGIN " + label + "-----"}
	lines = append(lines, harness.Pick(f.Rand, nil, nil, []string{""}, []string{"Comment: a-b"}, []string{"A: 1", "B:", ""})...)
	indent := f.pick("", "", "  ", "\t")
	for line := range slices.Chunk(base64.StdEncoding.AppendEncode(nil, der), harness.Pick(f.Rand, 64, 76, 61, 10_000)) {
		lines = append(lines, indent+string(line))
	}
	return strings.Join(append(lines, "-----END "+label+"-----", ""), f.pick("\n", "\n", "\r\n", " \t\n"))
}

// file joins blocks, with text and damaged blocks around them.
func (f forms) file(blocks ...string) []byte {
	text := ""
	for _, block := range append(blocks, "") {
		text += f.pick("", "", "\n", "Bag Attributes\n    friendlyName: caf\xe9\n", "\xef\xbb\xbf# comment\n",
			"-----BEGIN CERTIFICATE-----\nAAAA\n", "-----BEGIN PRIVATE KEY-----\n!\n-----END PRIVATE KEY-----\n",
			"-----BEGIN CERTIFICATE-----\nAAAA\n-----END KEY-----\n", "-----BEGIN X\n") + block
	}
	return []byte(strings.TrimRight(text, f.pick("", "\r\n")))
}

func fieldsOf(sequence []byte) (fields []asn1.RawValue) {
	must(asn1.Unmarshal(sequence, &fields))
	return fields
}

func tagged(number int, contents []byte) asn1.RawValue {
	return asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: number, IsCompound: true, Bytes: contents}
}

func (f forms) privateKey(key crypto.Signer) string {
	pkcs8 := fieldsOf(must(x509.MarshalPKCS8PrivateKey(key)))
	// Windows adds the key's usage as an attribute.
	usage := tagged(0, []byte("\x30\x0b\x06\x03\x55\x1d\x0f\x31\x04\x03\x02\x00\x80"))
	choices := [][]asn1.RawValue{pkcs8, append(pkcs8[:3:3], usage)}
	switch key := key.(type) {
	case *rsa.PrivateKey:
		choices = append(choices, fieldsOf(x509.MarshalPKCS1PrivateKey(key)))
	case *ecdsa.PrivateKey:
		sec1 := fieldsOf(must(x509.MarshalECPrivateKey(key)))
		padded := asn1.RawValue{Tag: asn1.TagOctetString, Bytes: append([]byte{0}, sec1[1].Bytes...)}
		point := elliptic.MarshalCompressed(key.Curve, key.X, key.Y)
		compressed := tagged(1, must(asn1.Marshal(asn1.BitString{Bytes: point, BitLength: 8 * len(point)})))
		sec1 = harness.Pick(f.Rand, sec1, sec1[:3], append(sec1[:3:3], compressed), []asn1.RawValue{sec1[0], padded, sec1[2], sec1[3]})
		wrapped := asn1.RawValue{Tag: asn1.TagOctetString, Bytes: must(asn1.Marshal(sec1))}
		choices = append(choices, sec1, sec1, append(pkcs8[:2:2], wrapped))
	case ed25519.PrivateKey:
		// Version 2 of PKCS #8 includes the public key.
		public := asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: 1, Bytes: append([]byte{0}, key[32:]...)}
		choices = append(choices, []asn1.RawValue{{Tag: asn1.TagInteger, Bytes: []byte{1}}, pkcs8[1], pkcs8[2], public})
	}
	der := must(asn1.Marshal(harness.Pick(f.Rand, choices...)))
	if _, isRSA := key.(*rsa.PrivateKey); !isRSA {
		der = append(der, f.pick("", "", "\x00")...)
	}
	return f.block(f.pick("", "RSA ", "EC ", "ED25519 ")+"PRIVATE KEY", der)
}

func (f forms) publicKey(key crypto.Signer) string {
	choices := [][]byte{must(x509.MarshalPKIXPublicKey(key.Public()))}
	switch key := key.(type) {
	case *rsa.PrivateKey:
		choices = append(choices, selfSigned(key), x509.MarshalPKCS1PublicKey(&key.PublicKey))
	case *ecdsa.PrivateKey:
		choices = append(choices, selfSigned(key))
	}
	return f.block(f.pick("PUBLIC KEY", "RSA PUBLIC KEY", "CERTIFICATE", "KEY"), harness.Pick(f.Rand, choices...))
}

func selfSigned(key crypto.Signer) []byte {
	template := &x509.Certificate{NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), IPAddresses: []net.IP{{127, 0, 0, 1}}}
	return must(x509.CreateCertificate(cryptorand.Reader, template, template, key.Public(), key))
}

func TestFormsOfKeyAndCertificateFilesAreReadAsByEtcd(t *testing.T) {
	t.Parallel()
	c, foreign := newCertificates(t), newCertificates(t)
	list := must(os.ReadFile(must(c.authority.Revoke(c.nobody))))
	caOf := func(c certificates) []byte {
		block, _ := pem.Decode(must(os.ReadFile(c.authority.CAFile)))
		return block.Bytes
	}
	methods, keys := []string{"RS256", "ES256", "ES384", "ES512", "EdDSA"}, map[string]crypto.Signer{}
	for _, method := range methods {
		keys[method] = newJWTKey(method).signer.(crypto.Signer)
	}
	// The directory of a seed has a "=" in its name, which --auth-token cannot express.
	parent := t
	harness.EachSeed(t, harness.ShortOrFull(7, 14), func(t *testing.T, random *rand.Rand) {
		f, etcd := forms{random}, "3.7"
		method, key := f.pick(methods...), keys[f.pick(methods...)]
		own := selfSigned(key)
		certificate, private, other := f.block("CERTIFICATE", own), f.privateKey(key), f.block("CERTIFICATE", caOf(foreign))
		commentedOut := f.pick("#", " ") + other
		files := map[string][]byte{
			"cert-file":       f.file(f.pick("", private), certificate, f.pick("", other)),
			"key-file":        f.file(f.pick("", certificate, f.block("EC PARAMETERS", []byte{6, 1, 1})), private),
			"trusted-ca-file": f.file(f.pick("", other, commentedOut), f.block(f.pick("", "X509 ", "TRUSTED ")+"CERTIFICATE", caOf(c))),
			"client-crl-file": slices.Concat(list, []byte(f.pick("", "\n"))),
		}
		if method[:2] == "ES" && f.Intn(3) == 0 {
			// Later versions of etcd read only DER.
			etcd, files["client-crl-file"] = "3.5", []byte(f.block("X509 CRL", list))
		}
		isBroken := f.Intn(8) == 0
		if isBroken {
			files[f.pick("cert-file", "key-file")] = harness.Pick(random, nil, own, []byte(other))
		}
		signer, verifier := f.file(f.privateKey(keys[method])), f.file(f.publicKey(keys[method]))
		pair := harness.Pick(random, [2][]byte{signer, verifier}, [2][]byte{signer, {}}, [2][]byte{{}, verifier})
		flags := append([]string{jwtFlag(parent, method, pair[0], pair[1])}, harness.FastFlags...)
		for name, contents := range files {
			path := filepath.Join(t.TempDir(), name)
			harness.Fatal(t, os.WriteFile(path, contents, 0o600))
			flags = append(flags, "--"+name+"="+path)
		}
		outcome := func(binary string) string {
			addr := harness.FreeAddr()
			s, err := harness.TryStart(t, binary, append(flags, "--listen-client-urls=http://$ADDR,https://"+addr)...)
			if err != nil {
				t.Log(err)
				return "no TLS"
			}
			var served []bool
			for _, client := range []harness.KeyPair{c.alice, c.nobody, foreign.alice} {
				config := c.config(t, client)
				config.RootCAs.AddCert(must(x509.ParseCertificate(own)))
				conn := must(grpc.NewClient(addr, grpc.WithTransportCredentials(credentials.NewTLS(config))))
				_, err := pb.NewKVClient(conn).Range(harness.Context(t, testTimeout), get("a"))
				conn.Close()
				served = append(served, err == nil)
			}
			if !slices.Contains(served, true) {
				// etcd serves its plain listener for a moment before it exits.
				return "no TLS"
			}
			s.EnableAuth(t)
			return fmt.Sprint(served, useToken(t, s, signToken(method, method, keys[method], rootClaims(""))))
		}
		got, want := outcome(harness.Binary()), outcome(harness.Etcd(t, etcd))
		harness.Equal(t, "etcd refuses the files", want == "no TLS", isBroken)
		if got != want {
			t.Errorf("got %s, want %s, with %q and the JWT keys %q", got, want, files, pair)
		}
	})
}

func TestEmptyJWTSecretStopsTheStart(t *testing.T) {
	t.Parallel()
	if _, err := harness.TryStart(t, harness.Binary(), jwtFlag(t, "HS256", []byte{}, nil)); err == nil {
		t.Error("the server has started, and anyone can sign its tokens")
	}
}
