package commandlines

import (
	"testing"

	"castd.test/conformance/harness"
)

func TestWrongPortOrCertificateGetsAHint(t *testing.T) {
	t.Parallel()
	for _, server := range []string{"etcd", harness.Etcd(t, "3.7")} {
		foreign := certificates(t)
		shell := harness.NewShell(t, append(certificates(t), "OTHER_"+foreign[1], "OTHER_"+foreign[2],
			"PLAIN="+harness.FreeAddr(), "SECURE="+harness.FreeAddr(), "PEER="+harness.FreeAddr())...)
		shell.Start(t, `exec `+server+` --listen-peer-urls http://$PEER --advertise-client-urls http://$PLAIN \
			--cert-file $CERT --key-file $KEY --trusted-ca-file $CA --listen-client-urls http://$PLAIN,https://$SECURE`)
		shell.WaitFor(t, `etcdctl --endpoints $PLAIN put k v`)
		for flags, hint := range map[string]string{
			`$PEER`:                "is a peer URL",
			`https://$PLAIN`:       "does not answer with TLS",
			`$SECURE --cacert $CA`: "needs a client certificate",
			`$SECURE --cacert $CA --cert $OTHER_CERT --key $OTHER_KEY`: "refuses the client certificate",
		} {
			for _, command := range []string{" put k v", " endpoint status", " --user a:b get k"} {
				shell.WaitFor(t, `! etcdctl --command-timeout 300ms --endpoints `+flags+command+` 2>errors; cat errors; grep 'Hint: .*`+hint+`' errors`)
			}
		}
	}
}

func TestMistypedNameGetsTheNearestOne(t *testing.T) {
	shell := harness.NewShell(t)
	for command, meant := range map[string]string{
		"etcdctl gte k":                "get",
		"etcdctl member lsit":          "list",
		"etcdctl get k --prefx":        "--prefix",
		"etcdctl --endpoint=a:1 get k": "--endpoints",
		"etcdutl snapshot restroe":     "restore",
		"etcd --datadir x":             "--data-dir",
		"etcd chekc":                   "'castd check'",
	} {
		wantText(t, shell.Try(t, command).Stderr, "did you mean "+meant+"?")
	}
	wantText(t, shell.Run(t, "etcd --help").Stdout, "castd check [flags]")
}

func TestTimeoutWithoutQuorumLeadsToItsCause(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 2)
	c.Members[1].Kill(t)
	shell := harness.NewShell(t, "ETCDCTL_ENDPOINTS="+c.Members[0].URL(), "ETCDCTL_COMMAND_TIMEOUT=500ms")
	for _, command := range []string{"put k v", "get k", "--user a:b get k", "endpoint health"} {
		shell.WaitFor(t, `etcdctl `+command+` 2>errors || grep 'Hint: .* has no leader' errors`)
	}
	shell.WaitFor(t, `etcdctl endpoint status --cluster >status || grep 'etcdserver: no leader' status`)
}

func TestHelpTakesAbbreviatedCommands(t *testing.T) {
	shell := harness.NewShell(t)
	for short, full := range map[string]string{
		"help compact": "compaction", "h mem li": "member list", "help get key": "get", "member help li": "member list", "endpoint hea -h": "endpoint health",
	} {
		wantText(t, shell.Run(t, "etcdctl "+short).Stdout, "ctl "+full)
	}
}
