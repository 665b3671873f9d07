package proxy

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func eachProgram(t *testing.T, test func(t *testing.T, program string)) {
	t.Parallel()
	for name, program := range map[string]string{"castd": harness.ToolPath("castd"), "etcd": harness.Etcd(t, "3.7")} {
		t.Run(name, func(t *testing.T) { test(t, program) })
	}
}

func waitForAddresses(t *testing.T, c *clientv3.Client, want string) {
	t.Helper()
	harness.Eventually(t, timeout, "the member list has "+want, func() error {
		list, err := c.MemberList(harness.Context(t, timeout))
		if err == nil && (len(list.Members) != 1 || list.Members[0].ClientURLs[0] != want) {
			return fmt.Errorf("members: %v", list.Members)
		}
		return err
	})
}

func TestMemberListHasAnAddressAndOnlyThoseOfTheNamespace(t *testing.T) {
	eachProgram(t, func(t *testing.T, program string) {
		member, ctx := harness.StartAlone(t), harness.Context(t, timeout)
		direct := member.Client(t)
		start := func(flags ...string) *harness.Server {
			return harness.StartProxyWith(t, program, append(harness.ProxyFlags(member), flags...)...)
		}
		waitForAddresses(t, start("--advertise-client-url=").Client(t), member.URL())
		registering := []string{"--advertise-client-url=$ADDR", "--resolver-prefix=proxies", "--resolver-ttl=600"}
		a, b := start(append(registering, "--namespace=a/")...), start(append(registering, "--namespace=b/")...)
		harness.Eventually(t, timeout, "each proxy is registered in its namespace", func() error {
			all, err := direct.Get(ctx, "", clientv3.WithPrefix())
			if err == nil && harness.FormatKeys(all.Kvs) != "a/proxies/"+a.Addr+" b/proxies/"+b.Addr {
				return fmt.Errorf("keys: %s", harness.FormatKeys(all.Kvs))
			}
			return err
		})
		waitForAddresses(t, a.Client(t), a.Addr)
		_, err := direct.Delete(ctx, "", clientv3.WithPrefix())
		harness.Fatal(t, err)
		waitForAddresses(t, a.Client(t), a.Addr)
		member.EnableAuth(t)
		waitForAddresses(t, a.Client(t), a.Addr)
	})
}

func TestZerosAndLooseListsMeanWhatTheyMeanToEtcd(t *testing.T) {
	eachProgram(t, func(t *testing.T, program string) {
		member := harness.StartAlone(t)
		for _, flags := range []string{
			"--endpoints=MEMBER,", "--endpoints=,MEMBER", "--endpoints=MEMBER,_MEMBER", `--endpoints="MEMBER",MEMBER`,
			"--endpoints= --endpoints=MEMBER", "--discovery-srv= --discovery-srv-name=",
			"--max-send-bytes=0 --max-recv-bytes=0", "--max-send-bytes -1 --max-recv-bytes -1", "--max-send-bytes=0x200000",
			"--max-concurrent-streams=0", "--max-concurrent-streams=1", "--resolver-ttl=-1", "--self-signed-cert-validity=0",
			"--grpc-keepalive-interval=0 --grpc-keepalive-timeout=0 --grpc-keepalive-min-time=0",
			"--grpc-keepalive-interval -1s --grpc-keepalive-timeout -1s --grpc-keepalive-min-time -1s",
			"--dial-keepalive-time=0 --dial-keepalive-timeout=0", "--dial-keepalive-time=-1s --endpoints-auto-sync-interval=-1s",
			"--cert= --key= --cacert= --cert-file= --key-file= --trusted-ca-file= --client-crl-file= --metrics-addr=",
			"--listen-cipher-suites=, --tls-min-version= --tls-max-version=", "--namespace= --experimental-leasing-prefix= --data-dir=",
		} {
			t.Run(flags, func(t *testing.T) {
				words := strings.Fields(flags)
				if !strings.Contains(flags, "--endpoints=") {
					words = append(words, "--endpoints=MEMBER")
				}
				for i, word := range words {
					words[i] = strings.NewReplacer("MEMBER", member.Addr, "_", " ").Replace(word)
				}
				c, value := harness.StartProxyWith(t, program, words...).Client(t), strings.Repeat("v", 1_000_000)
				responses := watch(t, harness.Context(t, timeout), c)
				put(t, c, "k", value)
				wantEvent(t, responses, value)
			})
		}
	})
}

func TestLeasingPrefixIsRefused(t *testing.T) {
	t.Parallel()
	command := exec.CommandContext(harness.Context(t, timeout), harness.ToolPath("castd"),
		"grpc-proxy", "start", "--listen-addr="+harness.FreeAddr(), "--experimental-leasing-prefix=leasing/")
	output, _ := command.CombinedOutput()
	harness.Equal(t, "exit code", command.ProcessState.ExitCode(), 1)
	harness.Matches(t, string(output), "--experimental-leasing-prefix is not supported")
}
