package certchains

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"encoding/asn1"
	"fmt"
	"maps"
	"math/rand"
	"net"
	"net/netip"
	"slices"

	"castd.test/conformance/harness"
)

var (
	rsaKey     = must(rsa.GenerateKey(cryptorand.Reader, 2048))
	weakRSAKey = must(rsa.GenerateKey(cryptorand.Reader, 1024))
)

func newKey(curve elliptic.Curve) *ecdsa.PrivateKey {
	return must(ecdsa.GenerateKey(curve, cryptorand.Reader))
}

// chain is what one side presents, and what the other side trusts for it.
type chain struct {
	presented  tls.Certificate
	trusted    [][]byte
	tlsVersion uint16
	// changes lists the differences from a plain valid chain.
	changes []string
	// mayBeRefused is set for what docs/SECURITY-REFERENCE.md lists as refused although Go accepts it.
	mayBeRefused bool
}

type generator struct {
	*rand.Rand
	chain
	// id is in all subjects, so that chains can share a CA file.
	id string
	// all starts with the leaf.
	all []*certificate
}

var changes = map[string]func(*generator, *certificate){
	"validity": (*generator).validity, "version": (*generator).version, "serial": (*generator).serial,
	"basic constraints": (*generator).basicConstraints, "key usage": (*generator).keyUsage,
	"extended key usage": (*generator).extendedKeyUsage, "subject": (*generator).subject,
	"names": (*generator).names, "odd name": (*generator).oddName,
	"name constraints": (*generator).nameConstraints, "policies": (*generator).policies,
	"extension": (*generator).extension, "algorithm": (*generator).algorithm, "weak key": (*generator).weakKey,
	"issuer": (*generator).issuer, "twin": (*generator).twin, "trust": (*generator).trust, "bit": (*generator).flipBit,
}

// generate makes a valid chain and changes it in up to four ways.
func generate(random *rand.Rand, id int) chain {
	g := &generator{Rand: random, id: fmt.Sprint(id)}
	g.addValidChain(harness.Pick(random, 1, 2, 2, 2, 3, 3, 3, 4, 4, 5, 9))
	// These have the most combinations.
	kinds := append(slices.Sorted(maps.Keys(changes)), slices.Repeat([]string{"name constraints", "policies", "bit"}, 2)...)
	for range harness.Pick(random, 1, 1, 2, 2, 3, 4) {
		kind, index := harness.Pick(random, kinds...), g.Intn(len(g.all))
		g.changes = append(g.changes, fmt.Sprintf("%s of %d", kind, index))
		changes[kind](g, g.all[index])
	}
	leaf, cas := g.all[0], g.all[1:]
	g.Shuffle(len(cas), func(i, j int) { cas[i], cas[j] = cas[j], cas[i] })
	for _, c := range g.all {
		encoded := c.encode()
		if c.isSent || c == leaf {
			g.presented.Certificate = append(g.presented.Certificate, encoded)
		}
		if c.isTrusted {
			g.trusted = append(g.trusted, encoded)
		}
	}
	g.presented.PrivateKey = leaf.key
	if g.oneIn(50) {
		g.changes = append(g.changes, "private key")
		g.presented.PrivateKey = newKey(elliptic.P256())
	}
	g.tlsVersion = harness.Pick[uint16](random, tls.VersionTLS12, tls.VersionTLS13)
	return g.chain
}

func (g *generator) addValidChain(length int) {
	for i := range length {
		c := &certificate{
			version: 3, serial: integer(i + 1), notBefore: inDays(-2), notAfter: inDays(2),
			key: newKey(elliptic.P256()), hash: crypto.SHA256, extensions: map[string][]byte{},
			isTrusted: i == length-1, isSent: i < length-1 || g.oneIn(4),
		}
		c.issuer = c
		if i == 0 {
			c.subject = g.name(asn1.TagUTF8String, "root")
			c.set(alternativeNames, false, sequence(usualNames()))
		} else {
			c.subject = g.name(asn1.TagUTF8String, fmt.Sprint("ca", i))
			c.set(basicConstraints, true, sequence(derTrue))
			g.all[i-1].issuer = c
		}
		g.all = append(g.all, c)
	}
}

func usualNames() []byte       { return slices.Concat(address("127.0.0.1"), text(dnsTag, "pod.db")) }
func address(ip string) []byte { return der(addressTag, netip.MustParseAddr(ip).AsSlice()) }

func (g *generator) oneIn(n int) bool               { return g.Intn(n) == 0 }
func (g *generator) word(choices ...string) string  { return harness.Pick(g.Rand, choices...) }
func (g *generator) value(choices ...[]byte) []byte { return harness.Pick(g.Rand, choices...) }

// some concatenates up to most values.
func (g *generator) some(most int, next func() []byte) (all []byte) {
	for range g.Intn(most + 1) {
		all = append(all, next()...)
	}
	return all
}

func (g *generator) name(tag byte, name string) []byte {
	return slices.Concat(attribute(organization, asn1.TagUTF8String, g.id), attribute(commonName, tag, name))
}

func (g *generator) validity(c *certificate) {
	general := func(time string) []byte { return text(asn1.TagGeneralizedTime, time) }
	utc := func(time string) []byte { return text(asn1.TagUTCTime, time) }
	if g.oneIn(2) {
		c.notBefore = g.value(inDays(1), utc("500101000000Z"), general("00010101000000Z"), utc("200230000000Z"), utc("161231235960Z"))
	} else {
		c.notAfter = g.value(inDays(-1), inDays(-3), utc("491231235959Z"), utc("500101000000Z"),
			general("99991231235959Z"), general("20990101000000.5Z"), general("20990101000000"))
	}
}

func (g *generator) version(c *certificate) { c.version = harness.Pick(g.Rand, 1, 1, 1, 2, 4) }

func (g *generator) serial(c *certificate) {
	c.serial = der(asn1.TagInteger, g.value(nil, []byte{0}, []byte{0xff}, []byte{0, 1}, []byte{0, 0x80}, bytes.Repeat([]byte{1}, 30)))
}

func (g *generator) basicConstraints(c *certificate) {
	flag := g.value(derTrue, derTrue, derTrue, derTrue, nil, text(asn1.TagBoolean, "\x00"), text(asn1.TagBoolean, "\x01"))
	c.set(basicConstraints, g.oneIn(2), sequence(flag, g.value(nil, integer(0), integer(g.Intn(4)-1), integer(1), integer(300))))
	if g.oneIn(6) {
		delete(c.extensions, basicConstraints)
	}
}

func (g *generator) keyUsage(c *certificate) {
	c.set(keyUsage, g.oneIn(2), g.value(bits(), bits(0), bits(0, 0x80), bits(0x80), bits(0x04), bits(byte(g.Intn(256))),
		der(asn1.TagBitString, []byte{byte(g.Intn(9)), 0x84})))
}

func (g *generator) extendedKeyUsage(c *certificate) {
	c.set(extendedKeyUsage, g.oneIn(2), sequence(g.some(3, func() []byte {
		return oid(g.word("1.3.6.1.5.5.7.3.1", "1.3.6.1.5.5.7.3.2", "1.3.6.1.5.5.7.3.3", "2.5.29.37.0", "2.16.840.1.113730.4.1"))
	})))
}

func (g *generator) subject(c *certificate) {
	const visible, universal = 26, 28
	tag := harness.Pick[byte](g.Rand, asn1.TagUTF8String, asn1.TagPrintableString, asn1.TagT61String,
		asn1.TagIA5String, asn1.TagBMPString, asn1.TagNumericString, visible, universal)
	// Go 1.26, which builds etcd's releases, refuses these types. Go 1.27 accepts them.
	g.mayBeRefused = g.mayBeRefused || tag == visible || tag == universal
	name := g.word("root", "root", "Root", "root\x00", "rööt", "r\xf6\xf6t", "", "1 2", "*&", "a_b", "localhost",
		"\x00r\x00o\x00o\x00t", "\x00r\x00o\x00o\x00t\x00\x00", "\xd8\x00", "\xff\xfe")
	c.subject = g.value(g.name(tag, name), g.name(tag, name), c.issuer.subject,
		slices.Concat(c.subject, attribute(g.word(commonName, organization), tag, name)))
}

func (g *generator) domain() string {
	return g.word("db", "pod.db", "POD.db", "*.db", "a.pod.db", "*.pod.db", "apod.db", "p*.db", "*.db.test", "localhost")
}

func (g *generator) alternativeName(tag byte) []byte {
	switch tag {
	case emailTag:
		return text(tag, g.word("a@", "A@", "a.b@", "a..b@", "")+g.domain())
	case uriTag:
		return text(tag, g.word("spiffe://", "https://u:p@", "//", "urn:")+g.domain()+g.word("", "/a%20b", ":1/", "?a#b"))
	case addressTag:
		return address(g.word("127.0.0.1", "127.0.0.2", "192.0.2.1", "::1"))
	case directoryTag:
		return der(tag, sequence(g.name(asn1.TagUTF8String, "root")))
	}
	return text(tag, g.word(g.domain(), g.domain(), g.domain(), g.word("", "*", "*.*", "pod.*", "pod.db.", ".db", "a b.db", "pöd.db", "127.0.0.1")))
}

func (g *generator) nameTag() byte {
	return harness.Pick[byte](g.Rand, dnsTag, dnsTag, dnsTag, emailTag, uriTag, addressTag, directoryTag)
}

func (g *generator) names(c *certificate) {
	names := g.some(3, func() []byte { return g.alternativeName(g.nameTag()) })
	c.set(alternativeNames, g.oneIn(3), sequence(g.value(nil, address("127.0.0.1")), names))
}

func (g *generator) oddName(*certificate) {
	g.mayBeRefused = true
	pieces := string(g.some(5, func() []byte {
		return []byte(g.word("db", "1", ".", ":", "/", "@", "%", "%41", "[", "]", "[::1]", "127.0.0.1", " ", "#", "?", "\"", "\\", "\n"))
	}))
	name := g.value(text(uriTag, pieces), text(uriTag, "a://"+pieces), text(emailTag, pieces+"@db"),
		text(addressTag, pieces))
	leaf := g.all[0]
	leaf.set(alternativeNames, false, sequence(usualNames(), name))
	if g.oneIn(2) {
		leaf.issuer.set(nameConstraints, true, sequence(der(0xa0, sequence(text(dnsTag, "db")))))
	}
}

func (g *generator) subtree(tag byte) []byte {
	switch tag {
	case addressTag:
		_, network, _ := net.ParseCIDR(g.word("127.0.0.0/8", "127.0.0.2/31", "0.0.0.0/0", "192.0.2.0/24", "::/0"))
		if g.oneIn(10) {
			network.Mask = g.value([]byte{255, 0, 255, 0}, nil)
		}
		return der(tag, network.IP, network.Mask)
	case directoryTag:
		return g.alternativeName(tag)
	}
	return text(tag, g.word("db", ".db", "DB", "pod.db", ".pod.db", "other.db", "test", "a@pod.db", g.word("", ".", "db.", "127.0.0.1")))
}

// nameConstraints constrains the issuer of c, and gives a name of the same type to c or the leaf.
func (g *generator) nameConstraints(c *certificate) {
	tag := g.nameTag()
	subtree := func() []byte { return sequence(g.subtree(tag)) }
	permitted, excluded := der(0xa0, subtree(), g.some(2, subtree)), der(0xa1, g.some(2, subtree))
	c.issuer.set(nameConstraints, g.oneIn(2), sequence(g.value(permitted, excluded, slices.Concat(permitted, excluded))))
	names := sequence(g.value(usualNames(), address("127.0.0.1")), g.alternativeName(tag))
	harness.Pick(g.Rand, c, g.all[0]).set(alternativeNames, false, names)
}

// policies changes the whole chain, since a single certificate's policies rarely matter.
func (g *generator) policies(*certificate) {
	first, second := oid("1.2.3"), oid("2.25.329800735698586629295641978511506172918")
	a, b, anyPolicy := sequence(first), sequence(second), sequence(oid("2.5.29.32.0"))
	limit := func(tag byte) []byte { return der(tag, []byte{byte(g.Intn(3))}) }
	mapping := func() []byte { return sequence(g.value(first, second), g.value(first, second)) }
	for _, c := range g.all {
		if !g.oneIn(8) {
			c.set(policies, g.oneIn(2), sequence(g.value(a, a, b, anyPolicy, anyPolicy), g.value(nil, nil, nil, nil, b)))
		}
		if g.oneIn(2) {
			c.set(policyConstraints, g.oneIn(2), sequence(g.value(nil, limit(0x80), limit(0x80)), g.value(nil, limit(0x81))))
		}
		if g.oneIn(3) {
			c.set(policyMappings, g.oneIn(2), sequence(g.some(2, mapping)))
		}
		if g.oneIn(4) {
			c.set(inhibitAnyPolicy, g.oneIn(2), limit(asn1.TagInteger))
		}
	}
}

func (g *generator) extension(c *certificate) {
	location := text(uriTag, "urn:ca")
	values := map[string][]byte{
		subjectKeyID:    text(asn1.TagOctetString, g.word("a", "b")),
		authorityKeyID:  sequence(text(0x80, g.word("a", "b")), g.value(nil, text(0x82, "\x77"))),
		crlPoints:       sequence(sequence(der(0xa0, der(harness.Pick[byte](g.Rand, 0xa0, 0xa1), location)))),
		authorityAccess: sequence(sequence(oid("1.3.6.1.5.5.7.48.2"), location)),
		netscapeType:    bits(0x40),
		"1.2.16384":     nil, "1.2.2147483647": nil, "1.2.2147483648": nil,
	}
	id := g.word(slices.Sorted(maps.Keys(values))...)
	c.set(id, g.oneIn(3), g.value(values[id], values[id], values[id], asn1.NullBytes))
	if g.oneIn(8) {
		c.extensions["duplicate"] = c.extensions[id]
	}
}

func (g *generator) algorithm(c *certificate) {
	_, edwards, _ := ed25519.GenerateKey(nil)
	harness.Pick(g.Rand, c, c.issuer).key = harness.Pick[crypto.Signer](g.Rand, rsaKey, rsaKey, edwards, newKey(elliptic.P384()), newKey(elliptic.P521()))
	c.hash = harness.Pick(g.Rand, crypto.SHA1, crypto.SHA224, crypto.SHA256, crypto.SHA384, crypto.SHA512)
	c.usesPSS = g.oneIn(2)
}

func (g *generator) weakKey(c *certificate) {
	g.mayBeRefused = true
	c.key = harness.Pick[crypto.Signer](g.Rand, weakRSAKey, newKey(elliptic.P224()))
	if c == g.all[0] && g.oneIn(2) {
		key := newKey(elliptic.P256())
		point := bits(elliptic.MarshalCompressed(key.Curve, key.X, key.Y)...)
		c.key, c.publicKey = key, sequence(sequence(oid("1.2.840.10045.2.1"), oid("1.2.840.10045.3.1.7")), point)
	}
}

// issuer signs with another key, spells the issuer differently, or makes a shortcut or a loop.
func (g *generator) issuer(c *certificate) {
	forged, respelled := c.issuer.clone(), c.issuer.clone()
	forged.key = newKey(elliptic.P256())
	respelled.subject = bytes.Replace(respelled.subject, []byte("ca"), []byte("CA"), 1)
	c.issuer = harness.Pick(g.Rand, forged, respelled, harness.Pick(g.Rand, g.all...))
}

// twin adds a second certificate with the name of the issuer, as when a CA is replaced.
func (g *generator) twin(c *certificate) {
	twin := c.issuer.clone()
	twin.serial = integer(100 + len(g.all))
	g.all = append(g.all, twin)
	harness.Pick(g.Rand, g.validity, g.basicConstraints, g.extendedKeyUsage, g.issuer,
		func(twin *certificate) { twin.key = newKey(elliptic.P256()) })(twin)
}

func (g *generator) trust(c *certificate) { c.isTrusted, c.isSent = g.oneIn(2), g.oneIn(2) }

// flipBit spares the public key, whose bytes do not depend on the seed.
func (g *generator) flipBit(c *certificate) {
	g.mayBeRefused = true
	harness.Pick(g.Rand, g.extension, g.policies, g.nameConstraints, g.names, g.keyUsage)(c)
	c.damage = func(signed, key []byte) {
		index := g.Intn(len(signed) - len(key))
		if index >= bytes.Index(signed, key) {
			index += len(key)
		}
		signed[index] ^= 1 << g.Intn(8)
	}
}
