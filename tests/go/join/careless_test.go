package join

import (
	"context"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"castd.test/conformance/harness"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	operations = "docs/OPERATIONS.md"
	// The manual's commands are for this member.
	manualName = "m3"
)

// An operator follows the guide 'Replace a member', and makes slips on the way.
type operator struct {
	*harness.Cluster
	t      *testing.T
	random *rand.Rand
	shell  *harness.Shell
}

// guide returns the commands that set the data aside, join, and check the member.
func (o *operator) guide(s *harness.Server) (setAside, join, check harness.Step) {
	var peers []string
	for _, member := range o.Members {
		peers = append(peers, member.Name+"="+member.PeerURL())
	}
	steps := harness.Guide(o.t, operations, "Replace a member",
		"http://10.0.0.1:2379,http://10.0.0.2:2379", harness.URLs(o.Members...),
		"m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380", strings.Join(peers, ","),
		"http://10.0.0.3:2379/readyz", "http://"+s.MetricsAddr+"/readyz",
		"http://10.0.0.3:2379", s.URL(), "http://10.0.0.3:2380", s.PeerURL(),
		"/var/lib/etcd/default", s.DataDir(), manualName, s.Name)
	return steps[0], steps[1], steps[2]
}

// setDataAside takes step 1 of the guide.
func (o *operator) setDataAside(s *harness.Server) {
	s.Kill(o.t)
	s.ClearLog(o.t)
	setAside, _, _ := o.guide(s)
	o.shell.Follow(o.t, setAside)
}

// join starts the command of step 2. Further flags override those of the manual.
func (o *operator) join(s *harness.Server, flags ...string) {
	_, join, _ := o.guide(s)
	words := strings.Fields(strings.ReplaceAll(join.Commands, "\\\n", ""))
	s.UseJoin(words[3])
	s.SetFlags(slices.Concat(words[4:], flags)...)
	s.Launch(o.t)
}

// finish takes steps 4 and 5. The next slip follows as soon as the check has passed.
func (o *operator) finish(s *harness.Server) {
	_, _, check := o.guide(s)
	o.shell.FollowCheck(o.t, check)
	s.LeaveOutJoin()
	s.SetFlags("--initial-cluster-state=existing")
}

// start starts a member without `join`, and reports whether it serves. As in etcd, a member that lacks acknowledged
// entries exits, unless the leader has changed since.
func (o *operator) start(s *harness.Server, flags ...string) (serves bool) {
	s.SetFlags(append(flags, "--initial-cluster-state=existing")...)
	s.Launch(o.t)
	harness.Eventually(o.t, limit, s.Name+" serves or exits", func() error {
		serves = harness.IsServing(s.Addr)
		if serves || s.Exited() {
			return nil
		}
		return harness.ErrNotYet
	})
	return serves
}

// startWithRightData corrects the directory. A member that has served from the wrong one may need a replacement.
func (o *operator) startWithRightData(s *harness.Server, hasServed bool) {
	if !o.start(s) {
		harness.Equal(o.t, "has served without its data", hasServed, true)
		o.setDataAside(s)
		o.join(s)
	}
}

var slips = []struct {
	name string
	make func(o *operator, s *harness.Server)
}{
	{"wrong directory", func(o *operator, s *harness.Server) {
		s.Stop(o.t)
		hasServed := o.start(s, "--data-dir="+o.t.TempDir()+"/mistyped")
		s.WaitForLog(o.t, "has run before, but starts without data")
		s.Kill(o.t)
		o.startWithRightData(s, hasServed)
	}},
	{"wrong directory with join", func(o *operator, s *harness.Server) {
		s.Stop(o.t)
		s.ClearLog(o.t)
		o.join(s, "--data-dir="+o.t.TempDir()+"/mistyped")
		s.WaitForLog(o.t, harness.Pick(o.random, "about to replace its old entry", removed, joined))
		o.setDataAside(s)
		o.join(s)
	}},
	{"late mount", func(o *operator, s *harness.Server) {
		s.Stop(o.t)
		volume := o.t.TempDir() + "/volume"
		harness.Fatal(o.t, os.Rename(s.DataDir(), volume))
		hasServed := o.start(s)
		s.Kill(o.t)
		harness.Fatal(o.t, os.RemoveAll(s.DataDir()))
		harness.Fatal(o.t, os.Rename(volume, s.DataDir()))
		o.startWithRightData(s, hasServed)
	}},
	{"forgotten flag", func(o *operator, s *harness.Server) {
		o.setDataAside(s)
		defaults := []string{"--name=default", "--initial-advertise-peer-urls=http://localhost:2380", "--initial-cluster=" + s.Name + "=" + s.PeerURL()}
		o.join(s, harness.Pick(o.random, defaults...))
		harness.Equal(o.t, "exit code", s.WaitForExit(o.t).ExitCode(), 1)
		o.join(s)
	}},
	{"wrong endpoints", func(o *operator, s *harness.Server) {
		o.setDataAside(s)
		other := harness.StartAlone(o.t)
		o.join(s, "--endpoints="+other.URL())
		harness.Equal(o.t, "exit code", s.WaitForExit(o.t).ExitCode(), 1)
		other.Kill(o.t)
		o.join(s, "--endpoints="+harness.URLs(other, s))
		s.WaitForLog(o.t, "no endpoint lists the members")
		s.Kill(o.t)
		o.join(s)
	}},
	{"dead learner", func(o *operator, s *harness.Server) {
		learner := addLearner(o.t, o.shell)
		o.setDataAside(s)
		o.join(s)
		s.WaitForLog(o.t, "its learners are ["+learner)
		o.shell.WaitFor(o.t, fmt.Sprintf("castctl member remove %s || ! castctl member list | grep %[1]s", learner))
	}},
	{"restart loop", func(o *operator, s *harness.Server) {
		o.setDataAside(s)
		for _, line := range []string{"about to replace", harness.Pick(o.random, removed, "added this member", "started member")} {
			o.join(s)
			s.WaitForLog(o.t, line)
			s.Kill(o.t)
		}
		o.join(s)
	}},
	{"next machine at once", func(o *operator, s *harness.Server) {
		o.setDataAside(s)
		o.join(s)
	}},
}

// keepWriting puts new keys. The returned function stops that, and returns the keys that were acknowledged.
func keepWriting(t *testing.T, client *clientv3.Client) (stop func() []string) {
	ctx, cancel := context.WithCancel(t.Context())
	var acknowledged []string
	var writer sync.WaitGroup
	writer.Go(func() {
		turns := time.Tick(50 * time.Millisecond)
		for number := 0; ctx.Err() == nil; number++ {
			key := fmt.Sprint("written/", number)
			putCtx, cancelPut := context.WithTimeout(ctx, 2*time.Second)
			if _, err := client.Put(putCtx, key, ""); err == nil {
				acknowledged = append(acknowledged, key)
			}
			cancelPut()
			<-turns
		}
	})
	return func() []string {
		cancel()
		writer.Wait()
		return acknowledged
	}
}

func TestCarelessOperatorLosesNoVoterAndNoWrite(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 50), func(t *testing.T, random *rand.Rand) {
		order := random.Perm(len(slips))
		for i, size := range []int{3, 5} {
			drawn := order[3*i : 3*i+3]
			own := rand.New(rand.NewSource(random.Int63()))
			t.Run(fmt.Sprint("members=", size), func(t *testing.T) {
				t.Parallel()
				makeSlips(t, own, size, drawn)
			})
		}
	})
}

func makeSlips(t *testing.T, random *rand.Rand, size int, drawn []int) {
	c := harness.StartCluster(t, size)
	o := &operator{Cluster: c, t: t, random: random, shell: c.Shell(t)}
	o.shell.WaitFor(t, "castctl put key value")
	stopWriting := keepWriting(t, c.Client(t))
	for turn, machine := range random.Perm(size)[:len(drawn)] {
		slip, s := slips[drawn[turn]], c.Members[machine]
		t.Log(slip.name, "at", s.Name)
		slip.make(o, s)
		o.finish(s)
	}
	o.wantWrites(stopWriting(), size)
}

// wantWrites checks that the cluster has this many voters, and that each of them has all acknowledged keys.
func (o *operator) wantWrites(acknowledged []string, voters int) {
	t := o.t
	harness.Equal(t, "writes were acknowledged", len(acknowledged) > 0, true)
	wantVoters(t, o.shell, voters, o.Members...)
	for _, s := range o.Members {
		stored := strings.Fields(o.shell.Run(t, "castctl get written/ --prefix --keys-only --command-timeout 1m --endpoints "+s.URL()).Stdout)
		for _, key := range acknowledged {
			harness.Equal(t, s.Name+" has "+key, slices.Contains(stored, key), true)
		}
	}
}

func TestClusterMovesToNewMachinesWithAllWrites(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, 3)
	o := &operator{Cluster: c, t: t, shell: c.Shell(t)}
	o.shell.WaitFor(t, "castctl put key value")
	client := c.Client(t)
	stopWriting := keepWriting(t, client)
	for _, old := range slices.Clone(c.Members) {
		fresh := c.Join(t)
		o.join(fresh)
		o.finish(fresh)
		if c.Leader(t) == old {
			c.MakeLeader(t, fresh)
		}
		c.Forget(old)
		client.SetEndpoints(strings.Split(harness.URLs(c.Members...), ",")...)
		o.shell = c.Shell(t)
		remove := harness.Guide(t, operations, "Move to new machines", ", m1,", ", "+old.Name+",")[0]
		o.shell.FollowCheck(t, remove)
		old.WaitForExit(t)
	}
	// The first new member's --initial-cluster names none of the other members.
	for _, s := range c.Members {
		s.Stop(t)
		s.Restart(t)
	}
	o.wantWrites(stopWriting(), 3)
}
