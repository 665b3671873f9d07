package releaseddata

import (
	"math/rand"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

func recorded(t *testing.T, fixture string) string {
	t.Helper()
	text, err := os.ReadFile("testdata/" + fixture + ".txt")
	harness.Fatal(t, err)
	return string(text)
}

// wantState checks that all members have the recorded state, and keep it and a new write over a kill.
func wantState(t *testing.T, cluster *harness.Cluster, release, fixture string) {
	t.Helper()
	for _, s := range cluster.Members {
		harness.Equal(t, s.Name, state(t, s, release), recorded(t, fixture))
	}
	_, err := cluster.Client(t).Put(harness.Context(t, timeout), "new", "v")
	harness.Fatal(t, err)
	want := state(t, cluster.Members[0], release)
	cluster.KillAll(t)
	cluster.StartAll(t)
	for _, s := range cluster.Members {
		harness.Equal(t, s.Name+" after a kill", state(t, s, release), want)
	}
}

func TestReleasedDataOpens(t *testing.T) {
	t.Parallel()
	for _, release := range releases {
		for _, first := range []string{"castd", "castutl"} {
			t.Run(release+"/"+first, func(t *testing.T) {
				cluster := prepare(t, 1)
				unpack(t, cluster.Members[0], release)
				if first == "castutl" {
					run(t, harness.ToolPath(first), "defrag", "--data-dir", cluster.Members[0].DataDir())
				}
				cluster.StartAll(t)
				wantState(t, cluster, release, release)
			})
		}
	}
}

func TestStoppedMembersOfFormat1Agree(t *testing.T) {
	t.Parallel()
	for name, order := range startOrders {
		t.Run(name, func(t *testing.T) { wantState(t, startThree(t, format1, order), format1, format1+"-"+name) })
	}
}

func TestKilledConversionLosesNothing(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 10), func(t *testing.T, random *rand.Rand) {
		cluster := prepare(t, 1)
		s := cluster.Members[0]
		unpack(t, s, format1)
		link := filepath.Join(s.DataDir(), harness.Pick(random, ".", "member", "member/wal", "member/snap"))
		target := s.DataDir() + "-target"
		harness.Fatal(t, os.Rename(link, target))
		harness.Fatal(t, os.Symlink(target, link))
		for range 1 + random.Intn(3) {
			killAfterChanges(t, s, 1+random.Intn(16))
		}
		s.Restart(t)
		wantState(t, cluster, format1, format1)
		_, err := os.Readlink(link)
		harness.Fatal(t, err)
	})
}

// killAfterChanges starts a member, and kills it when it has created, renamed or removed so many files,
// or has opened its data.
func killAfterChanges(t *testing.T, s *harness.Server, changes int) {
	t.Helper()
	descriptor, err := syscall.InotifyInit1(syscall.IN_NONBLOCK | syscall.IN_CLOEXEC)
	harness.Fatal(t, err)
	events := os.NewFile(uintptr(descriptor), "inotify")
	defer events.Close()
	for _, dir := range []string{"member/wal", "member/snap"} {
		_, err := syscall.InotifyAddWatch(descriptor, filepath.Join(s.DataDir(), dir), syscall.IN_CREATE|syscall.IN_MOVED_TO|syscall.IN_DELETE)
		harness.Fatal(t, err)
	}
	s.Launch(t)
	hasOpened := func() bool {
		log := s.Log(t)
		return strings.LastIndex(log, "opened data directory") > strings.LastIndex(log, "Running: ")
	}
	// Just enough for one event with the name of a WAL segment.
	event := make([]byte, 64)
	for changes > 0 && !s.Exited() {
		harness.Fatal(t, events.SetReadDeadline(time.Now().Add(200*time.Millisecond)))
		if _, err := events.Read(event); err == nil {
			changes--
		} else if hasOpened() {
			break
		}
	}
	if s.Exited() {
		t.Fatal("the member has exited")
	}
	s.Kill(t)
}
