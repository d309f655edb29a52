package appliance_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
)

// TestPolicyCriteria checks the table of acceptance criteria in packaging/doc/criteria.md. The
// table must list all 50 criteria and all 22 property tests. Each criterion must also have a mutant
// (an injected bug; see mutants_test.go).
func TestPolicyCriteria(t *testing.T) {
	t.Parallel()
	criterionTests, testNames := testsByCriterion(t), ""
	if len(criterionTests) != 50 {
		t.Errorf("got %d criteria, want 50", len(criterionTests))
	}
	for criterion, named := range criterionTests {
		testNames += strings.Join(named, " ")
		if !slices.ContainsFunc(mutants, func(m mutant) bool { return m.violatedCriterion == criterion }) {
			t.Errorf("criterion %s has no mutant: add one in appliance/mutants_test.go", criterion)
		}
	}
	if propertyTests := regexp.MustCompile(`TestProperty(\d\d)_`).FindAllString(testNames,
		-1); len(slices.Compact(slices.Sorted(slices.Values(propertyTests)))) != 22 {
		t.Errorf("got property tests %q in the table of criteria, want 22 distinct properties", propertyTests)
	}
}

// TestPolicyMakeTestRunsPropertiesAndFaultTests checks that `make test` runs a test of each of the
// 22 properties, and the fault tests that packaging/doc/criteria.md lists for the four guarantees.
func TestPolicyMakeTestRunsPropertiesAndFaultTests(t *testing.T) {
	t.Parallel()
	var testsRun []string
	for name, locations := range declaredTests(t) {
		if slices.ContainsFunc(locations, func(l testLocation) bool { return l.buildTag == "" && !l.isSlow }) {
			testsRun = append(testsRun, name)
		}
	}
	for property := 1; property <= 22; property++ {
		prefix := fmt.Sprintf("TestProperty%02d_", property)
		if !slices.ContainsFunc(testsRun, func(name string) bool { return strings.HasPrefix(name, prefix) }) {
			t.Errorf("make test runs no test of property %d", property)
		}
	}
	testsByGuarantee := testsByDocRow(t, "criteria.md", `(?m)^\| \*\*(.+?)\*\* \|.*$`)
	if len(testsByGuarantee) != 4 {
		t.Errorf("got %d guarantees, want 4", len(testsByGuarantee))
	}
	for guarantee, names := range testsByGuarantee {
		for _, name := range names {
			if !slices.Contains(testsRun, name) {
				t.Errorf("make test does not run %s, a fault test of %q", name, guarantee)
			}
		}
	}
}

// TestMutantsMatchCurrentSource checks that each mutant (an injected bug) can still be applied. The
// source must contain the text that the mutant replaces. Each mutant also names an acceptance
// criterion or a test, which must exist.
func TestMutantsMatchCurrentSource(t *testing.T) {
	t.Parallel()
	criterionTests, testLocations := testsByCriterion(t), declaredTests(t)
	for _, m := range mutants {
		if _, err := m.apply(); err != nil {
			t.Error(err)
		}
		if criterionTests[m.violatedCriterion] == nil && testLocations[m.violatedCriterion] == nil {
			t.Errorf("mutant %q: %s is neither a criterion nor a test", m.description, m.violatedCriterion)
		}
	}
}

// TestPolicyEveryDocumentedProcedureNamesATest checks that every procedure in
// packaging/doc/operations.md names a test that exists. That test should demonstrate how the
// procedure affects messages.
func TestPolicyEveryDocumentedProcedureNamesATest(t *testing.T) {
	t.Parallel()
	if n := len(testsByDocRow(t, "operations.md", `(?m)^\| ([^|]{20,}?) \|.*\|.*$`)); n < 2 {
		t.Errorf("got %d operations, want at least 2", n)
	}
}

// testsByCriterion returns the names of the tests for each acceptance criterion in
// packaging/doc/criteria.md.
func testsByCriterion(t *testing.T) map[string][]string {
	return testsByDocRow(t, "criteria.md", `(?m)^\| (\d+\.\d) \|.*$`)
}

// testsByDocRow returns the names of the tests that each table row of a manual page mentions. The
// regular expression rowPattern matches one table row, and its first capture group becomes the map
// key. The test fails if a row mentions no test, or mentions a test that does not exist.
func testsByDocRow(t *testing.T, docFile, rowPattern string) map[string][]string {
	declaredTestIndex := declaredTests(t)
	pageText, err := os.ReadFile("../packaging/doc/" + docFile)
	must(t, "read the table", err)
	testNamesByRow := map[string][]string{}
	for _, row := range regexp.MustCompile(rowPattern).FindAllStringSubmatch(string(pageText), -1) {
		for _, name := range regexp.MustCompile("`((?:Test|Benchmark)[A-Za-z0-9_]+)`").
			FindAllStringSubmatch(row[0], -1) {
			testNamesByRow[row[1]] = append(testNamesByRow[row[1]], name[1])
			if declaredTestIndex[name[1]] == nil {
				t.Errorf("%s: %s: names %s, which does not exist", docFile, row[1], name[1])
			}
		}
		if len(testNamesByRow[row[1]]) == 0 {
			t.Errorf("%s: %s: names no test", docFile, row[1])
		}
	}
	return testNamesByRow
}

// testLocation says where a test is declared.
type testLocation struct {
	dir      string // relative to the root of the repository
	buildTag string // build tag: "system", "soak", "bench" or none
	isSlow   bool   // the test begins with testenv.SkipIfShort
}

var testLocationCache struct {
	once   sync.Once
	byName map[string][]testLocation
}

// declaredTests maps the name of every test and benchmark in the repository to the places where it
// is declared. It ignores build tags. The caller must not modify the result.
func declaredTests(t *testing.T) map[string][]testLocation {
	testLocationCache.once.Do(func() {
		testLocationCache.byName = map[string][]testLocation{}
		declarationPattern := regexp.MustCompile(`\nfunc ((?:Test|Benchmark)\w+)\(.*(\n\ttestenv\.SkipIfShort)?`)
		constraint := regexp.MustCompile(`^//go:build .*\b(system|soak|bench)\b`)
		walkSourceFiles(t, func(path string, text []byte) {
			if !strings.HasSuffix(path, "_test.go") {
				return
			}
			location := testLocation{dir: filepath.Dir(path)}
			if match := constraint.FindSubmatch(text); match != nil {
				location.buildTag = string(match[1])
			}
			for _, match := range declarationPattern.FindAllSubmatch(text, -1) {
				name := string(match[1])
				location.isSlow = match[2] != nil
				testLocationCache.byName[name] = append(testLocationCache.byName[name], location)
			}
		})
	})
	return testLocationCache.byName
}
