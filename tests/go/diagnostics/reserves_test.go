package diagnostics

import (
	"context"
	"crypto/x509"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// slowIncidents build up over time. Each causes its fault, and returns the member that alerts and the finding.
var slowIncidents = map[string]func(*testing.T) (*harness.Server, string){
	"CastdCertificateExpires": func(t *testing.T) (*harness.Server, string) {
		pair := issue(t, authority(t), 29*day)
		s := harness.StartAlone(t, "--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile)
		logLines(t, s, "certificate expires soon or has expired", pair.CertFile)
		return s, `m1: a certificate in ` + pair.CertFile + ` expires on ` + pair.Cert.NotAfter.UTC().Format(time.DateOnly)
	},
	"CastdSlowLink": func(t *testing.T) (*harness.Server, string) {
		c := harness.PrepareCluster(t, 3)
		far := c.Members[2]
		link := harness.StartPeerProxy(t, far)
		far.SetFlags("--initial-advertise-peer-urls=http://" + link.Addr)
		for _, s := range c.Members {
			s.SetBootstrapFlags(fmt.Sprintf("--initial-cluster=m1=%s,m2=%s,m3=http://%s", c.Members[0].PeerURL(), c.Members[1].PeerURL(), link.Addr))
		}
		c.StartAll(t)
		link.SetDelay(100 * time.Millisecond)
		return c.Members[0], far.Name + `: slow network link: a round trip takes [\d.]+ m?s to m\d, [\d.]+ m?s to m\d`
	},
	"CastdClientHoldsManyWatchers": func(t *testing.T) (*harness.Server, string) {
		s := harness.StartAlone(t)
		conn, address := connect(t, s)
		for range 2 {
			stream, err := pb.NewWatchClient(conn).Watch(t.Context())
			harness.Fatal(t, err)
			for n := range 1000 {
				create := &pb.WatchCreateRequest{Key: fmt.Append(nil, n)}
				harness.Fatal(t, stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
				_, err = stream.Recv()
				harness.Fatal(t, err)
			}
		}
		return s, `m1: client ` + address + ` holds 2000 watchers`
	},
	"CastdClientHoldsManyLeases": func(t *testing.T) (*harness.Server, string) {
		s := harness.StartAlone(t, "--unsafe-no-fsync")
		conn, address := connect(t, s)
		for id := range int64(1001) {
			_, err := pb.NewLeaseClient(conn).LeaseGrant(ctx(t), &pb.LeaseGrantRequest{ID: id + 1, TTL: 3600})
			harness.Fatal(t, err)
		}
		_, err := s.Client(t).Revoke(ctx(t), 1)
		harness.Fatal(t, err)
		return s, `m1: client ` + address + ` holds 1000 leases`
	},
	"CastdHistoryFillsQuota": func(t *testing.T) (*harness.Server, string) {
		return startWithHistory(t), `m1: history grows .* the quota is reached in \d+ .*--auto-compaction-retention`
	},
	"CastdDiskAlmostFull": func(t *testing.T) (*harness.Server, string) {
		s, dir := harness.StartOnSmallDisk(t, `exec "$@"`)
		free := int64(s.Metric(t, `castd_disk_free_bytes{disk="store"}`))
		harness.Fatal(t, exec.Command("fallocate", "-l", fmt.Sprint(free-120<<20), dir+"/other").Run())
		return s, `m1: the disk of the log and the store is almost full: \d+ MB of 419 MB are left`
	},
	"CastdConnectionsAlmostFull": func(t *testing.T) (*harness.Server, string) {
		s := harness.StartAlone(t, "--cores=2")
		s.RestartThrough(t, `ulimit -n 250; exec "$@"`)
		for range 85 {
			conn, _ := connect(t, s)
			harness.Fatal(t, rangeCall(pb.NewKVClient(conn))(ctx(t)))
		}
		return s, `m1: \d+ of at most 100 client connections are open; 127.0.0.1 holds \d\d`
	},
	"CastdCPUThrottled": func(t *testing.T) (*harness.Server, string) {
		s := harness.StartAlone(t)
		s.LimitCPU(t, 0.05)
		read := rangeCall(pb.NewKVClient(s.Conn(t)))
		for range 4 {
			repeat(t, time.Millisecond, func(ctx context.Context) { _ = read(ctx) })
		}
		return s, `m1: throttled by its CPU limit`
	},
	"CastdLittleMemory": func(t *testing.T) (*harness.Server, string) {
		s := startWithMemory(t, 1000e6)
		s.TakeMemory(t, int64(s.Metric(t, "castd_memory_available_bytes")-90e6))
		return s, `m1: memory runs out: \d+ MB of 1\d*[.0]* [MG]B are left`
	},
	"CastdKeysFillMemory": func(t *testing.T) (*harness.Server, string) {
		s := startWithMemory(t, 160<<20)
		client := s.Client(t)
		for n := 0; s.Metric(t, "castd_key_memory_bytes") < 0.85*s.Metric(t, "castd_key_memory_max_bytes"); n++ {
			put(t, client, fmt.Sprint(n, strings.Repeat("k", 500_000)), 1)
		}
		return s, `m1: keys and their history take \d+ % of the memory for keys: [\d.]+ MB are left`
	},
}

func TestKeyMemoryReachesItsMaximumWhenPutsOfShortKeysAreRefused(t *testing.T) {
	s := startWithMemory(t, 160<<20)
	client, ctx := s.Client(t), harness.Context(t, 2*time.Minute)
	var err error
	for batch := 0; err == nil; batch++ {
		var puts []clientv3.Op
		for n := range 128 {
			puts = append(puts, clientv3.OpPut(fmt.Sprint(batch, "/", n), ""))
		}
		_, err = client.Txn(ctx).Then(puts...).Commit()
	}
	if !strings.Contains(err.Error(), "the keys and their history fill") {
		t.Fatal(err)
	}
	// A checkpoint may have packed the newest records since the refusal.
	if used, most := s.Metric(t, "castd_key_memory_bytes"), s.Metric(t, "castd_key_memory_max_bytes"); used < 0.95*most {
		t.Errorf("puts are refused at %.0f of %.0f bytes", used, most)
	}
}

const day = 24 * time.Hour

func authority(t *testing.T) *harness.Authority {
	ca, err := harness.NewAuthority(t.TempDir())
	harness.Fatal(t, err)
	return ca
}

func issue(t *testing.T, ca *harness.Authority, left time.Duration) harness.KeyPair {
	pair, err := ca.Issue("member", func(cert *x509.Certificate) { cert.NotAfter = time.Now().Add(left) })
	harness.Fatal(t, err)
	return pair
}

// startWithHistory fills a fifth of the quota with the history of one key.
func startWithHistory(t *testing.T) *harness.Server {
	s := harness.StartAlone(t, "--quota-backend-bytes=20000000")
	client := s.Client(t)
	for range 40 {
		put(t, client, "/app/state", 100_000)
	}
	return s
}

func startWithMemory(t *testing.T, bytes int64) *harness.Server {
	s := harness.StartAlone(t)
	s.Stop(t)
	s.LimitMemory(t, bytes)
	s.Restart(t)
	return s
}

func TestSlowIncidentsHaveAFindingAndAnAlert(t *testing.T) {
	t.Parallel()
	for alert, cause := range slowIncidents {
		t.Run(alert, func(t *testing.T) {
			t.Parallel()
			s, finding := cause(t)
			p := startPrometheus(t, s)
			waitForTop(t, s, "members", finding)
			p.waitForAlert(t, alert, s)
		})
	}
}

func TestFindingsEndWithTheirCauses(t *testing.T) {
	t.Parallel()
	s := startWithHistory(t)
	waitForTop(t, s, "members", "history grows")
	client := s.Client(t)
	_, err := client.Compact(ctx(t), put(t, client, "/app/state", 1), clientv3.WithCompactPhysical())
	harness.Fatal(t, err)
	harness.Equal(t, "history after a compaction", strings.Contains(top(t, s), "history grows"), false)

	ca := authority(t)
	pair := issue(t, ca, -time.Minute)
	s.Stop(t)
	s.RestartWith(t, "--cert-file="+pair.CertFile, "--key-file="+pair.KeyFile)
	harness.Fatal(t, matches(top(t, s), pair.CertFile+" has expired on"))
	// A certificate without its key is not in use.
	harness.Fatal(t, os.Rename(issue(t, authority(t), 31*day).CertFile, pair.CertFile))
	harness.Fatal(t, matches(top(t, s), pair.CertFile+" has expired on"))
	issue(t, ca, 31*day)
	harness.Equal(t, "a renewed certificate", strings.Contains(top(t, s), "certificate"), false)
}

func TestCheckNamesCertificatesThatEndAndNoRetiredCA(t *testing.T) {
	t.Parallel()
	s, ca := harness.StartAlone(t), authority(t)
	own := issue(t, ca, 90*day)
	current, err := os.ReadFile(ca.CAFile)
	harness.Fatal(t, err)
	check := func(flags ...string) string {
		args := slices.Concat([]string{"check"}, s.Flags(), []string{"--cert-file", own.CertFile, "--key-file", own.KeyFile}, flags)
		lines := regexp.MustCompile(`(?m)^.* a certificate in .*$`)
		return lines.FindString(harness.NewShell(t).Exec(t, harness.ToolPath("castd"), args...).Stdout)
	}
	for left, want := range map[time.Duration]string{-31 * day: `^$`, -time.Minute: `^note .*ca.pem has expired on`, 10 * day: `^note .*ca.pem expires on`, 31 * day: `^$`} {
		other, err := os.ReadFile(issue(t, authority(t), left).CertFile)
		harness.Fatal(t, err)
		harness.Fatal(t, os.WriteFile(ca.CAFile, slices.Concat(other, current), 0o600))
		harness.Fatal(t, matches(check("--trusted-ca-file", ca.CAFile), want))
	}
	issue(t, ca, -time.Minute)
	harness.Fatal(t, matches(check(), `^FAIL .*member.pem has expired on`))
}
