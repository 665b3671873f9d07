package harness

import (
	"cmp"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"testing"
	"time"
)

// EachSeed runs a generated test as one subtest for each seed from 1 to count.
//
// CASTD_SEED sets the first seed. With CASTD_SOAK, a duration such as 20m, further seeds follow
// until that time has passed. The first failure ends the test.
func EachSeed(t *testing.T, count int, test func(t *testing.T, random *rand.Rand)) {
	t.Helper()
	first := int64(1)
	if text := os.Getenv("CASTD_SEED"); text != "" {
		var err error
		if first, err = strconv.ParseInt(text, 10, 64); err != nil {
			t.Fatalf("CASTD_SEED: %v", err)
		}
	}
	end := time.Now().Add(SoakTime(t))
	for seed := first; seed < first+int64(count) || time.Now().Before(end); seed++ {
		run := func(t *testing.T) { test(t, rand.New(rand.NewSource(seed))) }
		if !t.Run(fmt.Sprintf("seed=%d", seed), run) {
			t.Fatalf("repeat with CASTD_SEED=%d", seed)
		}
	}
}

// SoakTime returns the duration in CASTD_SOAK, or 0.
func SoakTime(t testing.TB) time.Duration {
	t.Helper()
	soak, err := time.ParseDuration(cmp.Or(os.Getenv("CASTD_SOAK"), "0"))
	if err != nil {
		t.Fatalf("CASTD_SOAK: %v", err)
	}
	return soak
}

// Pick returns one of the choices.
func Pick[T any](random *rand.Rand, choices ...T) T {
	return choices[random.Intn(len(choices))]
}
