package manual

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func certificateShell(t *testing.T) *harness.Shell {
	t.Helper()
	script, err := filepath.Abs("../../../scripts/certificates")
	harness.Fatal(t, err)
	return harness.NewShell(t, "SCRIPT="+script)
}

func TestCertificateScriptRefusesToKeepACertificateThatLacksAHost(t *testing.T) {
	t.Parallel()
	shell := certificateShell(t)
	create := `"$SCRIPT" certs 10.0.0.10 fd00::1 '*.members.example.com' `
	shell.Run(t, create+"&&"+create)
	for _, host := range []string{"10.0.0.1", "example.com"} {
		harness.Matches(t, shell.Run(t, "! "+create+host).Stderr, "not valid for "+host)
	}
	shell.Run(t, "rm certs/server.pem &&"+create+"10.0.0.1 &&"+create+"10.0.0.1")
}

func TestCertificateScriptNamesTheCauseAndChangesNothingWhenItFails(t *testing.T) {
	t.Parallel()
	for _, test := range []struct{ name, mistake, host, cause string }{
		{"key of the CA is offline", "rm certs/{ca-key,server}.pem", "a", "ca-key.pem"},
		{"key of another CA", "rm certs/server.pem; cp other/ca-key.pem certs", "a", "match"},
		{"CA is deleted", "rm certs/ca{,-key}.pem", "a", "ca.pem is missing"},
		{"only the keys are left", "rm certs/{ca,server,client,root}.pem", "a", "ca.pem is missing"},
		{"CA is renewed with another key", "mv certs/ca{,-old}.pem; cp other/ca-key.pem certs", "a", "ca-key.pem is missing or wrong"},
		{"CA is renewed without its key", "mv certs/ca{,-old}.pem; rm certs/{ca-key,server,client,root}.pem", "a", "ca-key.pem is missing or wrong"},
		{"foreign CA is renewed", "rm certs/ca.pem; openssl req -x509 -new -key certs/ca-key.pem -subj /CN=own -out certs/ca-old.pem", "a", "not from this script"},
		{"intermediate CA is renewed", `rm certs/ca.pem; openssl req -x509 -new -key other/ca-key.pem -subj /CN=own -out top.pem
			openssl req -new -key certs/ca-key.pem -subj '/CN=castd CA' -CA top.pem -CAkey other/ca-key.pem -out certs/ca-old.pem`, "a", "not from this script"},
		{"name of the CA has another encoding", `rm certs/ca.pem; printf '[req]\ndistinguished_name=req\nstring_mask=default' >config
			openssl req -x509 -new -config config -key certs/ca-key.pem -subj '/CN=castd CA' -out certs/ca-old.pem`, "a", "encoding"},
		{"only the former CA is left", "cp certs/ca{,-old}.pem; rm certs/{ca,server,client,root}{,-key}.pem", "a", "new CA, use an empty directory"},
		{"CA is replaced", "cp other/ca*.pem certs", "a", "server.pem is not valid"},
		{"damaged certificate", "rm certs/server.pem; echo x >certs/root.pem", "a", "root.pem is not valid"},
		{"key of another certificate", "cp other/server-key.pem certs", "a", "server-key.pem"},
		{"key of the server is missing", "rm certs/server-key.pem", "a", "server-key.pem"},
		{"empty key of a client", ": >certs/client-key.pem", "a", "client-key.pem"},
		{"host with a user", "rm certs/server.pem", "root@a", "root@a"},
		{"host with a port", "rm certs/server.pem", "10.0.0.1:2379", "10.0.0.1:2379"},
		{"hosts with a comma", "rm certs/server.pem", "a,b", "a,b"},
		{"user without a name", ":", "--user", "needs a name"},
		{"user with a path", ":", "--user ../a", "needs a name"},
		{"user with the name of a key", ":", "--user ca-key", "reserved"},
		{"user with the name of the members", ":", "--user server", "taken"},
		{"revocation of a mistyped name", ":", "--revoke shpo", "no certificate with the name shpo"},
		{"revocation of the members without hosts", ":", "--revoke server", "name all hosts"},
		{"revoked certificate is back", `cp certs/root*.pem .; "$SCRIPT" certs --revoke root; cp root*.pem certs`, "a", "root.pem is revoked"},
		{"client becomes a user", `"$SCRIPT" certs --client web`, "--user web", "delete it to change that"},
	} {
		t.Run(test.name, func(t *testing.T) {
			shell := certificateShell(t)
			shell.Run(t, `"$SCRIPT" certs a && "$SCRIPT" other a && `+test.mistake+" && cp -a certs before")
			harness.Matches(t, shell.Run(t, `! "$SCRIPT" certs `+test.host).Stderr, test.cause)
			shell.Run(t, "diff -r before certs")
		})
	}
}

func TestCertificateScriptKeepsOnlyTheKeysFromOtherUsers(t *testing.T) {
	t.Parallel()
	modes := certificateShell(t).Run(t, `"$SCRIPT" . && stat --printf '%a ' {ca,server,client,root}{,-key}.pem`).Stdout
	harness.Matches(t, modes, "^(644 600 ){4}$")
}

func TestCertificateScriptSatisfiesStrictClients(t *testing.T) {
	t.Parallel()
	for _, setting := range []string{"", "OPENSSL_CONF=/dev/null"} {
		certificateShell(t).Run(t, setting+` "$SCRIPT" . a && openssl verify -x509_strict -CAfile ca.pem {server,client,root}.pem`)
	}
}

func TestCertificateScriptRenewsBesideFilesThatWereChangedByHand(t *testing.T) {
	t.Parallel()
	shell := certificateShell(t)
	shell.Run(t, `"$SCRIPT" . && mkdir real && mv server* real && ln -s real/* . && chmod 640 real/* &&
		openssl req -new -key root-key.pem -subj /CN=root | openssl x509 -req -CA ca.pem -CAkey ca-key.pem -days -1 >root.pem &&
		rm root-key.pem real/server.pem && openssl pkey -in client-key.pem -aes256 -passout pass:secret -out key && mv key client-key.pem`)
	harness.Matches(t, shell.Run(t, `setsid -w "$SCRIPT" . a`).Stderr, "warning: ./root.pem .*has expired.*is valid for .*DNS:a\n")
	shell.Run(t, "openssl verify -CAfile ca.pem real/server.pem")
	harness.Matches(t, shell.Run(t, "stat -c %a real/server-key.pem").Stdout, "640")
}

func TestCertificateScriptSignsWithACAWithoutAKeyIdentifier(t *testing.T) {
	t.Parallel()
	certificateShell(t).Run(t, `openssl ecparam -genkey -name prime256v1 -out ca-key.pem &&
		openssl req -x509 -new -key ca-key.pem -subj /CN=own -out ca.pem \
			-addext subjectKeyIdentifier=none -addext authorityKeyIdentifier=none &&
		"$SCRIPT" . 2>log && grep expires log && ! grep ca-old log && openssl verify -CAfile ca.pem server.pem`)
}

func TestCertificateScriptReportsANewOrExpiringCA(t *testing.T) {
	t.Parallel()
	shell := certificateShell(t)
	harness.Matches(t, shell.Run(t, `"$SCRIPT" .`).Stderr, "created a new CA")
	shell.Run(t, "openssl req -x509 -new -key ca-key.pem -subj '/CN=castd test CA' -days 30 -out ca.pem && rm {server,client,root}.pem")
	harness.Matches(t, shell.Run(t, `"$SCRIPT" .`).Stderr, "ca.pem expires within a year.*ca-old.pem")
	shell.Run(t, `mv ca.pem ca-old.pem && rm client.pem && "$SCRIPT" . 2>log && ! grep -e expires -e 'new CA' log`)
	shell.Run(t, "openssl verify -CAfile ca-old.pem client.pem && openssl verify -x509_strict -CAfile ca.pem server.pem")
}

func TestCertificateScriptRenewsAnExpiredCAWithAllCertificates(t *testing.T) {
	t.Parallel()
	shell := certificateShell(t)
	shell.Run(t, `"$SCRIPT" . && openssl x509 -in ca.pem -signkey ca-key.pem -days -1 -out expired &&
		mv expired ca.pem && mv server.pem running.pem && rm {client,root}.pem`)
	harness.Matches(t, shell.Run(t, `! "$SCRIPT" .`).Stderr, "ca-old.pem.*has expired")
	shell.Run(t, `mv ca.pem ca-old.pem && "$SCRIPT" . && openssl verify -CAfile ca.pem {running,server}.pem`)
}

func TestRenewedCAKeepsItsModeItsLinkAndTheOtherCAsOfItsFile(t *testing.T) {
	t.Parallel()
	for path, link := range map[string]string{"ca.pem": ":", "real": "mv ca.pem real; ln -s real ca.pem"} {
		shell := certificateShell(t)
		shell.Run(t, `"$SCRIPT" .; "$SCRIPT" other; cat other/ca.pem >>ca.pem; chmod 640 ca.pem; cp ca.pem before;`+link)
		shell.Run(t, `mv ca{,-old}.pem && "$SCRIPT" . && openssl verify -CAfile ca.pem {.,other}/client.pem && ! cmp before `+path)
		harness.Matches(t, shell.Run(t, "stat -c %a "+path).Stdout, "640")
	}
}

func TestCertificateScriptReplacesTheEmptyFilesOfAFullDisk(t *testing.T) {
	t.Parallel()
	certificateShell(t).Run(t, `"$SCRIPT" . && mv ca.pem ca-old.pem && : >ca.pem >client.pem && "$SCRIPT" . && openssl verify -CAfile ca.pem {server,client}.pem`)
}

func TestRevocationCoversRenewedCertificatesInCastdAndEtcd(t *testing.T) {
	t.Parallel()
	for _, program := range []string{harness.Binary(), harness.Etcd(t, "3.7")} {
		shell, address, peer := certificateShell(t), harness.FreeAddr(), harness.FreeAddr()
		shell.Run(t, `"$SCRIPT" certs `+strings.Split(address, ":")[0]+` --user shop --user mail --client web && cp -a certs first &&
			rm certs/shop.pem && "$SCRIPT" certs --user shop && cp -a certs second`)
		shell.Start(t, fmt.Sprintf(`exec %s --{listen,advertise}-client-urls=https://%s --listen-peer-urls=http://%s --client-cert-auth \
			--cert-file certs/server.pem --key-file certs/server-key.pem --trusted-ca-file certs/ca.pem --client-crl-file certs/crl.der`, program, address, peer))
		connect := func(name string) string {
			return fmt.Sprintf("curl -fsS --cacert certs/ca.pem --cert %[1]s.pem --key %[1]s-key.pem https://%s/version", name, address)
		}
		shell.WaitFor(t, connect("first/shop"))
		shell.Run(t, `"$SCRIPT" certs --revoke shop && cp first/crl.der certs &&
			"$SCRIPT" certs --revoke root --revoke web && "$SCRIPT" certs --user shop`)
		for _, name := range []string{"first/shop", "second/shop", "first/root", "first/web"} {
			shell.Run(t, "! "+connect(name))
		}
		for _, name := range []string{"first/mail", "certs/shop", "certs/root"} {
			shell.Run(t, connect(name))
		}
	}
}

func TestRevocationWarnsOnlyIfEarlierCertificatesAreUnknown(t *testing.T) {
	t.Parallel()
	shell := certificateShell(t)
	shell.Run(t, `"$SCRIPT" . && "$SCRIPT" . --revoke client 2>log && ! grep warning log && rm issued && mv root.pem old.pem`)
	harness.Matches(t, shell.Run(t, `"$SCRIPT" . --revoke old`).Stderr, "revoked old.*no record of certificates")
}
