package v2

import (
	"embed"
	"flag"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

//go:embed *.txt
var texts embed.FS

const (
	versionTimeout = 20 * time.Second
	// maxIndexGap is the number of writes that align adds at most.
	maxIndexGap = 100
)

func TestMain(m *testing.M) {
	// Run more tests at once than there are cores, because they mostly wait.
	if err := flag.Set("test.parallel", "4"); err != nil {
		panic(err)
	}
	harness.Main(m)
}

// pair is the server under test and etcd 3.4, in this order.
type pair [2]*runner

func startPair(t *testing.T, flags ...string) pair {
	t.Helper()
	etcd, etcdctl := harness.Etcd(t, "3.4"), harness.Reference(t, "etcdctl-3.4")
	flags = append(flags, "--enable-v2")
	return newPair(t, harness.StartAlone(t, flags...), harness.StartBinary(t, etcd, flags...), etcdctl)
}

func newPair(t *testing.T, ours, theirs *harness.Server, etcdctl string) pair {
	t.Helper()
	// The cluster version is etcd's last own write to the v2 store. A later write would change the indexes.
	ours.WaitForOwnVersion(t, versionTimeout)
	theirs.WaitForOwnVersion(t, versionTimeout)
	return pair{newRunner(t, ours, etcdctl), newRunner(t, theirs, etcdctl)}
}

// align writes to the server with the lower index until both have the same. Thus a
// difference in one sequence does not reappear in all later ones.
func (p pair) align(t *testing.T) {
	t.Helper()
	for range maxIndexGap {
		ours, theirs := p[0].index(t), p[1].index(t)
		if ours == theirs {
			for _, r := range p {
				for i, name := range []string{"BEFORE", "FIRST", "SECOND", "THIRD"} {
					r.variables[name] = fmt.Sprint(ours + uint64(i))
				}
			}
			return
		}
		behind := p[0]
		if theirs < ours {
			behind = p[1]
		}
		_, err := behind.request("PUT /v2/keys/_align", nil)
		harness.Fatal(t, err)
	}
	t.Fatalf("the indexes of the servers differ by more than %d", maxIndexGap)
}

// compare runs the sequences of a file on both servers at the same time. It returns what
// etcd sent.
func (p pair) compare(t *testing.T, file string) string {
	t.Helper()
	text, err := texts.ReadFile(file)
	harness.Fatal(t, err)
	sequences, err := parse(string(text))
	harness.Fatal(t, err)
	var sent strings.Builder
	for _, s := range sequences {
		t.Run(s.name, func(t *testing.T) {
			p.align(t)
			var results [2][]string
			var both sync.WaitGroup
			for i, r := range p {
				both.Go(func() { results[i] = r.runAll(s.steps) })
			}
			both.Wait()
			for i, step := range s.steps {
				where, got, want := fmt.Sprintf("%s:%d: %s", file, step.line, step.text), results[0][i], results[1][i]
				harness.Equal(t, where, got, want)
				if strings.Contains(want, failure) {
					t.Errorf("%s: etcd: %s", where, want)
				}
				sent.WriteString(want)
			}
		})
	}
	return sent.String()
}

func TestKeysEqualThoseOfEtcd(t *testing.T) {
	t.Parallel()
	p := startPair(t)
	harness.Equal(t, "index of a new server", p[0].index(t), p[1].index(t))
	p.compare(t, "keys.txt")
}

func TestWatchesEqualThoseOfEtcd(t *testing.T) {
	t.Parallel()
	startPair(t).compare(t, "watch.txt")
}

func TestAuthEqualsThatOfEtcd(t *testing.T) {
	t.Parallel()
	startPair(t).compare(t, "auth.txt")
}

func TestOutputOfEtcdctlEqualsThatOnEtcd(t *testing.T) {
	t.Parallel()
	startPair(t).compare(t, "etcdctl.txt")
}

func TestMembershipEqualsThatOfEtcd(t *testing.T) {
	t.Parallel()
	etcd, etcdctl := harness.Etcd(t, "3.4"), harness.Reference(t, "etcdctl-3.4")
	// The strict check would refuse changes in the first seconds.
	flags := []string{"--enable-v2", "--strict-reconfig-check=false"}
	ours, theirs := harness.StartCluster(t, 3, flags...), harness.StartClusterOf(t, etcd, 3, flags...)
	newPair(t, ours.Leader(t), theirs.Leader(t), etcdctl).compare(t, "members.txt")
	newPair(t, ours.Followers(t)[0], theirs.Followers(t)[0], etcdctl).compare(t, "follower.txt")
}

func TestKeysAndEventsSurviveAKill(t *testing.T) {
	t.Parallel()
	p := startPair(t)
	p.compare(t, "before_kill.txt")
	for _, r := range p {
		r.server.Kill(t)
		r.server.Restart(t)
		_, err := r.repeat("404 GET /v2/keys/expired", nil)
		harness.Fatal(t, err)
	}
	p.compare(t, "after_kill.txt")
}
