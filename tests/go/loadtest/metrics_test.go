package loadtest

import (
	"fmt"
	"math"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// Reports divide the growth of this counter by intervals of a second.
func TestCPUTimeHasFractionsOfSeconds(t *testing.T) {
	onBoth(t, func(t *testing.T, s *harness.Server) {
		harness.Eventually(t, 20*time.Second, "a fraction", func() error {
			if seconds := s.Metric(t, "process_cpu_seconds_total"); seconds == math.Floor(seconds) {
				return fmt.Errorf("%v s", seconds)
			}
			return nil
		})
	})
}
