package auth

import (
	"os"
	"testing"

	"castd.test/conformance/harness"
)

func TestRevocationAppliesWhileAnotherFileIsInvalid(t *testing.T) {
	t.Parallel()
	c := newCertificates(t)
	addr, flags := c.listener()
	harness.StartAlone(t, append(flags, "--client-crl-file="+must(c.authority.Revoke()))...)
	alice, nobody := c.config(t, c.alice), c.config(t, c.nobody)
	// After a first handshake, the listener has read its files.
	harness.Fatal(t, c.read(t, addr, c.alice))
	harness.Fatal(t, os.WriteFile(c.authority.CAFile, nil, 0o600))
	must(c.authority.Revoke(c.alice))
	if _, err := handshake(alice, addr); err == nil {
		t.Error("a revoked certificate is accepted")
	}
	_, err := handshake(nobody, addr)
	harness.Fatal(t, err)
}

func TestCorrectedKeyWithTheSameSizeAndTimeIsLoaded(t *testing.T) {
	t.Parallel()
	c := newCertificates(t)
	addr, flags := c.listener()
	harness.StartAlone(t, flags...)
	harness.Fatal(t, c.read(t, addr, c.alice))
	renewed := c.issue(t, "server", nil)
	key, modified := must(os.ReadFile(renewed.KeyFile)), must(os.Stat(renewed.KeyFile)).ModTime()
	write := func(contents []byte) {
		harness.Fatal(t, os.WriteFile(renewed.KeyFile, contents, 0o600))
		harness.Fatal(t, os.Chtimes(renewed.KeyFile, modified, modified))
	}
	write(make([]byte, len(key)))
	// castd serves the previous certificate, etcd none.
	_, _ = handshake(c.config(t, c.alice), addr)
	write(key)
	served, err := handshake(c.config(t, c.alice), addr)
	harness.Fatal(t, err)
	harness.Equal(t, "serial number", served.SerialNumber.Int64(), renewed.Cert.SerialNumber.Int64())
}
