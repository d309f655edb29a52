package testenv

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv/sim"
)

// Each case runs in a child process with -short, so that its skip or failure is not this test's.
func TestSkippedTestNeverPasses(t *testing.T) {
	const caseEnvVar = "FOREBAY_TEST_SKIP_CASE"
	lackProgram := func(t *testing.T) { RequireProgram(t, "no-such-program") }
	cases := map[string]struct {
		run               func(*testing.T)
		result, reason    string
		isAllowedSkipInCI bool
	}{
		"slow":            {nil, "SKIP", skippedWithShort, true},
		"missing program": {lackProgram, "SKIP", "no-such-program is not installed", false},
		"missing program in a simulation": {
			func(t *testing.T) { sim.Run(t, lackProgram) }, "SKIP", "no-such-program is not installed", false},
		"missing program in a bubble": {
			func(t *testing.T) { synctest.Test(t, lackProgram) }, "FAIL", "would hide the skip", false},
		"installed program in a bubble": {
			func(t *testing.T) { synctest.Test(t, func(t *testing.T) { RequireProgram(t, "sh") }) },
			"FAIL", "would hide the skip", false},
		"marker in a helper": {
			func(t *testing.T) { SkipIfShort(t) }, "FAIL", "move the call to the top-level test", false},
	}
	if c, isChild := cases[os.Getenv(caseEnvVar)]; isChild {
		if c.run == nil {
			SkipIfShort(t)
		}
		c.run(t)
		return
	}
	for name, c := range cases {
		child := exec.Command(os.Args[0], "-test.short", "-test.v", "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), caseEnvVar+"="+name)
		out, _ := child.CombinedOutput()
		output := string(out)
		if !strings.Contains(output, "--- "+c.result+": "+t.Name()) || !strings.Contains(output, c.reason) {
			t.Errorf("%s: got %q, want %s with %q", name, output, c.result, c.reason)
		}
		if c.result != "SKIP" {
			continue
		}
		summary, err := summarizeSkipInCI(t, output)
		if (err == nil) != c.isAllowedSkipInCI || strings.Contains(summary, c.reason) == c.isAllowedSkipInCI {
			t.Errorf("%s: got the summary %q and error %v; is allowed: %v", name, summary, err, c.isAllowedSkipInCI)
		}
	}
}

// summarizeSkipInCI returns the make targets' verdict on a skipped test with the given output.
func summarizeSkipInCI(t *testing.T, output string) (string, error) {
	type event struct{ Action, Package, Test, Output string } // see go doc cmd/test2json
	var events strings.Builder
	encoder := json.NewEncoder(&events)
	for line := range strings.Lines(output) {
		encoder.Encode(event{"output", "example", "TestExample", line})
	}
	encoder.Encode(event{"skip", "example", "TestExample", ""})
	file := filepath.Join(t.TempDir(), "events.json")
	if err := os.WriteFile(file, []byte(events.String()), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("../../../packaging/scripts/test.sh", "--summarize")
	cmd.Env = append(os.Environ(), "CI=true", "GOTESTSUM_JSONFILE="+file,
		"TESTS_TOTAL=1", "TESTS_FAILED=0", "TESTS_SKIPPED=1")
	summary, err := cmd.CombinedOutput()
	return string(summary), err
}
