//go:build system

package acceptance

import (
	"os/exec"
	"testing"

	"forebay/appliance/testenv"
)

// TestRules lets Prometheus's own tool check the rules and run their tests.
func TestRules(t *testing.T) {
	t.Parallel()
	for _, arguments := range [][]string{{"check", "rules", "forebay.rules.yml"}, {"test", "rules", "forebay.rules_test.yml"}} {
		cmd := exec.Command(testenv.RequireProgram(t, "promtool"), arguments...)
		cmd.Dir = "../../packaging/prometheus"
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("promtool %v: %v\n%s", arguments, err, out)
		}
	}
}
