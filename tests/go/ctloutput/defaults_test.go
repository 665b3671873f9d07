package ctloutput

import (
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"castd.test/conformance/harness"
)

// startWithTLS starts a member that also listens at an https URL, and advertises `advertised` with TLS standing for that URL.
func startWithTLS(t *testing.T, advertised string) (s *harness.Server, url, caFile string) {
	authority, err := harness.NewAuthority(t.TempDir())
	harness.Fatal(t, err)
	pair, err := authority.Issue("server", nil)
	harness.Fatal(t, err)
	url = "https://" + harness.FreeAddr()
	s = harness.StartAlone(t, "--listen-client-urls=http://$ADDR,"+url, "--advertise-client-urls="+strings.Replace(advertised, "TLS", url, 1),
		"--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile)
	return s, url, authority.CAFile
}

// countConnections returns a plain URL, and the number of connections to it.
func countConnections(t *testing.T) (string, *atomic.Int64) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	harness.Fatal(t, err)
	t.Cleanup(func() { _ = listener.Close() })
	var count atomic.Int64
	go func() {
		for {
			connection, err := listener.Accept()
			if err != nil {
				return
			}
			count.Add(1)
			_ = connection.Close()
		}
	}()
	return "http://" + listener.Addr().String(), &count
}

func TestToolsWithOnlyTLSEndpointsDialNoPlainURLOfAMember(t *testing.T) {
	t.Parallel()
	for name, advertised := range map[string]string{"both": ",TLS", "only plain": ""} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			plain, connections := countConnections(t)
			s, url, caFile := startWithTLS(t, plain+advertised)
			s.EnableAuth(t)
			shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+url, "ETCDCTL_CACERT="+caFile, "ETCDCTL_USER=root:x", "ETCDCTL_COMMAND_TIMEOUT=1m")
			shell.Run(t, "castctl put /app/a 1; castctl del /app/a; castctl undelete /app/ --prefix --apply")
			shell.Run(t, harness.ToolPath("loadtest")+" record --duration 1s --output recorded || true")
			for _, command := range []string{"top --count 1", "endpoint status --cluster", "endpoint health --cluster", "endpoint hashkv --cluster", "defrag --cluster"} {
				result := shell.Try(t, "castctl "+command)
				isRefused := strings.Contains(result.Stdout+result.Stderr, "not connecting to "+plain)
				harness.Equal(t, command+" refuses the member: "+result.Stdout+result.Stderr, isRefused, advertised == "")
				if !strings.HasPrefix(command, "top") {
					harness.Equal(t, command+" fails", result.Code != 0, advertised == "")
				}
			}

			proxy := harness.FreeAddr()
			shell.Start(t, fmt.Sprintf("exec castd grpc-proxy start --endpoints %s --cacert %s --listen-addr %s --endpoints-auto-sync-interval 20ms --debug", url, caFile, proxy))
			shell.Run(t, "castctl auth disable")
			if advertised == "" {
				shell.WaitFor(t, "grep 'cannot update the endpoints.*not connecting to' server.log")
			}
			for range 10 {
				shell.Run(t, "env -u ETCDCTL_USER -u ETCDCTL_CACERT castctl --endpoints "+proxy+" put k v")
			}
			harness.Equal(t, "connections to the plain URL", connections.Load(), 0)

			shell.Try(t, fmt.Sprintf("castctl --endpoints %s,%s --command-timeout 1s endpoint status --cluster", url, s.URL()))
			harness.Equal(t, "a tool with a plain endpoint dials the plain URL", connections.Load() > 0, true)
		})
	}
}

func TestCastctlReadsBooleansAsEtcdctlDoes(t *testing.T) {
	t.Parallel()
	s, url, _ := startWithTLS(t, "TLS")
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+s.Addr)
	shell.Run(t, "castctl put k v --command-timeout 1m")
	words := strings.Split("1,t,T,true,TRUE,True,0,f,F,false,FALSE,False,yes,Y,on,no,off,tRue,2,01, true,true\r,", ",")
	for _, word := range words {
		for _, form := range []string{"ETCDCTL_HEX=$1 $0 get k", "$0 get k --hex=\"$1\""} {
			script := form + " --command-timeout 1m"
			got := shell.Exec(t, "bash", "-c", script, "castctl", word)
			want := shell.Exec(t, "bash", "-c", script, harness.Reference(t, "etcdctl-3.7"), word)
			harness.Equal(t, fmt.Sprintf("output of %s with %q", form, word), got.Stdout, want.Stdout)
			harness.Equal(t, fmt.Sprintf("failure of %s with %q", form, word), got.Code != 0, want.Code != 0)
		}
	}
	shell.Run(t, "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=true castctl get k --command-timeout 1m --endpoints "+url)
	unverified := shell.Try(t, "ETCDCTL_INSECURE_SKIP_TLS_VERIFY=yes castctl get k --command-timeout 2s --endpoints "+url)
	harness.Matches(t, unverified.Stderr, "^Warning: ETCDCTL_INSECURE_SKIP_TLS_VERIFY counts as false.*\nError")
	// This flag is true by default.
	for _, program := range []string{"castctl", harness.Reference(t, "etcdctl-3.7")} {
		result := shell.Try(t, "ETCDCTL_INSECURE_TRANSPORT=yes "+program+" get k --dial-timeout 1s --command-timeout 1s")
		harness.Equal(t, program+" insists on TLS", result.Code != 0, true)
	}
}

func TestCommandsOfLockAndWatchGetWhatEtcdctlGivesThem(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+s.Addr, "ETCDCTL_COMMAND_TIMEOUT=1m")
	shell.Run(t, "castctl put k v")
	for _, script := range []string{
		`printf 'one\ntwo\n' | { $0 lock a -- sh -c 'echo got $(cat)'; cat; }`,
		`printf 'one\ntwo\n' | { $0 watch k --rev 1 -- sh -c 'echo got $(cat); exit 3'; cat; }`,
		`$0 lock outer -- $0 lock inner -- sh -c 'echo ${ETCD_LOCK_KEY%/*}'`,
		`$0 lock a -- sh -c 'exit 7'`,
		`$0 lock a -- sh -c 'kill -9 $$'`,
	} {
		got := shell.Exec(t, "bash", "-c", script, "castctl")
		want := shell.Exec(t, "bash", "-c", script, harness.Reference(t, "etcdctl-3.7"))
		harness.Equal(t, "output of "+script, got.Stdout, want.Stdout)
		harness.Equal(t, "exit code of "+script, got.Code, want.Code)
	}
}

func TestNoToolPanicsOnAClosedOrFullOutput(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t)
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+s.Addr, "ETCDCTL_COMMAND_TIMEOUT=1m")
	shell.Run(t, "castctl put k v; castctl snapshot save backup.db; mkfifo pipe")
	loadtest := harness.ToolPath("loadtest")
	// Descriptor 4 is a pipe without a reader.
	const closed = "exec 3<>pipe 4>pipe 3<&-; "
	for _, command := range []string{
		"castctl", "castctl get --help", "castctl options", "castctl get k", "castctl defrag", "castctl member list -w table",
		"castctl endpoint status -w json", "castctl snapshot save other.db", "castctl history k", "castctl top --count 1",
		"castutl", "castutl snapshot", "castutl snapshot status backup.db", "castd --version", "castd --help",
		"castd health " + s.URL(), "castd gateway --help", loadtest + " profile",
	} {
		for _, output := range []string{">&4", ">/dev/full"} {
			result := shell.Exec(t, "bash", "-c", closed+command+" "+output)
			if result.Code == 0 || result.Code == 101 || strings.Contains(result.Stderr, "panicked") {
				t.Errorf("%s %s: exit code %d\n%s", command, output, result.Code, result.Stderr)
			}
		}
	}
	for _, command := range []string{"castctl --unknown", "castctl get", "castctl undelete k", "castutl snapshot status none", "castd --unknown", loadtest + " profile none"} {
		want := shell.Exec(t, "bash", "-c", command).Code
		for _, output := range []string{"2>&4", "2>/dev/full"} {
			harness.Equal(t, "exit code of "+command+" "+output, shell.Exec(t, "bash", "-c", closed+command+" "+output).Code, want)
		}
	}
}
