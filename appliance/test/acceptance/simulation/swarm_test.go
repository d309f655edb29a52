package simulation

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"text/tabwriter"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// swarmDuration is how long a swarm's workload runs outside of faults.
const swarmDuration = 20 * time.Second

// deployment is what a swarm runs on.
type deployment struct {
	name    string
	nodeIDs []uint16
	faults  []fault // of which the seed chooses up to two
	// minFaultCount is how many it chooses at least.
	minFaultCount int
	nodeLoss      fault // ends a run whose plan loses a node; zero for a single node
	// command runs the deployment with the seed in FOREBAY_TEST_SEED.
	command string
}

const thisPackage = "./appliance/test/acceptance/simulation"

var (
	oneNode = deployment{
		name: "node", nodeIDs: []uint16{1},
		faults:  []fault{{"restart", (*testCluster).restart}, {"kill", (*testCluster).killAndRestartSoon}},
		command: "make test PKG=" + thisPackage + " RUN=TestSwarmWithFixedSeeds/^node",
	}
	threeNodes = deployment{
		name: "cluster", nodeIDs: allNodes, faults: commonFaults, nodeLoss: lostNodeFault,
		command: "make test PKG=" + thisPackage + " RUN=TestSwarmWithFixedSeeds/^cluster",
	}
)

// TestSwarmWithFixedSeeds runs enough seeds for the control of every rule to fail.
func TestSwarmWithFixedSeeds(t *testing.T) {
	c := newCoverage(t)
	c.requireOfEachRule(t, "control: the rule %q has accepted every falsified history",
		func(r rule) bool { return c.failedControls[r.name] })

	c.runSwarms(t, threeNodes, seedRange(1, 1))
	c.runSwarms(t, oneNode, seedRange(1, 12))
}

func TestSwarmWithMoreSeeds(t *testing.T) {
	testenv.SkipIfShort(t)
	c := newCoverage(t)
	c.runSwarms(t, threeNodes, seedRange(2, 8))
	c.runSwarms(t, oneNode, seedRange(13, 60))
}

func seedRange(first, last uint64) (seeds []uint64) {
	for seed := first; seed <= last; seed++ {
		seeds = append(seeds, seed)
	}
	return seeds
}

// runSwarms starts a parallel subtest for each seed, or only for the one in FOREBAY_TEST_SEED.
func (c *coverage) runSwarms(t *testing.T, d deployment, seeds []uint64) {
	if isRepeat() {
		seeds = []uint64{testenv.Seed(t)}
	}

	c.plannedCount += len(seeds)
	for _, seed := range seeds {
		t.Run(fmt.Sprint(d.name, ",seed=", seed), func(t *testing.T) {
			t.Parallel()
			testenv.SetSeed(t, seed)
			plan := newSwarmPlan(seed)
			defer func() {
				if t.Failed() {
					t.Logf("%s\nTo repeat this plan, run: FOREBAY_TEST_SEED=%d %s", plan, seed, d.command)
				}
			}()

			sim.Run(t, func(t *testing.T) {
				cluster := newTestCluster(t, seed, d.nodeIDs)
				h := startSwarm(cluster, plan).run(swarmDuration, d.chooseFaults(seed), d.nodeLoss)
				c.checkRules(t, h)
				if !t.Failed() {
					c.checkControls(h)
				}
			})
		})
	}
}

func isRepeat() bool { return os.Getenv("FOREBAY_TEST_SEED") != "" }

// chooseFaults returns no faults for most runs of one node, because faults excuse much.
func (d deployment) chooseFaults(seed uint64) (faults []fault) {
	random := rand.New(rand.NewPCG(seed, 7))
	count := pick(random, []int{0, 1, 1, 2})
	if len(d.nodeIDs) == 1 {
		count = pick(random, []int{0, 0, 2})
	}

	for range max(count, d.minFaultCount) {
		faults = append(faults, pick(random, d.faults))
	}
	return faults
}

// coverage adds up what the swarms of a test have tried.
type coverage struct {
	plannedCount int // of runs

	mu             sync.Mutex
	runCount       int
	operationCount int
	faultCount     int
	checkCounts    map[string]int // by rule
	exceptionUses  map[*exception]int
	failedControls map[string]bool // by rule
	violations     []string        // one line for each run and violated rule
}

// newCoverage returns a coverage that is logged when the test ends.
func newCoverage(t *testing.T) *coverage {
	c := &coverage{
		checkCounts:    map[string]int{},
		exceptionUses:  map[*exception]int{},
		failedControls: map[string]bool{},
	}
	t.Cleanup(func() { t.Log(c) })
	return c
}

// requireOfEachRule reports each rule that lacks something once all swarms of the test have ended.
func (c *coverage) requireOfEachRule(t *testing.T, format string, isMet func(rule) bool) {
	t.Cleanup(func() {
		if t.Failed() || c.runCount < c.plannedCount || isRepeat() { // -run may have selected some seeds
			return
		}

		for _, r := range rules {
			if !isMet(r) {
				t.Errorf(format, r.name)
			}
		}
	})
}

// checkRules fails the test for each rule that the history violates.
func (c *coverage) checkRules(t *testing.T, h *runHistory) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.runCount++
	c.operationCount += h.swarm.operationCount
	c.faultCount += len(h.faults)

	checker := newChecker(h)
	for _, r := range rules {
		verdict := checker.check(r)
		c.checkCounts[r.name] += verdict.checkCount
		for _, e := range verdict.exceptions {
			c.exceptionUses[e]++
		}
		if len(verdict.violations) == 0 {
			continue
		}

		first := verdict.violations[0]
		c.violations = append(c.violations, fmt.Sprintf("%s violates %q: %s", t.Name(), r.name, first.text))
		t.Errorf("rule %q, violation 1 of %d: %s\n%s says: %q",
			r.name, len(verdict.violations), first.text, r.promise.page, r.promise.sentence)
		if first.message != nil {
			t.Logf("history of the message:\n%s", checker.describe(first.message))
		}
	}
}

// checkControls tests the checker itself, with the controls that have not failed yet.
func (c *coverage) checkControls(valid *runHistory) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, r := range rules {
		if !c.failedControls[r.name] {
			falsified := *valid
			falsified.swarm = valid.swarm.clone()
			r.control(&falsified.swarm)
			c.failedControls[r.name] = len(newChecker(&falsified).check(r).violations) > 0
		}
	}
}

func (c *coverage) String() string {
	var text strings.Builder
	fmt.Fprintf(&text, "%d runs, %d operations, %d faults\n", c.runCount, c.operationCount, c.faultCount)

	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', tabwriter.AlignRight)
	for _, r := range rules {
		fmt.Fprintf(table, "%d\t checks: %s\n", c.checkCounts[r.name], r.name)
	}
	for _, e := range exceptions {
		fmt.Fprintf(table, "%d\t exceptions: %s\n", c.exceptionUses[e], e.name)
	}
	_ = table.Flush() // a strings.Builder does not fail

	// These come last, because a CI system may keep only the end of the output.
	for _, violation := range c.violations {
		fmt.Fprintln(&text, violation)
	}
	return text.String()
}

// TestPromisesAreDocumented keeps the rules and the manual from drifting apart.
func TestPromisesAreDocumented(t *testing.T) {
	var promises []promise
	for _, r := range rules {
		promises = append(promises, r.promise)
	}
	for _, e := range exceptions {
		promises = append(promises, e.promise)
	}
	for _, g := range guarantees {
		promises = append(promises, g.promise)
	}

	for _, p := range promises {
		page, err := os.ReadFile(filepath.Join("../../../..", p.page))
		if err != nil {
			t.Fatal(err)
		}
		if !strings.Contains(strings.Join(strings.Fields(string(page)), " "), p.sentence) {
			t.Errorf("%s does not say %q", p.page, p.sentence)
		}
	}
}
