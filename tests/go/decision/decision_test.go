// Package decision follows the manual from the recording of an etcd to its comparison with castd.
package decision

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	agents   = 60
	patience = 5 * time.Minute
)

func TestMain(m *testing.M) {
	os.Setenv(harness.TLSEnv, "1")
	harness.Main(m)
}

// startFleet starts agents that each renew a lease, and watch a shared key and a quiet key. A leader updates the shared key.
func startFleet(t *testing.T, s *harness.Server) (stop func()) {
	ctx := harness.Context(t, patience)
	var clients []*clientv3.Client
	for agent := range agents {
		c := s.ClientAs(t, "root")
		lease, err := c.Grant(ctx, 10)
		harness.Fatal(t, err)
		_, err = c.Put(ctx, fmt.Sprint("/agents/", agent), "up", clientv3.WithLease(lease.ID))
		harness.Fatal(t, err)
		_, err = c.KeepAlive(ctx, lease.ID)
		harness.Fatal(t, err)
		for _, key := range []string{"/config", fmt.Sprint("/orders/", agent)} {
			<-c.Watch(ctx, key, clientv3.WithCreatedNotify())
		}
		clients = append(clients, c)
	}
	go func() {
		for range time.Tick(200 * time.Millisecond) {
			if _, err := clients[0].Txn(ctx).Then(clientv3.OpPut("/config", strings.Repeat("x", 100))).Commit(); err != nil {
				return
			}
		}
	}()
	return func() {
		for _, c := range clients {
			_ = c.Close()
		}
	}
}

// addUsers gives the role root to the name in the harness's certificate, and enables authentication.
func addUsers(t *testing.T, s *harness.Server) {
	admin, ctx := s.Client(t), harness.Context(t, patience)
	_, err := admin.UserAdd(ctx, "client", "x")
	harness.Fatal(t, err)
	_, err = admin.UserGrantRole(ctx, "client", "root")
	harness.Fatal(t, err)
	s.EnableAuth(t)
}

// members returns the manual's list of three endpoints.
func members(network string) string {
	return fmt.Sprintf("https://%[1]s1:2379,https://%[1]s2:2379,https://%[1]s3:2379", network)
}

func TestManualLeadsFromARecordingToAComparison(t *testing.T) {
	const quick = "--bcrypt-cost=4"
	etcd, castd := harness.StartReference(t, quick), harness.StartAlone(t, quick)
	addUsers(t, etcd)
	addUsers(t, castd)
	stopFleet := startFleet(t, etcd)

	dir, security := t.TempDir(), harness.CurrentSecurity()
	harness.Fatal(t, os.Symlink(harness.Etcd(t, "3.7"), filepath.Join(dir, "etcd")))
	harness.Fatal(t, os.Symlink(harness.ToolPath("loadtest"), filepath.Join(dir, "loadtest")))
	// Other tests share the machine, so the runs are short, and their threshold is high.
	steps := harness.Guide(t, "docs/LOADTEST.md", "From your cluster to a decision",
		members("10.0.0."), etcd.URL(), members("10.0.1."), castd.URL(), "root:secret", "root:x",
		"ca.crt", security.CAFile, "client.crt", security.CertFile, "client.key", security.KeyFile,
		"--duration 1m", "--duration 5s", `"100ms"`, `"1m"`, "--scale 200 ", "--scale 200 --duration 5s ",
		"--members 3", "--members 3 --rounds 1 --seconds 3")
	exports, _, _ := strings.Cut(steps[0].Commands, "loadtest record")
	shell := harness.NewShell(t)
	follow := func(steps ...harness.Step) {
		for _, step := range steps {
			step.Commands = "PATH=" + dir + ":$PATH\n" + exports + step.Commands
			shell.Follow(t, step)
		}
	}
	follow(steps[0])
	stopFleet()
	follow(steps[1:]...)

	checkDoubledFleet(t, shell.Run(t, "cat castd.json").Stdout)
	for _, page := range []string{"compare.html", "clusters.html"} {
		text := shell.Run(t, "cat "+page).Stdout
		harness.Matches(t, text, `<h1><span><b>PASS</b> castd[^<]*</span> <span><b>PASS</b> etcd 3\.7`)
		harness.Matches(t, text, `(?s)p99 of transactions \(watch\).*Rate per second.*Latency by percentile.*Resident memory`)
	}
}

func checkDoubledFleet(t *testing.T, text string) {
	var report struct {
		Workloads []struct {
			Name     string
			Settings map[string]string
		}
		Members []struct {
			Series []struct{ Connections float64 }
		}
	}
	harness.Fatal(t, json.Unmarshal([]byte(text), &report))
	var watchers int
	var leases string
	for _, workload := range report.Workloads {
		count, _ := strconv.Atoi(workload.Settings["watchers"])
		watchers += count
		if workload.Name == "leases" {
			leases = workload.Settings["keys"]
		}
	}
	harness.Equal(t, "watchers", watchers, 2*2*agents)
	harness.Equal(t, "leases", leases, fmt.Sprint(2*agents))
	// The number of etcd's connections is an estimate, and each workload has a few more.
	if connections := report.Members[0].Series[0].Connections; connections < 1.8*agents || connections > 2*agents+45 {
		t.Errorf("%v connections stand for twice %d agents", connections, agents)
	}
}
