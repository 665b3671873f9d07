// Package longrun runs all parts of castd together, for as long as CASTD_SOAK says.
package longrun

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	memoryLimit = 512 << 20
	pause       = 3 * time.Second
	patience    = 2 * time.Minute
)

func TestMain(m *testing.M) {
	os.Setenv(harness.TLSEnv, "1")
	harness.Main(m)
}

type deployment struct {
	voters         *harness.Cluster
	replica, proxy *harness.Server
}

func (d deployment) servers() []*harness.Server {
	return append(slices.Clone(d.voters.Members), d.replica, d.proxy)
}

// deploy starts the servers with the settings of docs/DEPLOY.md, shorter intervals, limits and audit logs.
func deploy(t *testing.T, interval time.Duration) deployment {
	c := harness.PrepareCluster(t, 3, "--max-learners=2", "--auto-defrag-threshold-megabytes=100",
		"--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
		fmt.Sprint("--auto-compaction-retention=", interval), fmt.Sprint("--corrupt-check-time=", interval))
	for _, voter := range c.Members {
		addAuditLog(voter)
		voter.LimitMemory(t, memoryLimit)
	}
	c.StartAll(t)
	d := deployment{voters: c, proxy: harness.StartProxyOf(t, harness.ToolPath("castd"), c.Members...)}
	d.proxy.Stop(t)
	d.proxy.LimitMemory(t, memoryLimit)
	d.proxy.RestartProxy(t)

	endpoints := harness.URLs(c.Members...)
	d.replica = c.Join(t, "--serve-as-learner")
	addAuditLog(d.replica)
	d.replica.LimitMemory(t, memoryLimit)
	d.replica.UseJoin(endpoints)
	d.replica.Launch(t)
	d.replica.WaitReady(t)
	c.Forget(d.replica)

	// `client` is the common name of the harness's certificate.
	c.Shell(t).Run(t, `
		castctl role add app && castctl role grant-permission app readwrite /loadtest/ --prefix
		castctl user add app:x && castctl user grant-role app app
		castctl user add client --no-password && castctl user grant-role client root
		castctl role add runaway && castctl role grant-permission runaway write /runaway
		castctl user add runaway:x && castctl user grant-role runaway runaway
		castctl put /kept value`)
	c.Members[0].EnableAuth(t)
	c.Shell(t).Run(t, setLimits)
	return d
}

// disturb moves the leadership in each second step, and pauses a server in the others.
func (d deployment) disturb(t *testing.T, step int) {
	if step%2 == 0 {
		d.voters.MakeLeader(t, d.voters.Followers(t)[step/2%2])
		return
	}
	leader := d.voters.Leader(t)
	targets := []*harness.Server{leader, d.replica, leader, d.proxy, d.voters.Followers(t)[0]}
	target := targets[step/2%len(targets)]
	target.Pause(t)
	time.Sleep(pause)
	target.Resume(t)
}

// state describes all keys at one revision.
type state struct {
	revision int64
	keys     string
}

func readState(t *testing.T, s *harness.Server) state {
	all, err := s.SingleClient(t).Get(harness.Context(t, patience), "", clientv3.WithPrefix())
	harness.Fatal(t, err)
	digest := sha256.New()
	for _, kv := range all.Kvs {
		fmt.Fprintf(digest, "%q %q %d %d %d %d\n", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	return state{all.Header.Revision, fmt.Sprintf("%d keys, digest %x", len(all.Kvs), digest.Sum(nil))}
}

// checkRestore lets etcd serve the archive's state at a revision.
func checkRestore(t *testing.T, shell *harness.Shell, want state) {
	shell.WaitFor(t, fmt.Sprintf("castctl archive restore $URL --at %d --output %[1]d.db", want.revision))
	c := harness.PrepareCluster(t, 1)
	c.UseBinary(harness.Etcd(t, "3.7"))
	c.Restore(t, filepath.Join(shell.Dir, fmt.Sprint(want.revision, ".db")), []string{harness.Etcdutl(t)})
	c.StartAll(t)
	harness.Equal(t, "the restored keys", readState(t, c.Members[0]).keys, want.keys)
	t.Logf("the archive restores revision %d: %s", want.revision, want.keys)
}

func TestLongRunKeepsAllGuaranteesAndLeaksNothing(t *testing.T) {
	length := cmp.Or(harness.SoakTime(t), 3*time.Minute)
	interval := max(length/18, 30*time.Second)
	d := deploy(t, interval)
	archiveURL := "URL=file://" + t.TempDir()

	archiver := d.voters.Shell(t, archiveURL)
	archiver.Limit = length + time.Hour
	archiver.Start(t, fmt.Sprintf("exec castctl archive run $URL --base-interval %.0fs --retention %.0fs", 2*interval.Seconds(), 4*interval.Seconds()))

	profile, err := filepath.Abs("profile.toml")
	harness.Fatal(t, err)
	load := d.voters.Shell(t, "PROFILE="+profile, "LOADTEST="+harness.ToolPath("loadtest"))
	load.Limit = archiver.Limit
	load.Start(t, fmt.Sprintf(`"$LOADTEST" run "$PROFILE" --duration %.0fs --check --user app:x --endpoints %s --quota 2GiB >report &
		trap 'kill $!' TERM; wait $! && echo 0 >status || echo $? >status`, length.Seconds(), harness.URLs(d.servers()...)))

	stopRunaway := startRunaway(t, d.voters.Members[0])

	processes := []*process{{name: "archiver", pid: archiver.Started.Pid}}
	for _, s := range d.servers() {
		processes = append(processes, &process{name: s.Name, pid: s.Pid(), dataDir: s.DataDir()})
	}
	samples := time.Tick(time.Second)
	faults := time.Tick(max(length/60, 20*time.Second))
	steps := 0
	for end := time.After(length); end != nil; {
		select {
		case <-samples:
			for _, p := range processes {
				p.sample(t)
			}
			if _, err := os.Stat(filepath.Join(load.Dir, "status")); err == nil {
				t.Fatalf("loadtest has ended early:\n%s", load.Run(t, "cat report").Stdout)
			}
		case <-faults:
			d.disturb(t, steps)
			steps++
		case <-end:
			end = nil
		}
	}
	// loadtest began to count later, so it has not yet removed its keys.
	underLoad := readState(t, d.voters.Leader(t))
	t.Logf("%d transfers and pauses", steps)
	checkGrowth(t, processes, length)
	stopRunaway()
	for _, member := range append(slices.Clone(d.voters.Members), d.replica) {
		checkAuditLog(t, member)
	}

	harness.Eventually(t, 15*time.Minute, "the end of loadtest", func() error { return load.Try(t, "test -s status").Err() })
	t.Log("\n" + load.Run(t, "cat report").Stdout)
	if status := load.Run(t, "cat status").Stdout; status != "0\n" {
		t.Errorf("loadtest has exited with %s", status)
	}
	shell := d.voters.Shell(t, archiveURL)
	harness.Equal(t, "alarms", shell.Run(t, "castctl alarm list").Stdout, "")
	checkRestore(t, shell, underLoad)
	checkRestore(t, shell, readState(t, d.voters.Leader(t)))
	t.Log("\n" + shell.Run(t, "castctl archive verify $URL && castctl archive status $URL").Stdout)
}
