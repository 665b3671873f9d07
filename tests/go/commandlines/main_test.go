// Package commandlines tests castd, castctl and castutl as scripts and installers call them.
package commandlines

import (
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestMain(m *testing.M) { harness.Main(m) }

// certificates returns the variables CA, CERT and KEY. The certificate is for servers, and for the user root.
func certificates(t *testing.T) []string {
	authority, err := harness.NewAuthority(t.TempDir())
	harness.Fatal(t, err)
	pair, err := authority.Issue("root", nil)
	harness.Fatal(t, err)
	return []string{"CA=" + authority.CAFile, "CERT=" + pair.CertFile, "KEY=" + pair.KeyFile}
}

// startFilled starts a member with a few keys, and a shell that has its snapshot in backup.db.
func startFilled(t *testing.T, flags ...string) (*harness.Server, *harness.Shell) {
	s := harness.StartAlone(t, append(flags, harness.FastFlags...)...)
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+s.Addr, "DATA="+s.DataDir(), "NAME="+s.Name, "PEER="+s.PeerURL())
	shell.Run(t, `for key in k k{1..10} k; do etcdctl put $key value; done; etcdctl snapshot save backup.db`)
	return s, shell
}

func wantText(t *testing.T, got, part string) {
	t.Helper()
	if !strings.Contains(got, part) {
		t.Errorf("%q is missing in:\n%s", part, got)
	}
}
