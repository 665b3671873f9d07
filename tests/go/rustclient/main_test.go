// Package rustclient tests the Rust crate castd-client against castd and etcd. The program in tests/library
// uses the crate and checks its promises. These tests provide its servers and their faults.
package rustclient

import (
	"bufio"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// quickLogins makes logins cheap, and lets tokens expire often.
var quickLogins = []string{"--bcrypt-cost=4", "--auth-token-ttl=2"}

func TestMain(m *testing.M) { harness.MainInOwnNetwork(m) }

// eachServer runs a test in parallel with castd and with these versions of etcd.
func eachServer(t *testing.T, versions []string, test func(t *testing.T, binary string)) {
	t.Parallel()
	binaries := map[string]string{"castd": harness.Binary()}
	for _, version := range versions {
		binaries["etcd-"+version] = harness.Etcd(t, version)
	}
	for name, binary := range binaries {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, binary)
		})
	}
}

// A front returns the endpoints through which clients reach a cluster.
type front func(t *testing.T, c *harness.Cluster) string

func eachFront(t *testing.T, test func(t *testing.T, startFront front)) {
	t.Parallel()
	for name, startFront := range map[string]front{
		"members":     func(_ *testing.T, c *harness.Cluster) string { return harness.URLs(c.Members...) },
		"one address": func(t *testing.T, c *harness.Cluster) string { return harness.StartBalancer(t, c).Addr },
		"proxy": func(t *testing.T, c *harness.Cluster) string {
			return harness.StartProxyOf(t, harness.ToolPath("castd"), c.Members...).URL()
		},
	} {
		t.Run(name, func(t *testing.T) { test(t, startFront) })
	}
}

// drive runs a scenario. Each line that the scenario prints asks for an action, whose result is the answer.
func drive(t *testing.T, scenario string, env []string, act func(action string) string) {
	t.Helper()
	security := harness.CurrentSecurity()
	command := exec.CommandContext(harness.Context(t, 15*time.Minute), harness.ToolPath("library-driver"), scenario)
	command.Env = append(env, "CA_FILE="+security.CAFile, "CERT_FILE="+security.CertFile, "KEY_FILE="+security.KeyFile)
	var report strings.Builder
	command.Stderr = &report
	answers, err := command.StdinPipe()
	harness.Fatal(t, err)
	actions, err := command.StdoutPipe()
	harness.Fatal(t, err)
	harness.Fatal(t, command.Start())
	for lines := bufio.NewScanner(actions); lines.Scan(); {
		// If the scenario has ended, Wait tells why.
		_, _ = fmt.Fprintln(answers, act(lines.Text()))
	}
	if err := command.Wait(); err != nil {
		t.Fatalf("%s: %v\n%s", scenario, err, report.String())
	}
	if report.Len() > 0 {
		t.Log(report.String())
	}
}

// addUser adds the user ann, who may use the keys with this prefix, and enables auth.
func addUser(t *testing.T, s *harness.Server, prefix string) {
	t.Helper()
	admin, ctx := s.Client(t), harness.Context(t, time.Minute)
	_, err := admin.UserAdd(ctx, "ann", "x")
	harness.Fatal(t, err)
	_, err = admin.RoleAdd(ctx, "app")
	harness.Fatal(t, err)
	_, err = admin.RoleGrantPermission(ctx, "app", prefix, clientv3.GetPrefixRangeEnd(prefix), clientv3.PermissionType(clientv3.PermReadWrite))
	harness.Fatal(t, err)
	_, err = admin.UserGrantRole(ctx, "ann", "app")
	harness.Fatal(t, err)
	s.EnableAuth(t)
}
