package longrun

import (
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"castd.test/conformance/harness"
)

// In a shorter run, the caches and the raft log still grow during the second third.
const shortestRunThatJudgesMemory = 90 * time.Minute

// The archiver has about 11 MB, which go up and down by a tenth without a leak.
const leastGrowthMB = 2

var measures = []string{"MB", "descriptors", "threads", "files"}

// process has the samples of one program, by measure.
type process struct {
	name    string
	pid     int
	dataDir string
	samples map[string][]float64
}

func (p *process) sample(t *testing.T) {
	usage := harness.UsageOf(t, p.pid)
	if p.samples == nil {
		p.samples = map[string][]float64{}
	}
	values := []float64{float64(usage.MemoryBytes) / 1e6, float64(usage.OpenFiles), float64(usage.Threads), countFiles(p.dataDir)}
	for i, measure := range measures {
		p.samples[measure] = append(p.samples[measure], values[i])
	}
}

// countFiles ignores errors, because the server deletes files meanwhile.
func countFiles(dir string) (count float64) {
	_ = filepath.WalkDir(dir, func(_ string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			count++
		}
		return nil
	})
	return count
}

func mean(values []float64) (sum float64) {
	for _, value := range values {
		sum += value
	}
	return sum / float64(len(values))
}

// checkGrowth compares the means of the second and the last third of the run.
func checkGrowth(t *testing.T, processes []*process, length time.Duration) {
	var table strings.Builder
	for _, p := range processes {
		for _, measure := range measures {
			values := p.samples[measure]
			third := len(values) / 3
			before, after := mean(values[third:2*third]), mean(values[2*third:])
			fmt.Fprintf(&table, "%-11s %-12s %7.1f -> %7.1f, at most %5.0f; by ninths:", p.name, measure, before, after, slices.Max(values))
			for part := range slices.Chunk(values, len(values)/9+1) {
				fmt.Fprintf(&table, " %.0f", mean(part))
			}
			table.WriteString("\n")

			hasGrown := after > before+10
			if measure == "MB" {
				hasGrown = length >= shortestRunThatJudgesMemory && after > before+max(before/10, leastGrowthMB)
			}
			if hasGrown {
				t.Errorf("%s: %s grew from %.1f to %.1f", p.name, measure, before, after)
			}
		}
	}
	t.Log("\n" + table.String())
}
