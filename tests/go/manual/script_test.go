package manual

import (
	"fmt"
	"path/filepath"
	"testing"

	"castd.test/conformance/harness"
)

// withClusterScript runs commands in a network of their own, because the script's ports are fixed.
// The variable SCRIPT has the script's path.
func withClusterScript(t *testing.T, commands string) harness.Result {
	t.Helper()
	script, err := filepath.Abs("../../../scripts/cluster")
	harness.Fatal(t, err)
	shell := harness.NewShell(t, "CASTD_BIN="+castd(), "CASTD_CLUSTER_DIR="+t.TempDir(), "SCRIPT="+script)
	return shell.Try(t, fmt.Sprintf(`unshare --map-root-user --net --pid --fork --mount-proc bash -c 'ip link set lo up
		%s'`, commands))
}

// The README starts a member on the ports of the script's first member.
func TestClusterScriptRefusesThePortsOfAnotherMember(t *testing.T) {
	t.Parallel()
	result := withClusterScript(t, `castd --data-dir demo 2>demo.log &
		until grep -q "ready to serve" demo.log; do sleep 0.1; done
		timeout 30 "$SCRIPT"`)
	harness.Equal(t, "output", result.Stdout, "")
	harness.Matches(t, result.Stderr, "m1 needs the port 2379, which another program uses")
}

// A replica closes all connections until it has joined, also those of the script's health checks.
func TestClusterScriptWaitsForReplicasAndStopsThem(t *testing.T) {
	t.Parallel()
	result := withClusterScript(t, `"$SCRIPT" --replicas 2 >output &
		while kill -0 $! && ! grep -qs ctrl-c output; do sleep 0.1; done
		kill $!
		wait $!
		echo "exit code $?"
		cat output
		"$SCRIPT" status`)
	harness.Matches(t, result.Stdout, "exit code 0\n")
	harness.Matches(t, result.Stdout, "ETCDCTL_ENDPOINTS=.*:32379,127.0.0.1:12310,127.0.0.1:12320\n")
	harness.Matches(t, result.Stdout, "m1  down\nm2  down\nm3  down\nr1  down\nr2  down\n")
}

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
		{"CA is deleted", "rm certs/ca.pem", "a", "ca.pem is missing"},
		{"CA is replaced", "cp other/ca*.pem certs", "a", "server.pem is not valid"},
		{"empty certificate", "rm certs/server.pem; : >certs/root.pem", "a", "root.pem is not valid"},
		{"key of another certificate", "cp other/client-key.pem certs", "a", "client-key.pem"},
		{"host with a port", "rm certs/server.pem", "10.0.0.1:2379", "10.0.0.1:2379"},
		{"hosts with a comma", "rm certs/server.pem", "a,b", "a,b"},
	} {
		t.Run(test.name, func(t *testing.T) {
			shell := certificateShell(t)
			shell.Run(t, `"$SCRIPT" certs a && "$SCRIPT" other a && `+test.mistake+" && cp -a certs before")
			harness.Matches(t, shell.Run(t, `! "$SCRIPT" certs `+test.host).Stderr, test.cause)
			shell.Run(t, "diff -r before certs")
		})
	}
}

func TestCertificateScriptSatisfiesStrictClients(t *testing.T) {
	t.Parallel()
	certificateShell(t).Run(t, `"$SCRIPT" . a && openssl verify -x509_strict -CAfile ca.pem {server,client,root}.pem`)
}

func TestCertificateScriptReportsANewOrExpiringCA(t *testing.T) {
	t.Parallel()
	shell := certificateShell(t)
	harness.Matches(t, shell.Run(t, `"$SCRIPT" .`).Stderr, "created a new CA")
	shell.Run(t, "openssl req -x509 -new -key ca-key.pem -subj /CN=old -days 30 -out ca.pem && rm {server,client,root}.pem")
	harness.Matches(t, shell.Run(t, `"$SCRIPT" .`).Stderr, "ca.pem expires within a year")
}
