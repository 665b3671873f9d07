package diagnostics

import (
	"fmt"
	"math/rand"
	"strings"
	"testing"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func generateOp(random *rand.Rand, key string, mayNest bool) clientv3.Op {
	previous := harness.Pick(random, nil, []clientv3.OpOption{clientv3.WithPrevKV()})
	// etcd 3.7 reads the previous pair of a put in a transaction twice, and castd once.
	isInTxn := strings.HasSuffix(key, "/")
	switch kind := random.Intn(6); {
	case kind == 0:
		return clientv3.OpGet(key)
	case kind == 1:
		return clientv3.OpDelete(key, previous...)
	case isInTxn && (kind == 2 || !mayNest):
		return clientv3.OpPut(key, "v")
	case kind == 2:
		return clientv3.OpPut(key, "v", previous...)
	}
	var compares []clientv3.Cmp
	for range random.Intn(4) {
		compares = append(compares, clientv3.Compare(clientv3.Version(key), harness.Pick(random, "=", ">"), 0))
	}
	var branches [2][]clientv3.Op
	for at := range random.Intn(5) {
		branches[at%2] = append(branches[at%2], generateOp(random, fmt.Sprint(key, at, "/"), random.Intn(4) == 0))
	}
	return clientv3.OpTxn(compares, branches[0], branches[1])
}

func TestGeneratedRequestsAreCountedAsInEtcd(t *testing.T) {
	t.Parallel()
	servers := []*harness.Server{harness.StartAlone(t, harness.FastFlags...), harness.StartReference(t, harness.FastFlags...)}
	harness.EachSeed(t, 3, func(t *testing.T, random *rand.Rand) {
		var ops []clientv3.Op
		for range 100 {
			ops = append(ops, generateOp(random, harness.Pick(random, "a", "b", "a0", "b1"), true))
		}
		increases := [2]map[string]float64{{}, {}}
		for at, s := range servers {
			add := func(sign float64) {
				for _, kind := range []string{"range", "put", "delete", "txn"} {
					increases[at][kind] += sign * s.Metric(t, "etcd_mvcc_"+kind+"_total")
				}
			}
			add(-1)
			client := s.Client(t)
			for _, op := range ops {
				_, err := client.Do(ctx(t), op)
				harness.Fatal(t, err)
			}
			add(1)
		}
		harness.Equal(t, "increases", fmt.Sprint(increases[0]), fmt.Sprint(increases[1]))
	})
	harness.Equal(t, "commits", servers[0].Metric(t, "etcd_disk_backend_commit_duration_seconds_count") > 100, true)
}

func TestLossOfQuorumIsCountedAsInEtcd(t *testing.T) {
	for name, start := range map[string]func(testing.TB, int, ...string) *harness.Cluster{"castd": harness.StartCluster, "etcd": harness.StartReferenceCluster} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := start(t, 3)
			s := c.Leader(t)
			for _, follower := range c.Followers(t) {
				follower.Kill(t)
			}
			names := []string{"proposals_failed", "slow_read_indexes", "read_indexes_failed"}
			read := func(at int) float64 { return s.Metric(t, "etcd_server_"+names[at]+"_total") }
			before := []float64{read(0), read(1), read(2)}
			kv := pb.NewKVClient(s.Conn(t))
			abandon(t, 7, putCall(kv))
			abandon(t, 1, rangeCall(kv))
			harness.Eventually(t, limit, fmt.Sprint(names), func() error {
				return matches(fmt.Sprint(read(0)-before[0], read(1)-before[1], read(2)-before[2]), "^7 1 0$")
			})
		})
	}
}

func TestMemberDefragmentsByItself(t *testing.T) {
	// Each block keeps more than half of its records, so a compaction alone frees nothing.
	for name, flags := range map[string][]string{
		"at the threshold": {"--auto-defrag-threshold-megabytes=1"},
		"before the quota": {"--auto-defrag-threshold-megabytes=1000", "--quota-backend-bytes=4300000"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := harness.StartAlone(t, flags...)
			client, revision := s.Client(t), int64(0)
			for n := range 270 {
				put(t, client, fmt.Sprint("kept", n), 10_000)
				revision = put(t, client, "overwritten", 5000)
			}
			_, err := client.Compact(ctx(t), revision, clientv3.WithCompactPhysical())
			harness.Fatal(t, err)
			// This fits only without the unused bytes.
			put(t, client, "last", 1_000_000)
			harness.Eventually(t, limit, "nothing is unused", func() error {
				status, err := s.Status()
				harness.Fatal(t, err)
				return matches(fmt.Sprint(status.DbSize-status.DbSizeInUse, status.Errors), `^0 \[\]$`)
			})
			logLines(t, s, "starting automatic defragmentation", "")
		})
	}
}

func TestAutomaticDefragmentationKeepsTheQuota(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, "--auto-defrag-threshold-megabytes=1", "--quota-backend-bytes=1000000")
	fillQuota(t, s.Client(t))
	harness.Equal(t, "size", s.Metric(t, "etcd_mvcc_db_total_size_in_bytes") < 1_200_000, true)
}

func TestMetricsAreCompressedAsInEtcd(t *testing.T) {
	t.Parallel()
	ours, theirs, shell := harness.StartAlone(t), harness.StartReference(t), harness.NewShell(t)
	for _, accepted := range []string{"", "gzip", "identity", "br", "*", "deflate, gzip", "gzip;q=0", "gzip; q=0.5", "gzip;q=0.0, br", "x-gzip"} {
		encoding := func(s *harness.Server) string {
			return shell.Run(t, fmt.Sprintf(`curl -fsS -H 'Accept-Encoding: %s' -D head -o page %s/metrics &&
				gzip -cdf page | grep -c ^etcd_server_has_leader && sed -n 's/^content-encoding: gzip/gzip/Ip' head`, accepted, s.MetricsAddr)).Stdout
		}
		harness.Equal(t, "encoding for "+accepted, encoding(ours), encoding(theirs))
	}
	proxy := ours.StartOwnProxy(t)
	for _, path := range []string{"/metrics", "/proxy/metrics"} {
		shell.Run(t, fmt.Sprintf(`curl -fsS -H 'Accept-Encoding: gzip' -o page %s%s && gzip -cd page | grep '^# TYPE'`, proxy.Addr, path))
	}
}
