package commandlines

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

// installer is our own rendering of how an installer runs etcd, as bash scripts. Where an installer
// uses etcd's Go packages or has no such step, the commands of etcd's manual stand in.
//
// The scripts have the variables NAME, DATA, CLUSTER, the URLs CLIENT and PEER, the free addresses
// METRICS and SPARE, and the files CA, CERT and KEY. Variables point etcdctl at the member.
type installer struct {
	name string
	tls  bool
	// members is the size of the cluster, by default 1.
	members int
	// start runs a member, with or without data.
	start string
	// setUp runs once, after the first start.
	setUp string
	// login has the flags that etcdctl needs after setUp.
	login string
	// The defaults of these three are in TestInstallerStartsBacksUpAndRestores. The backup is in $BACKUP.
	health, backup, restore string
}

const (
	clientFlags = ` --data-dir=$DATA --listen-client-urls=$CLIENT --advertise-client-urls=$CLIENT`
	memberFlags = clientFlags + ` --name=$NAME --listen-peer-urls=$PEER --initial-advertise-peer-urls=$PEER`
	tlsFlags    = ` --cert-file=$CERT --key-file=$KEY --trusted-ca-file=$CA --client-cert-auth=true \
		--peer-cert-file=$CERT --peer-key-file=$KEY --peer-trusted-ca-file=$CA --peer-client-cert-auth=true`
	restoreFlags = ` --name $NAME --initial-cluster $CLUSTER --initial-advertise-peer-urls $PEER --data-dir $DATA`

	// For installers that leave peers at the default port, which tests must not use.
	freePeerPort    = "export ETCD_LISTEN_PEER_URLS=${PEER/https/http}\n"
	memberVariables = `export ETCD_NAME=$NAME ETCD_DATA_DIR=$DATA ETCD_INITIAL_CLUSTER=$CLUSTER ETCD_INITIAL_CLUSTER_STATE=new \
		ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=$CLIENT ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS=$PEER
		`
	tlsVariables = `export ETCD_{,PEER_}{CERT_FILE=$CERT,KEY_FILE=$KEY,TRUSTED_CA_FILE=$CA,CLIENT_CERT_AUTH=true}
		`
	existingWithData = "[ ! -d $DATA/member ] || export ETCD_INITIAL_CLUSTER_STATE=existing\n"

	kubeadm = `exec etcd --initial-cluster=$CLUSTER --listen-metrics-urls=http://$METRICS --snapshot-count=10000` + memberFlags + tlsFlags
	curlTLS = `curl -fsS --cacert $CA --cert $CERT --key $KEY `
)

// withConfigFile starts a member with TLS, further keys for both its transports, and further lines.
func withConfigFile(transport string, lines ...string) string {
	security := "{cert-file: $CERT, key-file: $KEY, trusted-ca-file: $CA, " + transport + "}"
	lines = append(lines, "name: $NAME", "data-dir: $DATA", "initial-cluster: $CLUSTER", "initial-cluster-state: new",
		"listen-client-urls: $CLIENT", "advertise-client-urls: $CLIENT", "listen-peer-urls: $PEER", "initial-advertise-peer-urls: $PEER",
		"client-transport-security: "+security, "peer-transport-security: "+security)
	return "cat >config <<END\n" + strings.Join(lines, "\n") + "\nEND\nexec etcd --config-file config"
}

var installers = []installer{{
	name: "kubeadm-3.6", tls: true,
	start:   kubeadm + ` --feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s`,
	health:  `curl -fsS http://$METRICS/livez; curl -fsS http://$METRICS/readyz`,
	backup:  `etcdctl snapshot save $BACKUP; etcdutl --write-out=table snapshot status $BACKUP`,
	restore: `etcdutl --data-dir $DATA snapshot restore $BACKUP`,
}, {
	name: "kubeadm-3.5", tls: true,
	start:   kubeadm + ` --experimental-initial-corrupt-check=true --experimental-watch-progress-notify-interval=5s`,
	health:  `curl -fsS "http://$METRICS/health?exclude=NOSPACE&serializable=true"; curl -fsS "http://$METRICS/health?serializable=false"`,
	backup:  `export ETCDCTL_API=3; etcdctl snapshot save $BACKUP; etcdctl --write-out=table snapshot status $BACKUP`,
	restore: `ETCDCTL_API=3 etcdctl --data-dir $DATA snapshot restore $BACKUP`,
}, {
	name: "kubespray", tls: true,
	start: memberVariables + tlsVariables + existingWithData + `ETCD_METRICS=basic ETCD_PROXY=off ETCD_INITIAL_CLUSTER_TOKEN=k8s_etcd \
		ETCD_ELECTION_TIMEOUT=5000 ETCD_HEARTBEAT_INTERVAL=250 ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_PEER_CLIENT_CERT_AUTH=True exec etcd`,
	health: `etcdctl endpoint --cluster status; etcdctl endpoint --cluster health; etcdctl member list | grep -F $PEER`,
	backup: `mkdir saved; ETCDCTL_API=2 etcdctl backup --data-dir $DATA --backup-dir saved
		ETCDCTL_API=3 etcdctl snapshot save saved/snapshot.db`,
	restore: `ETCDCTL_API=3 etcdctl snapshot restore saved/snapshot.db --initial-cluster-token k8s_etcd` + restoreFlags,
}, {
	name: "RKE2-k3s", tls: true,
	start: withConfigFile("client-cert-auth: true", "listen-client-http-urls: https://$SPARE", "listen-metrics-urls: http://$METRICS",
		"heartbeat-interval: 500", "election-timeout: 5000", "snapshot-count: 10000", "logger: zap", "log-outputs: [stderr]",
		"experimental-initial-corrupt-check: true", "experimental-watch-progress-notify-interval: 5000000000"),
	health:  `etcdctl endpoint status; etcdctl defrag; etcdctl alarm list; ` + curlTLS + `https://$SPARE/health`,
	restore: `$REAL_ETCDUTL snapshot restore $BACKUP` + restoreFlags,
}, {
	name: "Talos", tls: true,
	start: `[ -d $DATA ] || set -- --initial-cluster=$CLUSTER --initial-cluster-state=new
		exec etcd "$@" --auto-tls=false --peer-auto-tls=false --experimental-initial-corrupt-check=true \
		--experimental-compact-hash-check-enabled=true --experimental-watch-progress-notify-interval=5s` + memberFlags + tlsFlags,
	restore: `$REAL_ETCDUTL snapshot restore $BACKUP` + restoreFlags,
}, {
	name: "kops", tls: true,
	start: memberVariables + tlsVariables + existingWithData + `ETCD_LOGGER=zap ETCD_LOG_OUTPUTS=stdout ETCD_ENABLE_V2=false \
		ETCD_STRICT_RECONFIG_CHECK=true ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true ETCD_INITIAL_CLUSTER_TOKEN=main \
		ETCD_LISTEN_CLIENT_URLS=$CLIENT,unixs://127.0.0.1:8002 exec etcd`,
	health:  `ETCDCTL_ENDPOINTS=unixs://$PWD/127.0.0.1:8002 etcdctl member list`,
	restore: `env -i ETCDCTL_API=3 $(type -p etcdctl) snapshot restore $BACKUP --initial-cluster-token main` + restoreFlags,
}, {
	name: "OpenShift", tls: true,
	start: existingWithData + `[ ! -d $DATA/member ] || CLUSTER=$NAME
		ETCD_INITIAL_CLUSTER=$CLUSTER ETCD_QUOTA_BACKEND_BYTES=8589934592 ETCD_ENABLE_PPROF=true ETCD_SOCKET_REUSE_ADDRESS=true \
		ETCD_EXPERIMENTAL_MAX_LEARNERS=3 ETCD_EXPERIMENTAL_WARNING_APPLY_DURATION=200ms \
		ETCD_CIPHER_SUITES=TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256 \
		exec etcd` + memberFlags + tlsFlags + ` --logger=zap --log-level=info --experimental-initial-corrupt-check=true \
		--snapshot-count=10000 --metrics=extensive --listen-metrics-urls=https://$METRICS --listen-client-urls=$CLIENT,unixs://127.0.0.1:0`,
	health:  `ETCDCTL_ENDPOINTS=unixs://127.0.0.1:0 etcdctl endpoint health -w json | grep '"health":true'; ` + curlTLS + `https://$METRICS/health`,
	backup:  `etcdctl snapshot save $BACKUP; etcdctl snapshot status $BACKUP -w json | grep revision`,
	restore: `etcdctl snapshot restore $BACKUP --mark-compacted --bump-revision 1000000000` + restoreFlags,
}, {
	name: "Gardener", tls: true,
	start: withConfigFile("client-cert-auth: true, auto-tls: false", "next-cluster-version-compatible: true", "metrics: basic",
		"snapshot-count: 10000", "enable-grpc-gateway: false", "quota-backend-bytes: 8589934592", "initial-cluster-token: etcd-cluster",
		"auto-compaction-mode: periodic", "auto-compaction-retention: 30m"),
	restore: `$REAL_ETCDUTL snapshot restore $BACKUP` + restoreFlags,
}, {
	name: "Bitnami", members: 3, login: "--user root:secret",
	start: memberVariables + existingWithData + `ETCD_ROOT_PASSWORD=secret ETCD_ON_K8S=yes ETCD_DISASTER_RECOVERY=yes \
		ETCD_LOG_LEVEL=info ETCD_AUTO_TLS=false ETCD_CERT_FILE= ETCD_INITIAL_CLUSTER_TOKEN=etcd-cluster-k8s ETCD_BCRYPT_COST=4 exec etcd`,
	setUp: `etcdctl user add root --interactive=false <<<secret; etcdctl user grant-role root root; etcdctl auth enable
		etcdctl --user root:secret member list | grep -w $PEER | grep -E '^[0-9a-f]+, started'`,
	health: `grep 'established TCP streaming connection with remote peer' server.log; test -d $DATA/member/snap
		etcdctl endpoint health --user root:secret`,
	backup:  `etcdctl --user root:secret snapshot save $BACKUP`,
	restore: `etcdctl snapshot restore $BACKUP --initial-cluster-token etcd-cluster-k8s` + restoreFlags,
}, {
	name:    "APISIX",
	start:   freePeerPort + `exec env ETCD_ENABLE_V2=true ETCD_DATA_DIR=$DATA ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=$CLIENT etcd`,
	health:  `curl -fsS $CLIENT/version | grep '"etcdcluster":"3'; curl -fsS $CLIENT/v3/kv/range -d '{"key":"aw=="}'; curl -fsS $CLIENT/v2/keys`,
	restore: `etcdctl snapshot restore $BACKUP --data-dir $DATA`,
}, {
	name: "Milvus",
	start: freePeerPort + `ETCD_AUTO_COMPACTION_MODE=revision ETCD_AUTO_COMPACTION_RETENTION=1000 ETCD_QUOTA_BACKEND_BYTES=4294967296 \
		ETCD_SNAPSHOT_COUNT=50000 exec etcd -advertise-client-urls=$CLIENT -listen-client-urls $CLIENT --data-dir $DATA`,
}, {
	name: "Pigsty", tls: true,
	start: withConfigFile("", "quota-backend-bytes: 17179869184", "auto-compaction-mode: periodic", `auto-compaction-retention: "24h"`,
		"logger: zap", "log-level: info", "log-format: json", `log-outputs: ["$PWD/etcd.log"]`, "enable-log-rotation: true",
		`log-rotation-config-json: '{"maxsize": 100, "maxage": 14, "maxbackups": 0, "localtime": true, "compress": true}'`),
	health: `etcdctl endpoint health; test -s etcd.log`,
}, {
	name: "autobase", tls: true,
	// A fifth of its timeouts: without the advance of ticks, each start waits for a whole one.
	start: memberVariables + tlsVariables + `ETCD_ELECTION_TIMEOUT=1000 ETCD_HEARTBEAT_INTERVAL=200 ETCD_TLS_MIN_VERSION=TLS1.2 \
		ETCD_INITIAL_ELECTION_TICK_ADVANCE=false ETCD_AUTO_COMPACTION_RETENTION=1 exec etcd`,
	health: `etcdctl endpoint health 2>&1 | grep 'is healthy'`,
}, {
	name:    "Debian",
	start:   freePeerPort + `exec env ETCD_NAME=$NAME ETCD_DATA_DIR=$DATA ETCD_{LISTEN,ADVERTISE}_CLIENT_URLS=$CLIENT etcd`,
	restore: `etcdctl snapshot restore $BACKUP --data-dir $DATA; etcdctl defrag --data-dir $DATA`,
}, {
	name:   "Vitess",
	start:  freePeerPort + `exec etcd --data-dir $DATA/ --listen-client-urls $CLIENT --advertise-client-urls $CLIENT`,
	health: `curl -sS $CLIENT`,
}, {
	name: "Cilium", tls: true,
	start: freePeerPort + `CLIENT=https://[127.0.0.1]:${CLIENT##*:}
		exec etcd --name=clustermesh-apiserver --client-cert-auth --trusted-ca-file=$CA --cert-file=$CERT --key-file=$KEY \
		--auto-compaction-retention=1 --metrics=basic --listen-metrics-urls=http://[127.0.0.1]:${METRICS#*:}` + clientFlags,
	setUp: `etcdctl user add root --no-password; etcdctl user grant-role root root; etcdctl auth enable`,
}, {
	name:   "envtest",
	start:  `exec etcd --listen-peer-urls=http://localhost:0 --unsafe-no-fsync=true` + clientFlags,
	health: `curl -fsS $CLIENT/health`,
}}

// machines returns a shell for each member.
func (i installer) machines(t *testing.T) (shells []*harness.Shell) {
	scheme := "http://"
	shared := []string{"DATA=data", "BACKUP=" + t.TempDir() + "/backup.db", "REAL_ETCDUTL=" + harness.Etcdutl(t)}
	if i.tls {
		scheme = "https://"
		for _, variable := range certificates(t) {
			shared = append(shared, variable, "ETCDCTL_"+strings.Replace(variable, "CA=", "CACERT=", 1))
		}
	}
	var cluster []string
	for number := range max(i.members, 1) {
		cluster = append(cluster, fmt.Sprintf("m%d=%s%s", number, scheme, harness.FreeAddr()))
	}
	for _, member := range cluster {
		name, peer, _ := strings.Cut(member, "=")
		client := scheme + harness.FreeAddr()
		own := []string{"NAME=" + name, "PEER=" + peer, "CLIENT=" + client, "ETCDCTL_ENDPOINTS=" + client,
			"CLUSTER=" + strings.Join(cluster, ","), "METRICS=" + harness.FreeAddr(), "SPARE=" + harness.FreeAddr()}
		shells = append(shells, harness.NewShell(t, slices.Concat(shared, own)...))
	}
	return shells
}

func TestInstallerStartsBacksUpAndRestores(t *testing.T) {
	for _, i := range installers {
		t.Run(i.name, func(t *testing.T) {
			t.Parallel()
			machines := i.machines(t)
			// whileRunning starts the cluster, runs a script on its first machine, and stops the cluster.
			whileRunning := func(script string) string {
				for _, machine := range machines {
					defer machine.Start(t, i.start)()
				}
				for _, machine := range machines {
					machine.WaitFor(t, cmp.Or(i.health, "etcdctl endpoint health"))
				}
				return machines[0].Run(t, "export ETCDCTL_COMMAND_TIMEOUT=1m\n"+script).Stdout
			}
			whileRunning("etcdctl put key saved\n" + i.setUp)
			whileRunning(cmp.Or(i.backup, "etcdctl snapshot save $BACKUP"))
			for _, machine := range machines {
				machine.Run(t, "rm -r $DATA\n"+cmp.Or(i.restore, "etcdutl snapshot restore $BACKUP"+restoreFlags))
			}
			harness.Equal(t, "restored key", whileRunning("etcdctl get key "+i.login), "key\nsaved\n")
		})
	}
}
