package migration

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"castd.test/conformance/harness"
)

func TestMemberStartsAfterEtcdWasStartedByMistake(t *testing.T) {
	t.Parallel()
	s := harness.StartAlone(t, harness.FastFlags...)
	fill(t, s, 300)
	want := state(t, s)
	for version, etcd := range etcds(t) {
		s.Kill(t)
		s.UseBinary(etcd)
		s.Launch(t)
		s.WaitForExit(t)
		run(t, castutl(), "export", "--data-dir", s.DataDir(), "--output", filepath.Join(t.TempDir(), "export"))
		s.UseBinary(harness.Binary())
		s.Restart(t)
		harness.Equal(t, "state after etcd "+version, state(t, s), want)
	}
}

// Starts, versions and members count in the index, also before the first key.
func TestIndexesOfTheV2APIAreThoseOfEtcd(t *testing.T) {
	t.Parallel()
	for _, version := range []string{"3.4", "3.5"} {
		for _, keys := range []int{0, 2} {
			var states []string
			for _, last := range []string{harness.Etcd(t, version), harness.Binary()} {
				s := harness.StartBinary(t, harness.Etcd(t, version), append([]string{"--enable-v2"}, harness.FastFlags...)...)
				harness.Eventually(t, testTimeout, "the cluster version is set", func() error {
					if !strings.Contains(s.Log(t), "set initial cluster version") {
						return os.ErrNotExist
					}
					return nil
				})
				for round := range 2 {
					s.Stop(t)
					s.Restart(t)
					if round < keys {
						v2(t, s, "POST", "keys/queue", "value=1")
					}
				}
				s.Stop(t)
				s.UseBinary(last)
				s.Restart(t)
				states = append(states, v2State(t, s))
				index := v2(t, s, "GET", "keys/none", "")
				// The member, the version and each start of etcd.
				want := 6 + keys
				if last == harness.Binary() {
					want--
				}
				if !strings.Contains(index, fmt.Sprintf(`"index":%d}`, want)) {
					t.Errorf("%s after etcd %s: want index %d: %s", last, version, want, index)
				}
			}
			harness.Equal(t, "keys of etcd "+version, states[1], states[0])
		}
	}
}
