//go:build soak

package appliance_test

import (
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/test/testenv"
)

// TestMutants checks that the tests of each acceptance criterion detect bugs. It applies one mutant
// (an injected bug) at a time. It then runs the tests that packaging/doc/criteria.md lists for the
// criterion that the mutant violates. Each mutant must make at least one test fail, and each test
// must detect at least one mutant. There is a subtest for each criterion.
func TestMutants(t *testing.T) {
	criterionTests, declaredTestIndex := testsByCriterion(t), declaredTests(t)
	byCriterion := map[string][]mutant{}
	for _, m := range mutants {
		byCriterion[m.violatedCriterion] = append(byCriterion[m.violatedCriterion], m)
	}
	for _, criterion := range slices.Sorted(maps.Keys(byCriterion)) {
		tests, hasListedTests := criterionTests[criterion]
		if !hasListedTests {
			tests = []string{criterion}
		}
		tests = slices.DeleteFunc(tests, func(name string) bool { return strings.HasPrefix(name, "Benchmark") })
		t.Run(criterion, func(t *testing.T) {
			// Run in parallel only if none of the mutant's tests needs a build tag. Tests with a
			// build tag use the real clock and can fail on a busy machine. Such a failure would
			// wrongly count as detecting the mutant.
			if !slices.ContainsFunc(splitTestsByPackage(tests, declaredTestIndex), packageTests.needsBuildTags) {
				t.Parallel()
			}
			checkMutants(t, byCriterion[criterion], tests, declaredTestIndex)
		})
	}
}

// checkMutants runs the given tests against each mutant. It reports mutants that no test detects
// and tests that detect no mutant.
func checkMutants(t *testing.T, mutants []mutant, tests []string, testLocationsByName map[string][]testLocation) {
	testsNeverFailed := slices.Clone(tests)
	for _, m := range mutants {
		env := mutantEnv(t, m)
		var failedTests []string
		for _, packageTests := range splitTestsByPackage(tests, testLocationsByName) {
			// Once a test has detected this mutant (a deliberately injected bug), further runs are
			// useful only for tests that have yet to prove that they can fail. Skip the tests that
			// have already detected some mutant.
			if len(failedTests) > 0 {
				packageTests.testNames = slices.DeleteFunc(packageTests.testNames, func(name string) bool {
					return !slices.Contains(testsNeverFailed, name)
				})
			}
			if len(packageTests.testNames) > 0 {
				failedTests = append(failedTests, packageTests.run(t, m, env)...)
			}
		}
		t.Logf("%s: %s", m.description, strings.Join(failedTests, ", "))
		if len(failedTests) == 0 {
			t.Errorf("mutant %q survived: it fails none of %s", m.description, strings.Join(tests, ", "))
		}
		testsNeverFailed = slices.DeleteFunc(testsNeverFailed, func(name string) bool {
			return slices.Contains(failedTests, name)
		})
	}
	if len(testsNeverFailed) > 0 {
		t.Errorf("no mutant fails %s: fix the test, add a mutant for it, or remove it from packaging/doc/criteria.md",
			strings.Join(testsNeverFailed, ", "))
	}
}

// mutantEnv returns an environment in which the go command compiles the mutated source. The
// environment has -overlay in GOFLAGS. As a result, no source file changes on disk, and any forebay
// binary that a test builds is mutated too.
func mutantEnv(t *testing.T, m mutant) []string {
	text, err := m.apply()
	must(t, "apply the mutant", err)
	overlayPath := testenv.WriteOverlay(t, "..", map[string]string{m.file: text})
	return append(os.Environ(), "FOREBAYTEST_BINARY=", "GOFLAGS="+os.Getenv("GOFLAGS")+" -overlay="+overlayPath,
		// Keep the rapid library from shrinking each failing input and saving it beside the
		// sources.
		"RAPID_SHRINKTIME=1ns", "RAPID_NOFAILFILE=true")
}

// packageTests is a set of tests in one package, which run from one test binary.
type packageTests struct {
	dir       string
	tags      []string // the build tags that the tests need
	testNames []string
}

func (s packageTests) needsBuildTags() bool { return len(s.tags) > 0 }

// splitTestsByPackage splits tests into one set per package. Sets that need no build tag come
// first, because they are cheaper to run.
func splitTestsByPackage(names []string, locationsByTest map[string][]testLocation) []packageTests {
	var testSets []packageTests
	for _, name := range names {
		for _, location := range locationsByTest[name] {
			i := slices.IndexFunc(testSets, func(s packageTests) bool { return s.dir == location.dir })
			if i < 0 {
				i, testSets = len(testSets), append(testSets, packageTests{dir: location.dir})
			}
			s := &testSets[i]
			s.testNames = append(s.testNames, name)
			// Add the build tag "system" as well, because soak tests and benchmarks may use helpers
			// from files with that tag.
			if location.buildTag != "" {
				s.tags = slices.Compact(slices.Sorted(slices.Values(append(s.tags, "system", location.buildTag))))
			}
		}
	}
	slices.SortStableFunc(testSets, func(a, b packageTests) int { return len(a.tags) - len(b.tags) })
	return testSets
}

var testResultPattern = regexp.MustCompile(`(?m)^--- (PASS|FAIL|SKIP): (\w+) `)

// run compiles the package that contains the tests in s, with the environment variables in env. It
// then runs those tests, and returns the names of the ones that fail.
func (s packageTests) run(t *testing.T, m mutant, env []string) (failedTests []string) {
	dir, binary := filepath.Join("..", s.dir), filepath.Join(t.TempDir(), "mutant.test")
	defer os.Remove(binary)
	build := exec.Command("go", "test", "-c", "-vet=off", "-ldflags=-s -w", "-tags="+strings.Join(s.tags, ","),
		"-o", binary)
	build.Dir, build.Env = dir, env
	if output, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%s: compile %s: %v\n%s", m.description, s.dir, err, output)
	}
	// A panicking test ends the test process. The tests that have no result yet are then run in a
	// new process.
	for pendingTests := slices.Clone(s.testNames); len(pendingTests) > 0; {
		cmd := exec.Command(binary, "-test.v", "-test.timeout=10m", "-test.run=^("+strings.Join(pendingTests, "|")+")$")
		cmd.Dir, cmd.Env = dir, env
		output, err := cmd.CombinedOutput()
		pendingBefore := len(pendingTests)
		for _, match := range testResultPattern.FindAllSubmatch(output, -1) {
			result, name := string(match[1]), string(match[2])
			pendingTests = slices.DeleteFunc(pendingTests, func(other string) bool { return other == name })
			switch result {
			case "FAIL":
				failedTests = append(failedTests, name)
			case "SKIP":
				t.Errorf("%s was skipped:\n%s", name, output[:min(len(output), 2000)])
			}
		}
		if len(pendingTests) == pendingBefore {
			t.Errorf("%s: no result from %s, which crash or hang: %v\n%s",
				m.description, strings.Join(pendingTests, ", "), err, output[:min(len(output), 2000)])
			break
		}
	}
	return failedTests
}
