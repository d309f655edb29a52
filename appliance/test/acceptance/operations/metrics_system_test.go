//go:build system

package operations

import (
	"os/exec"
	"testing"

	"forebay/appliance/test/testenv"
)

// TestPrometheusRulesPassPromtool validates the packaged rules and runs their unit tests with
// promtool.
func TestPrometheusRulesPassPromtool(t *testing.T) {
	t.Parallel()
	for _, arguments := range [][]string{
		{"check", "rules", "forebay.rules.yml"}, {"test", "rules", "forebay.rules_test.yml"},
	} {
		cmd := exec.Command(testenv.RequireProgram(t, "promtool"), arguments...)
		cmd.Dir = "../../../../packaging/prometheus"
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("promtool %v: %v\n%s", arguments, err, out)
		}
	}
}
