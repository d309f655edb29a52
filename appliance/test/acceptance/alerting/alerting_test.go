// Package alerting judges the delivery alerts, fallback providers and fallback messages by
// simulation.
//
// A run sends seeded random traffic through a node's real dispatcher, channels, detectors and
// monitor, on virtual time. The store, the providers and the receivers are simulated. A run has
// three phases: a warm-up, a situation (situations_test.go), and a recovery. Each situation happens
// to sites with different traffic (site_test.go), and is scored by the notifications that reach the
// operator, and by what becomes of the messages (score_test.go). A page is a critical notification.
//
// The tests fail if a total is worse than in the tables in testdata. Some totals are not zero by
// design. On a nearly idle site, a batch of bad messages cannot be told from an outage. A single
// account with fewer than ten webhook domains is never paged for them. A restarted node does not
// know which domains have worked, so the retries to dead ones can look like an outage.
package alerting

import (
	"cmp"
	"flag"
	"fmt"
	"hash/fnv"
	"os"
	"sync"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

var update = flag.Bool("update", false, "record the totals in testdata instead of checking them")

func TestSampleIsNoWorseThanRecorded(t *testing.T) {
	testenv.SkipIfShort(t)
	checkTotals(t, "testdata/sample.txt", 1, isInSample)
}

// isInSample selects one site for each situation.
func isInSample(s *situation, site site) bool {
	return (site.perHour == 100 || s.batch.isNightly) && site.accounts > 1 &&
		(site.fallback == cmp.Or(s.sampledWith, idleFallback) || !s.mayHaveFallbackProvider())
}

// checkTotals runs each situation at the selected sites, and compares the totals with those in path.
func checkTotals(t *testing.T, path string, rounds int, isSelected func(*situation, site) bool) {
	var mu sync.Mutex
	got, wantRuns := newTable(), 0
	for _, s := range situations {
		for _, site := range sitesFor(&s) {
			for round := 0; round < rounds && isSelected(&s, site); round++ {
				wantRuns++
				name := fmt.Sprintf("%s/%s,round=%d", s.name, site, round)
				t.Run(name, func(t *testing.T) {
					t.Parallel()
					sum := simulate(t, &s, site, seedOf(name))
					mu.Lock()
					defer mu.Unlock()
					got[s.name].add(sum)
					got[sumRowName].add(sum)
				})
			}
		}
	}
	t.Cleanup(func() { // runs after the parallel subtests
		t.Logf("totals:\n%s", got)
		if *update {
			if got[sumRowName][runs] != float64(wantRuns) {
				t.Fatal("-update needs all runs; select no subtests")
			}
			must(t, "record the totals", os.WriteFile(path, []byte(got.String()), 0o644))
		}
		text, err := os.ReadFile(path)
		must(t, "read the recorded totals", err)
		recorded, err := parseTable(string(text))
		must(t, "parse "+path, err)
		for _, regression := range got.regressionsFrom(recorded) {
			t.Error(regression)
		}
	})
}

// seedOf derives a run's seed from its name, so that a new situation changes no other.
func seedOf(name string) uint64 {
	hash := fnv.New64a()
	hash.Write([]byte(name))
	return hash.Sum64()
}

func simulate(t *testing.T, s *situation, site site, seed uint64) (sum totals) {
	sim.Run(t, func(t *testing.T) {
		r := &run{t: t, situation: s, site: site, seed: seed}
		sum = r.simulate()
	})
	t.Logf("seed %d: %.1f", seed, sum)
	return sum
}
