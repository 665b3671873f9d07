package migration

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// past is a cluster of etcd whose first member is migrated.
type past struct {
	*harness.Cluster
	t      *testing.T
	random *rand.Rand
}

// retry repeats a request that an election may have interrupted.
func (p past) retry(what string, request func(ctx context.Context) error) {
	harness.Eventually(p.t, time.Minute, what, func() error { return request(harness.Context(p.t, 2*time.Second)) })
}

func (p past) write() {
	c := p.Leader(p.t).SingleClient(p.t)
	for range 25 + p.random.Intn(20) {
		key := fmt.Sprint(p.random.Intn(30))
		p.retry("a put", func(ctx context.Context) error { _, err := c.Put(ctx, key, "value"); return err })
	}
}

func (p past) grow() {
	c := p.Members[0].SingleClient(p.t)
	joined := p.Join(p.t)
	_, err := c.MemberAdd(harness.Context(p.t, time.Minute), []string{joined.PeerURL()})
	harness.Fatal(p.t, err)
	// A member that has not applied the addition yet makes the new member exit.
	harness.Eventually(p.t, time.Minute, "the new member serves", func() error {
		joined.Launch(p.t)
		return serves(p.t, joined)
	})
}

func (p past) shrink() {
	gone := p.Members[len(p.Members)-1]
	id := gone.ID(p.t)
	gone.Stop(p.t)
	p.Forget(gone)
	_, err := p.Leader(p.t).SingleClient(p.t).MemberRemove(harness.Context(p.t, time.Minute), id)
	harness.Fatal(p.t, err)
}

// fallBehind makes the first member catch up, from etcd 3.5 on by a snapshot.
func (p past) fallBehind() {
	p.Members[0].Stop(p.t)
	p.write()
	p.write()
	p.Members[0].Restart(p.t)
}

// serves waits until a member serves linearizable reads, or has exited.
func serves(t *testing.T, s *harness.Server) (err error) {
	conn := s.Conn(t)
	harness.Eventually(t, time.Minute, "the member serves or exits", func() error {
		conn.ResetConnectBackoff()
		_, err = pb.NewKVClient(conn).Range(harness.Context(t, time.Second), &pb.RangeRequest{Key: []byte("k")})
		if s.Exited() {
			err = errors.New("the member has exited")
			return nil
		}
		return err
	})
	return err
}

// describe returns the members and the hash of the keys.
func describe(t *testing.T, s *harness.Server) string {
	ctx, c := harness.Context(t, time.Minute), s.SingleClient(t)
	hash, err := c.HashKV(ctx, s.Addr, 0)
	harness.Fatal(t, err)
	members, err := c.MemberList(ctx)
	harness.Fatal(t, err)
	return fmt.Sprint(hash.Header.Revision, hash.Hash, members.Members)
}

// files describes all files of a member, with their content.
func files(t *testing.T, roots ...string) string {
	var lines []string
	for _, root := range roots {
		harness.Fatal(t, filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
			if err == nil && entry.Name() != "lock" {
				content, _ := os.ReadFile(path) // none for directories
				lines = append(lines, fmt.Sprint(path, " ", crc32.ChecksumIEEE(content)))
			}
			return err
		}))
	}
	return strings.Join(lines, "\n")
}

// damage removes, empties or cuts one file, and says what it did.
func damage(t *testing.T, random *rand.Rand, dataDir string) string {
	paths, err := filepath.Glob(filepath.Join(dataDir, "member", harness.Pick(random, "snap/db", "snap/*.snap", "snap/*.snap", "wal/*.wal")))
	harness.Fatal(t, err)
	path := paths[max(0, len(paths)-harness.Pick(random, 1, 1, 1, 2))]
	content, err := os.ReadFile(path)
	harness.Fatal(t, err)
	used := len(strings.TrimRight(string(content), "\x00"))
	size := harness.Pick(random, -1, 0, random.Intn(used), used-1)
	if size < 0 {
		harness.Fatal(t, os.Remove(path))
	} else {
		harness.Fatal(t, os.Truncate(path, int64(size)))
	}
	return fmt.Sprintf("%s has %d of %d bytes", filepath.Base(path), size, used)
}

// A layout rearranges the data directory $D, with another directory $O, and then starts the program "$@".
type layout struct{ name, arrange, start string }

// program returns a script that runs a program in the layout.
func (l layout) program(t *testing.T, variables, path string) string {
	return script(t, t.TempDir(), fmt.Sprintf("%sset -- %s \"$@\"\n%s", variables, path, l.start))
}

var layouts = []layout{
	{"default", `:`, `exec "$@"`},
	{"trailing slash", `mv $D/member/wal $O/wal`, `exec "$@" --wal-dir $O/wal/`},
	{"relative", `mv $D/member/wal $O/wal`, `cd $O/wal; exec "$@" --wal-dir .`},
	{"log in the data directory", `cp -a $D/member/wal/. $D; rm -r $D/member/wal`, `exec "$@" --wal-dir $D`},
	{"links", `mv $D/member/* $O; ln -s $O/* $D/member`, `exec "$@"`},
	{"mount points", `:`, `exec unshare -rm sh -ec 'for d in wal snap; do mount --bind $0/$d $0/$d; done; exec "$@"' $D/member "$@"`},
}

func TestGeneratedDirectoryIsTakenOverOrLeftAlone(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 4), func(t *testing.T, random *rand.Rand) {
		version := harness.Pick(random, "3.4", "3.7", "3.5", "3.6")
		flags := append([]string{"--snapshot-count=20", "--strict-reconfig-check=false", "--heartbeat-interval=30", "--election-timeout=500"}, map[string][]string{
			"3.5": {"--experimental-snapshot-catchup-entries=5"},
			"3.6": {"--snapshot-catchup-entries=5"},
			"3.7": {"--snapshot-catchup-entries=5"},
		}[version]...)
		p := past{harness.StartClusterOf(t, harness.Etcd(t, version), 1, flags...), t, random}
		grown := []func(){p.write, p.grow, p.grow}
		events := harness.Pick(random, grown[:1], grown, append(grown, p.fallBehind), append(grown, p.fallBehind, p.shrink), append(grown, p.shrink, p.write))
		for _, event := range events {
			event()
			p.WaitHealthy(t)
		}
		first, saved := p.Members[0], t.TempDir()
		want := describe(t, first)
		// The last entries change nothing, so that a cut at the end of the log loses no key.
		_, err := first.SingleClient(t).Delete(harness.Context(t, time.Minute), "none")
		harness.Fatal(t, err)
		harness.Pick(random, first.Stop, first.Kill)(t)
		p.KillAll(t)
		for _, s := range p.Members {
			run(t, "cp", "-a", "--sparse=always", s.DataDir(), filepath.Join(saved, s.Name))
		}
		t.Logf("etcd %s, %d events", version, len(events))
		for round := range 6 {
			p.migrate(saved, round > 0, harness.Etcd(t, version), want)
		}
	})
}

// migrate starts castd on copies of the saved directories, the first one in a random layout.
func (p past) migrate(saved string, isDamaged bool, etcd, want string) {
	t, first, other := p.t, p.Members[0], p.t.TempDir()
	seed, layout := p.random.Int63(), harness.Pick(p.random, layouts...)
	variables := fmt.Sprintf("D=%s O=%s\n", first.DataDir(), other)
	reset := func() (what string) {
		for _, s := range p.Members {
			harness.Fatal(t, os.RemoveAll(s.DataDir()))
			run(t, "cp", "-a", filepath.Join(saved, s.Name), s.DataDir())
		}
		if isDamaged {
			what = damage(t, rand.New(rand.NewSource(seed)), first.DataDir())
		}
		return what
	}
	what := layout.name + ", " + reset()
	run(t, "sh", "-ec", variables+layout.arrange)
	before, logged := files(t, first.DataDir(), other), len(first.Log(t))
	p.UseBinary(harness.Binary())
	first.UseBinary(layout.program(t, variables, harness.Binary()))
	for _, s := range slices.Backward(p.Members) {
		s.Launch(t)
	}
	defer p.KillAll(t)
	if serves(t, first) != nil {
		lines := strings.Split(strings.TrimSpace(first.Log(t)[logged:]), "\n")
		t.Logf("%s: %s", what, lines[len(lines)-1])
		if !isDamaged || !strings.Contains(lines[len(lines)-1], "cannot take over the data of etcd") {
			t.Fatalf("%s: castd has exited", what)
		}
		harness.Equal(t, what+": files after the refusal", files(t, first.DataDir(), other), before)
		return
	}
	t.Logf("%s: taken over", what)
	got := describe(t, first)
	if got != want && strings.Contains(what, ".wal") && len(p.Members) == 1 {
		// The end of the only log is lost for etcd, too.
		p.KillAll(t)
		reset()
		first.UseBinary(etcd)
		first.Restart(t)
		want = describe(t, first)
	}
	harness.Equal(t, what, got, want)
}
