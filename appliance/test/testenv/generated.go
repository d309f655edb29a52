package testenv

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// generateEnvVar is how `make generate` tells the tests to write their files.
const generateEnvVar = "FOREBAYTEST_GENERATE"

// CheckGenerated fails the test unless the file at path contains want. Under `make generate`, it
// writes the file instead. That target finds the tests by their names, which must therefore start
// with TestGenerated or TestGolden.
func CheckGenerated(tb testing.TB, path, want string) {
	tb.Helper()
	if diff := DiffGenerated(tb, path, want); diff != "" {
		tb.Errorf("%s is stale; run `make generate` (-file +generated):\n%s", path, diff)
	}
}

// DiffGenerated is like CheckGenerated, but returns the difference for the caller to report.
func DiffGenerated(tb testing.TB, path, want string) string {
	tb.Helper()
	name := tb.Name()
	if !strings.HasPrefix(name, "TestGenerated") && !strings.HasPrefix(name, "TestGolden") {
		tb.Fatal("`make generate` runs only tests named TestGenerated... or TestGolden...")
	}
	if os.Getenv(generateEnvVar) != "" && !tb.Failed() {
		err := os.MkdirAll(filepath.Dir(path), 0o755)
		if err = errors.Join(err, os.WriteFile(path, []byte(want), 0o644)); err != nil {
			tb.Fatal(err)
		}
	}
	got, err := os.ReadFile(path)
	if err != nil {
		tb.Fatalf("%v; run `make generate`", err)
	}
	return cmp.Diff(strings.Split(string(got), "\n"), strings.Split(want, "\n"))
}
