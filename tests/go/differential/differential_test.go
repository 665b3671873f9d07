// Package differential sends generated requests to castd and to etcd, and compares what they do.
package differential

import (
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
)

const (
	stepsPerSeed = 500
	shrinkTime   = 30 * time.Second
)

func TestMain(m *testing.M) { harness.Main(m) }

// A run makes steps on new servers. It returns the number of steps made, and the first difference.
type run func(t *testing.T, steps []step) (int, error)

// check fails with the shortest sequence of steps in which it finds a difference.
func check(t *testing.T, steps []step, run run) {
	var difference error
	fails := func(candidate []step) (failed bool) {
		t.Run("run", func(t *testing.T) {
			if made, err := run(t, candidate); err != nil {
				steps, difference, failed = candidate[:made], err, true
			}
		})
		return failed
	}
	if !fails(steps) {
		return
	}
	end := time.Now().Add(shrinkTime)
	for size := len(steps) - 1; size > 0; size /= 2 {
		for at := 0; at+size <= len(steps) && time.Now().Before(end); {
			if !fails(slices.Concat(steps[:at], steps[at+size:])) {
				at += size
			}
		}
	}
	for _, s := range steps {
		t.Log(s)
	}
	t.Fatal(difference)
}

func compare(s step, got, want outcome) error {
	if got.equals(want) || isHashOfCompactionZero(want) {
		return nil
	}
	return fmt.Errorf("%v\ncastd: %v\netcd:  %v", s, got, want)
}

// sendToBoth makes a step on both servers, and returns their difference.
func sendToBoth(ours, etcd *member, s step) error {
	s = etcd.resolve(s)
	if fillsRole(etcd, s) {
		return nil
	}
	got := ours.send(s)
	for _, isIntended := range intended {
		if isIntended(etcd, s, got) {
			return nil
		}
	}
	// An added sort order makes the request larger, and the error for a too large request names its size.
	if got.code == codes.OK {
		s = withSortOrder(s)
	}
	want := etcd.send(s)
	// Both store the hash of a compaction in the background.
	for end := time.Now().Add(10 * time.Second); s.method == "Maintenance/HashKV" && compare(s, got, want) != nil && time.Now().Before(end); {
		got, want = ours.send(s), etcd.send(s)
	}
	if compaction, ok := s.request.(*pb.CompactionRequest); ok && got.equals(want) {
		return sendToBoth(ours, etcd, call("Maintenance/HashKV", &pb.HashKVRequest{Revision: compaction.Revision}))
	}
	return compare(s, got, want)
}

func TestGeneratedRequestsHaveTheOutcomesOfEtcd(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 10), func(t *testing.T, random *rand.Rand) {
		check(t, generator{random}.sequence(stepsPerSeed), func(t *testing.T, steps []step) (int, error) {
			ours, etcd := start(t, harness.Binary()), start(t, harness.Etcd(t, "3.7"))
			for at, s := range slices.Concat(steps, stateSteps()) {
				if at == len(steps) {
					ours.Kill(t)
					ours.Restart(t)
					ours.connect(t)
				}
				if err := sendToBoth(ours, etcd, s); err != nil {
					return min(at+1, len(steps)), err
				}
			}
			return len(steps), nil
		})
	})
}

// replay makes the steps on etcd, and then lets castd apply etcd's log to the database from before them.
// It returns castd, and etcd's outcomes of the reads.
func replay(t *testing.T, version string, steps, reads []step) (*member, []outcome) {
	m := start(t, harness.Etcd(t, version))
	m.Stop(t)
	path := filepath.Join(m.DataDir(), "member/snap/db")
	database, err := os.ReadFile(path)
	harness.Fatal(t, err)
	m.Restart(t)
	for _, s := range steps {
		if !keepsDeletedKey(s) && !isUnknownAlarm(s) && !addsLongName(s) && !fillsRole(m, s) {
			m.send(m.resolve(s))
		}
	}
	var outcomes []outcome
	for _, s := range reads {
		outcomes = append(outcomes, m.send(s))
	}
	m.Kill(t)
	harness.Fatal(t, os.WriteFile(path, database, 0o600))
	m.UseBinary(harness.Binary())
	m.Restart(t)
	m.connect(t)
	return m, outcomes
}

func TestGeneratedLogOfEtcdGivesTheSameState(t *testing.T) {
	t.Parallel()
	harness.EachSeed(t, harness.ShortOrFull(1, 5), func(t *testing.T, random *rand.Rand) {
		check(t, generator{random}.sequence(stepsPerSeed), func(t *testing.T, steps []step) (int, error) {
			ours, want := replay(t, "3.7", steps, stateSteps())
			for at, s := range stateSteps() {
				if err := compare(s, ours.send(s), want[at]); err != nil {
					return len(steps), err
				}
			}
			return len(steps), nil
		})
	})
}

// Up to 3.6, etcd takes any bytes as a name.
func TestLogWithInvalidNamesIsApplied(t *testing.T) {
	t.Parallel()
	write := step{invalidMark, "KV/Put", &pb.PutRequest{Key: []byte("a")}}
	steps := append(generator{rand.New(rand.NewSource(1))}.sequence(0),
		call("Auth/AuthEnable", &pb.AuthEnableRequest{}),
		call("Auth/RoleGet", &pb.AuthRoleGetRequest{Role: invalidMark}),
		call("Auth/UserAdd", &pb.AuthUserAddRequest{Name: invalidMark, Password: password}),
		write,
		call("Auth/UserGrantRole", &pb.AuthUserGrantRoleRequest{User: invalidMark, Role: "root"}),
		write)
	for _, version := range []string{"3.5", "3.6"} {
		reads := stateSteps()[:2]
		ours, want := replay(t, version, steps, reads)
		harness.Equal(t, "revision", ours.revision, 2)
		for at, s := range reads {
			harness.Fatal(t, compare(s, ours.send(s), want[at]))
		}
		users := ours.send(call("Auth/UserList", &pb.AuthUserListRequest{})).response.(*pb.AuthUserListResponse).Users
		harness.Equal(t, "users", strings.Join(users, " "), "ann root ~\U0010feff~")
	}
}
