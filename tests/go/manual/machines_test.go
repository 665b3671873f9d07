package manual

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"castd.test/conformance/harness"
)

// deployShell returns a shell in a cluster's directory with this file `machines`. $SCRIPT is the path of scripts/deploy.sh.
func deployShell(t *testing.T, machines string) *harness.Shell {
	script, err := filepath.Abs("../../../scripts/deploy.sh")
	harness.Fatal(t, err)
	shell := harness.NewShell(t, "SCRIPT="+script)
	harness.Fatal(t, os.WriteFile(filepath.Join(shell.Dir, "machines"), []byte(machines), 0o644))
	return shell
}

func TestMachinesFileReadsAlikeHoweverItIsSaved(t *testing.T) {
	t.Parallel()
	for _, machines := range []string{
		"m1 10.0.0.1\ndb-2 db2.example.com\n",
		"m1 10.0.0.1\ndb-2 db2.example.com",
		"\ufeffm1 10.0.0.1\r\ndb-2 db2.example.com\r\n\r\n",
		"# name, host\n\n  m1\t10.0.0.1  # rack 4\n#m3 10.0.0.3\ndb-2   db2.example.com \n",
	} {
		output := deployShell(t, machines).Run(t, `. "$SCRIPT"; echo "$names|$hosts|${host_of[db-2]}|$members"`).Stdout
		harness.Equal(t, fmt.Sprintf("the variables of %q", machines), output,
			"m1 db-2|10.0.0.1 db2.example.com|db2.example.com|m1=https://10.0.0.1:2380,db-2=https://db2.example.com:2380\n")
	}
}

func TestWrongMachinesFileIsNamedAndLeavesNoEarlierMachine(t *testing.T) {
	t.Parallel()
	for machines, message := range map[string]string{
		"":                           "names no machine",
		"m1 10.0.0.1\n10.0.0.2":      "line 2: write a name and a host",
		"m1 10.0.0.1 m2 10.0.0.2":    "line 1: write a name and a host",
		"m1 10.0.0.1\rm2 10.0.0.2":   "line 1: write a name and a host",
		"m1 https://10.0.0.1:2379":   "line 1: write an IPv4 address or a host name",
		"m1 -oProxyCommand":          "line 1: write an IPv4 address or a host name",
		"$(id) 10.0.0.1":             "line 1: a name may have only",
		"m1 10.0.0.1\nm1 10.0.0.2":   "line 2: an earlier line",
		"m1 10.0.0.1\n\nm2 10.0.0.1": "line 3: an earlier line",
	} {
		shell := deployShell(t, "m9 10.0.0.9")
		result := shell.Exec(t, "bash", "-c", `ssh() { echo reached; }; mkdir certs; . "$SCRIPT"
			printf %s "$1" >machines; . "$SCRIPT" || echo refused; ctl member list || copy_settings || copy_certificates`, "bash", machines)
		harness.Equal(t, fmt.Sprintf("the output for %q", machines), result.Stdout, "refused\n")
		harness.Matches(t, result.Stderr, message)
		harness.Equal(t, "exit code", result.Code, 1)
	}
}

func TestCopyFailsAfterServingTheOtherMachinesWhenOneIsDown(t *testing.T) {
	t.Parallel()
	shell := deployShell(t, "m1 10.0.0.1\nm2 10.0.0.2\nm3 10.0.0.3\n")
	// Only a copy reads the input of ssh. The machines have no certificates yet.
	const prepare = `ssh() { [ "$1" != -n ] && [ "$1" != root@10.0.0.2 ] && cat >"$1"; }; . "$SCRIPT"; `
	shell.Run(t, prepare+`ln -s "${SCRIPT%/*}" scripts; for ca in clients peers; do scripts/certificates certs/$ca $hosts; done
		echo '@NAME@ @HOST@' >settings; printf '\xef\xbb\xbfown\r\n' >settings-m3`)
	for _, what := range []string{"certificates", "settings"} {
		result := shell.Exec(t, "bash", "-c", prepare+"copy_"+what)
		harness.Equal(t, "output", result.Stdout, "10.0.0.1 has the "+what+"\n10.0.0.3 has the "+what+"\n")
		harness.Equal(t, "exit code", result.Code, 1)
	}
	harness.Equal(t, "settings", shell.Run(t, "cat root@*").Stdout, "m1 10.0.0.1\nm3 10.0.0.3\nown\n")

	for _, file := range []string{"settings", "settings-m3"} {
		result := shell.Exec(t, "bash", "-c", prepare+"echo A=b | tee settings | iconv -t UTF-16 >wide; mv wide "+file+"; copy_settings")
		harness.Equal(t, "output for UTF-16", result.Stdout+result.Stderr, file+"\nsave that file as UTF-8, not as UTF-16\n")
	}
}
