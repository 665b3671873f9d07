package certchains

// Certificates are encoded here, because x509.CreateCertificate refuses to write invalid ones.

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"maps"
	"slices"
	"time"
)

const (
	subjectKeyID      = "2.5.29.14"
	keyUsage          = "2.5.29.15"
	alternativeNames  = "2.5.29.17"
	basicConstraints  = "2.5.29.19"
	nameConstraints   = "2.5.29.30"
	crlPoints         = "2.5.29.31"
	policies          = "2.5.29.32"
	policyMappings    = "2.5.29.33"
	authorityKeyID    = "2.5.29.35"
	policyConstraints = "2.5.29.36"
	extendedKeyUsage  = "2.5.29.37"
	inhibitAnyPolicy  = "2.5.29.54"
	authorityAccess   = "1.3.6.1.5.5.7.1.1"
	netscapeType      = "2.16.840.1.113730.1.1"

	commonName   = "2.5.4.3"
	organization = "2.5.4.10"

	emailTag, dnsTag, directoryTag, uriTag, addressTag = 0x81, 0x82, 0xa4, 0x86, 0x87
)

var derTrue = []byte{asn1.TagBoolean, 1, 0xff}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func der(tag byte, parts ...[]byte) []byte {
	encoded := must(asn1.Marshal(slices.Concat(parts...)))
	encoded[0] = tag
	return encoded
}

func sequence(parts ...[]byte) []byte    { return der(0x30, parts...) }
func text(tag byte, value string) []byte { return der(tag, []byte(value)) }
func integer(value int) []byte           { return must(asn1.Marshal(value)) }
func bits(value ...byte) []byte          { return der(asn1.TagBitString, []byte{0}, value) }
func oid(dotted string) []byte {
	return der(asn1.TagOID, must(must(x509.ParseOID(dotted)).MarshalBinary()))
}

func attribute(kind string, tag byte, value string) []byte {
	return der(0x31, sequence(oid(kind), text(tag, value)))
}

func inDays(days int) []byte { return must(asn1.Marshal(time.Now().UTC().AddDate(0, 0, days))) }

// certificate describes a certificate. Byte slices are DER.
type certificate struct {
	issuer              *certificate
	version             int
	serial              []byte
	notBefore, notAfter []byte
	subject             []byte
	key                 crypto.Signer
	hash                crypto.Hash
	usesPSS             bool
	extensions          map[string][]byte
	// publicKey replaces the usual encoding of key, if set.
	publicKey []byte
	// damage changes the signed part before it is signed, if set.
	damage            func(signed, publicKey []byte)
	isTrusted, isSent bool
}

func (c *certificate) set(id string, isCritical bool, value []byte) {
	var flag []byte
	if isCritical {
		flag = derTrue
	}
	c.extensions[id] = sequence(oid(id), flag, der(asn1.TagOctetString, value))
}

func (c *certificate) clone() *certificate {
	twin := *c
	twin.extensions = maps.Clone(c.extensions)
	return &twin
}

func (c *certificate) encode() []byte {
	var version, extensions []byte
	if c.version > 1 {
		version = der(0xa0, integer(c.version-1))
	}
	if c.version > 2 {
		for _, id := range slices.Sorted(maps.Keys(c.extensions)) {
			extensions = append(extensions, c.extensions[id]...)
		}
		extensions = der(0xa3, sequence(extensions))
	}
	key := c.publicKey
	if key == nil {
		key = must(x509.MarshalPKIXPublicKey(c.key.Public()))
	}
	algorithm, options := c.algorithm()
	signed := sequence(version, c.serial, algorithm, sequence(c.issuer.subject),
		sequence(c.notBefore, c.notAfter), sequence(c.subject), key, extensions)
	if c.damage != nil {
		c.damage(signed, key)
	}
	return sequence(signed, algorithm, bits(must(crypto.SignMessage(c.issuer.key, rand.Reader, signed, options))...))
}

func (c *certificate) algorithm() ([]byte, crypto.SignerOpts) {
	const pkcs1 = "1.2.840.113549.1.1."
	suffix := map[crypto.Hash]struct{ ecdsa, rsa, hash string }{
		crypto.SHA1: {"1", "5", ""}, crypto.SHA224: {"3.1", "14", "4"}, crypto.SHA256: {"3.2", "11", "1"},
		crypto.SHA384: {"3.3", "12", "2"}, crypto.SHA512: {"3.4", "13", "3"},
	}[c.hash]
	switch c.issuer.key.(type) {
	case ed25519.PrivateKey:
		return sequence(oid("1.3.101.112")), crypto.Hash(0)
	case *ecdsa.PrivateKey:
		return sequence(oid("1.2.840.10045.4." + suffix.ecdsa)), c.hash
	}
	if !c.usesPSS || c.hash == crypto.SHA1 || c.issuer.key == weakRSAKey {
		return sequence(oid(pkcs1+suffix.rsa), asn1.NullBytes), c.hash
	}
	hash := sequence(oid("2.16.840.1.101.3.4.2."+suffix.hash), asn1.NullBytes)
	parameters := sequence(der(0xa0, hash), der(0xa1, sequence(oid(pkcs1+"8"), hash)), der(0xa2, integer(c.hash.Size())))
	return sequence(oid(pkcs1+"10"), parameters), &rsa.PSSOptions{SaltLength: c.hash.Size(), Hash: c.hash}
}
