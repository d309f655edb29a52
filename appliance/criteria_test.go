package appliance_test

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestPolicyCriteria: the manual's table has a row for each criterion, and among its tests are those of the 22
// properties. What TestMutants takes out of the sources is still there.
func TestPolicyCriteria(t *testing.T) {
	t.Parallel()
	rows, tests := criteria(t), ""
	if len(rows) != 50 {
		t.Errorf("%d criteria, want 50", len(rows))
	}
	for criterion, named := range rows {
		tests += strings.Join(named, " ")
		if !slices.ContainsFunc(mutants, func(m mutant) bool { return m.criterion == criterion }) {
			t.Errorf("criterion %s has no edit that takes out what keeps it: add one in appliance/mutants_test.go", criterion)
		}
	}
	if all := regexp.MustCompile(`TestProperty(\d\d)_`).FindAllString(tests, -1); len(slices.Compact(slices.Sorted(slices.Values(all)))) != 22 {
		t.Errorf("the properties in the table of criteria are %q, want 22", all)
	}
	for _, m := range mutants {
		if _, err := m.apply(); err != nil {
			t.Error(err)
		}
	}
}

// TestPolicyOperations: for each thing that an operator does, a test shows what becomes of the messages.
func TestPolicyOperations(t *testing.T) {
	t.Parallel()
	if n := len(provenRows(t, "operations.md", `(?m)^\| ([^|]{20,}?) \|.*\|.*$`)); n < 2 {
		t.Errorf("%d operations", n)
	}
}

// criteria are the names of the tests for each criterion.
func criteria(t *testing.T) map[string][]string {
	return provenRows(t, "criteria.md", `(?m)^\| (\d+\.\d) \|.*$`)
}

// provenRows returns the tests that each row of a page of the manual names. They must exist.
func provenRows(t *testing.T, page, row string) map[string][]string {
	declared := testFolders(t)
	table, err := os.ReadFile("../packaging/doc/" + page)
	must(t, "read the table", err)
	rows := map[string][]string{}
	for _, row := range regexp.MustCompile(row).FindAllStringSubmatch(string(table), -1) {
		for _, name := range regexp.MustCompile("`((?:Test|Benchmark)[A-Za-z0-9_]+)`").FindAllStringSubmatch(row[0], -1) {
			rows[row[1]] = append(rows[row[1]], name[1])
			if declared[name[1]] == nil {
				t.Errorf("%s: %s: names %s, which there is not", page, row[1], name[1])
			}
		}
		if len(rows[row[1]]) == 0 {
			t.Errorf("%s: %s: names no test", page, row[1])
		}
	}
	return rows
}

// testFolders has the folders in which there is a test or benchmark of each name.
func testFolders(t *testing.T) map[string][]string {
	folders, declared := map[string][]string{}, regexp.MustCompile(`(?m)^func ((?:Test|Benchmark)\w+)\(`)
	sources(t, func(path string, text []byte) {
		if strings.HasSuffix(path, "_test.go") {
			for _, name := range declared.FindAllSubmatch(text, -1) {
				folders[string(name[1])] = append(folders[string(name[1])], filepath.Dir(path))
			}
		}
	})
	return folders
}
