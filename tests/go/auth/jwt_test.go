package auth

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	"github.com/golang-jwt/jwt/v5"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const invalidToken = "etcdserver: invalid auth token"

var jwtMethods = strings.Fields("HS256 HS384 HS512 RS256 RS384 RS512 PS256 PS384 PS512 ES256 ES384 ES512 EdDSA")

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// jwtKey is a signing key and the contents of its files.
type jwtKey struct {
	signer          any
	private, public []byte
}

func toPEM(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}

// newJWTKey uses PKCS #1 or SEC 1 for the methods with SHA-384, and PKCS #8 for the others.
func newJWTKey(method string) jwtKey {
	var key crypto.Signer
	switch method[:2] {
	case "HS":
		secret := []byte(rand.Text() + "\n")
		return jwtKey{signer: secret, private: secret}
	case "ES":
		curves := map[string]elliptic.Curve{"ES256": elliptic.P256(), "ES384": elliptic.P384(), "ES512": elliptic.P521()}
		key = must(ecdsa.GenerateKey(curves[method], rand.Reader))
	case "Ed":
		_, key, _ = ed25519.GenerateKey(nil)
	default:
		key = must(rsa.GenerateKey(rand.Reader, 2048))
	}
	private := toPEM("PRIVATE KEY", must(x509.MarshalPKCS8PrivateKey(key)))
	switch method {
	case "RS384", "PS384":
		private = toPEM("RSA PRIVATE KEY", x509.MarshalPKCS1PrivateKey(key.(*rsa.PrivateKey)))
	case "ES384":
		private = toPEM("EC PRIVATE KEY", must(x509.MarshalECPrivateKey(key.(*ecdsa.PrivateKey))))
	}
	return jwtKey{key, private, toPEM("PUBLIC KEY", must(x509.MarshalPKIXPublicKey(key.Public())))}
}

func jwtFlag(t *testing.T, method string, private, public []byte) string {
	flag := "--auth-token=jwt,ttl=1h,sign-method=" + method
	for option, contents := range map[string][]byte{"priv-key": private, "pub-key": public} {
		if contents != nil {
			path := filepath.Join(t.TempDir(), option)
			harness.Fatal(t, os.WriteFile(path, contents, 0o600))
			flag += "," + option + "=" + path
		}
	}
	return flag
}

func encodePart(part string) string { return base64.RawURLEncoding.EncodeToString([]byte(part)) }

// signToken signs with method, whatever algorithm the header names.
func signToken(named, method string, key any, claims string) string {
	message := encodePart(`{"alg":"`+named+`"}`) + "." + encodePart(claims)
	return message + "." + encodePart(string(must(jwt.GetSigningMethod(method).Sign(message, key))))
}

func rootClaims(more string) string { return `{"username":"root","revision":100` + more + "}" }

// useToken returns the error text of a put; empty if it succeeds.
func useToken(t *testing.T, s *harness.Server, token string) string {
	_, err := pb.NewKVClient(s.Conn(t)).Put(withToken(harness.Context(t, testTimeout), token), put("a"))
	if err == nil {
		return ""
	}
	_, text := harness.ErrorParts(err)
	return text
}

func invalidTokens(method string, key jwtKey) map[string]string {
	sign := func(claims string) string { return signToken(method, method, key.signer, claims) }
	claims, now := rootClaims(""), time.Now().Unix()
	valid := sign(claims)
	parts := strings.Split(valid, ".")
	message, signature := parts[0]+"."+parts[1]+".", must(base64.RawURLEncoding.DecodeString(parts[2]))
	signature[len(signature)/2] ^= 1
	tokens := map[string]string{
		"altered header":       encodePart(`{"alg": "`+method+`"}`) + "." + parts[1] + "." + parts[2],
		"altered claims":       parts[0] + "." + encodePart(rootClaims("0")) + "." + parts[2],
		"altered signature":    message + encodePart(string(signature)),
		"short signature":      valid[:len(valid)-4],
		"empty signature":      message,
		"two parts":            parts[0] + "." + parts[1],
		"four parts":           valid + "." + parts[2],
		"algorithm none":       signToken("none", "none", jwt.UnsafeAllowNoneSignatureType, claims),
		"another key":          signToken(method, method, newJWTKey(method).signer, claims),
		"public key as secret": signToken("HS256", "HS256", key.public, claims),
		"expired":              sign(rootClaims(fmt.Sprint(`,"exp":`, now-1))),
		"not yet valid":        sign(rootClaims(fmt.Sprint(`,"nbf":`, now+3600))),
		"null as expiry":       sign(rootClaims(`,"exp":null`)),
		"text as expiry":       sign(rootClaims(`,"exp":"9999999999"`)),
		"no user":              sign(`{"revision":100}`),
		"no revision":          sign(`{"username":"root"}`),
		"array of claims":      sign(`["root",100,9999999999,0]`),
	}
	for _, other := range jwtMethods {
		if other == method {
			continue
		}
		tokens["header names "+other] = signToken(other, method, key.signer, claims)
		if _, err := jwt.GetSigningMethod(other).Sign("", key.signer); err == nil {
			tokens["algorithm "+other] = signToken(other, other, key.signer, claims)
			tokens["signed with "+other] = signToken(method, other, key.signer, claims)
		}
	}
	return tokens
}

func TestJWTsOfEveryAlgorithmAreExchangedWithEtcd(t *testing.T) {
	t.Parallel()
	for _, method := range jwtMethods {
		t.Run(method, func(t *testing.T) {
			t.Parallel()
			key := newJWTKey(method)
			flags := []string{jwtFlag(t, method, key.private, key.public)}
			servers := map[string]*harness.Server{"etcd": harness.StartReference(t, flags...), "castd": harness.StartAlone(t, flags...)}
			valid := map[string]string{"the test": signToken(method, method, key.signer, rootClaims(""))}
			for name, s := range servers {
				s.EnableAuth(t)
				reply, err := s.Client(t).Authenticate(harness.Context(t, testTimeout), "root", "x")
				harness.Fatal(t, err)
				valid[name] = reply.Token
				var claims jwt.RegisteredClaims
				_, _, err = jwt.NewParser().ParseUnverified(reply.Token, &claims)
				harness.Fatal(t, err)
				harness.Equal(t, "TTL of "+name, time.Until(claims.ExpiresAt.Time).Round(5*time.Minute), time.Hour)
			}
			invalid := invalidTokens(method, key)
			for name, s := range servers {
				for signer, token := range valid {
					harness.Equal(t, name+", token of "+signer, useToken(t, s, token), "")
				}
				for kind, token := range invalid {
					harness.Equal(t, name+", "+kind, useToken(t, s, token), invalidToken)
				}
			}
			for _, claims := range []string{`{"username":"root","revision":0}`, `{"username":"root","revision":1}`,
				`{"username":"","revision":100}`, `{"username":"unknown","revision":100}`} {
				token := signToken(method, method, key.signer, claims)
				harness.Equal(t, claims, useToken(t, servers["castd"], token), useToken(t, servers["etcd"], token))
			}
		})
	}
}

func TestJWTIsVerifiedWithOneKeyFileOfAnyFormat(t *testing.T) {
	t.Parallel()
	key := newJWTKey("RS256")
	private, template := key.signer.(*rsa.PrivateKey), &x509.Certificate{}
	certificate := must(x509.CreateCertificate(rand.Reader, template, template, private.Public(), private))
	for format, flag := range map[string]string{
		"private key": jwtFlag(t, "RS256", key.private, nil),
		"PKIX":        jwtFlag(t, "RS256", nil, key.public),
		"PKCS #1":     jwtFlag(t, "RS256", nil, toPEM("RSA PUBLIC KEY", x509.MarshalPKCS1PublicKey(&private.PublicKey))),
		"certificate": jwtFlag(t, "RS256", nil, toPEM("CERTIFICATE", certificate)),
	} {
		s := harness.StartAlone(t, flag)
		s.EnableAuth(t)
		harness.Equal(t, format, useToken(t, s, signToken("RS256", "RS256", private, rootClaims(""))), "")
	}
}

func TestJWTPublicKeyOfAnotherTypeStopsTheStart(t *testing.T) {
	t.Parallel()
	s := harness.PrepareCluster(t, 1, jwtFlag(t, "RS256", nil, newJWTKey("ES256").public)).Members[0]
	s.Launch(t)
	harness.Equal(t, "success", s.WaitForExit(t).Success(), false)
	harness.Equal(t, "the log names the type", strings.Contains(s.Log(t), "RSA"), true)
}
