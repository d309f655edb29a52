// Package testenv describes the environment that tests run in: which programs are installed,
// whether the tests run as root, and how many rounds randomized tests should run.
//
// A test that lacks a prerequisite is skipped with a message that names the prerequisite. The make
// targets list these messages, and count such a skip as a failure if CI=true. All skips go through
// this package; see Require.
package testenv

import (
	"math/rand/v2"
	"os"
	"path"
	"strconv"
	"sync"
	"testing"
)

// seedsByTest maps the name of each running test that has called Seed to its seed.
var seedsByTest sync.Map

// Seed returns the test's random seed, which is never 0. The first call logs the seed, so that a
// failure prints it. Setting FOREBAY_TEST_SEED to the logged value repeats the test with that seed.
//
// All calls in a test return the same seed, and so do later calls in its subtests, so that one
// value repeats both the test's own choices and the jitter of the code under test.
func Seed(tb testing.TB) uint64 {
	tb.Helper()
	for name := tb.Name(); name != "."; name = path.Dir(name) {
		if seed, ok := seedsByTest.Load(name); ok {
			return seed.(uint64)
		}
	}
	seed := max(rand.Uint64(), 1)
	if text := os.Getenv("FOREBAY_TEST_SEED"); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil || seed == 0 {
			tb.Fatalf("FOREBAY_TEST_SEED is %q, want a positive integer", text)
		}
	}
	if earlier, ok := seedsByTest.LoadOrStore(tb.Name(), seed); ok {
		return earlier.(uint64)
	}
	tb.Cleanup(func() { seedsByTest.Delete(tb.Name()) })
	tb.Logf("FOREBAY_TEST_SEED=%d", seed)
	return seed
}

// SetSeed makes Seed return the given seed in this test and its subtests. It is for a test that
// runs fixed seeds.
func SetSeed(tb testing.TB, seed uint64) {
	seedsByTest.Store(tb.Name(), seed)
	tb.Cleanup(func() { seedsByTest.Delete(tb.Name()) })
}

// IterationCount returns how many times a randomized test repeats. It returns soakRounds if the
// tests were built with the soak tag, and normalRounds otherwise.
func IterationCount(normalRounds, soakRounds int) int {
	if soakBuild {
		return soakRounds
	}
	return normalRounds
}
