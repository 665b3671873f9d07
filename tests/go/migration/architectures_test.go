//go:build architectures

package migration

import (
	"testing"

	"castd.test/conformance/harness"
)

// The other program is that of `.ci/run arm_programs`.
func TestArchitecturesShareAClusterAndItsFiles(t *testing.T) {
	other := harness.Reference(t, "../arm/castd")
	cluster := harness.StartClusterOf(t, other, 3, "--snapshot-count=10", "--snapshot-catchup-entries=10")
	upgrade(t, cluster)

	s, peer := cluster.Members[0], cluster.Members[1]
	for _, program := range []string{other, harness.Binary()} {
		// It reads a checkpoint and a log of the other build, and then needs a snapshot.
		_, err := client(t, s).Defragment(harness.Context(t, testTimeout), s.Addr)
		harness.Fatal(t, err)
		write(t, s, "in the log")
		s.Stop(t)
		c := client(t, peer)
		for range 300 {
			_, err := c.Put(harness.Context(t, testTimeout), "missed", program)
			harness.Fatal(t, err)
		}
		s.UseBinary(program)
		s.Restart(t)
		s.CatchUp(t)
		harness.Equal(t, "state", state(t, s), state(t, peer))
		harness.Eventually(t, testTimeout, "the snapshot is durable", func() error {
			// The second time the log may be sufficient: the leader keeps it after a snapshot.
			if program == other && s.SnapshotsReceived(t) == 0 {
				return harness.ErrNotYet
			}
			return nil
		})
	}
}
