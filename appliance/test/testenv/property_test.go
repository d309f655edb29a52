package testenv

import (
	"os"
	"os/exec"
	"regexp"
	"testing"

	"pgregory.net/rapid"
)

func TestShortDoesNotWeakenProperties(t *testing.T) {
	const childEnvVar = "FOREBAY_TEST_COUNT_CHECKS"
	if os.Getenv(childEnvVar) != "" {
		checks, steps := 0, 0
		CheckProperty(t, func(t *rapid.T) {
			checks++
			t.Repeat(map[string]func(*rapid.T){"step": func(*rapid.T) { steps++ }})
		})
		t.Logf("%d checks, %d steps", checks, steps)
		return
	}
	count := func(shortFlag string) string {
		child := exec.Command(os.Args[0], shortFlag, "-rapid.checks=3", "-rapid.seed=1", "-test.v",
			"-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), childEnvVar+"=1")
		output, err := child.CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %s", err, output)
		}
		return string(regexp.MustCompile(`\d+ checks, \d+ steps`).Find(output))
	}
	if short, full := count("-test.short"), count("-test.short=false"); short != full || full == "" {
		t.Errorf("got %q with -short, and %q without", short, full)
	}
}
