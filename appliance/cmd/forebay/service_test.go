package main

import (
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestPackageLifecycle runs the same code against systemd itself.
func TestServiceEnvironmentComesFromUnitAndFiles(t *testing.T) {
	file := filepath.Join(t.TempDir(), "environment")
	err := writeSecretFile(file, `# FOREBAY_COMMENT=1
FOREBAY_A = {a: "b"}
FOREBAY_C='c\d'
FOREBAY_D="d e"
FOREBAY_E="secret
continued"`)
	if err != nil {
		t.Fatal(err)
	}
	s := parseServiceProperties(strings.ReplaceAll(`MainPID=0
Environment=FOREBAY_A=1 TZ=UTC "FOREBAY_B=a \"b\" \$c"
EnvironmentFiles=FILE (ignore_errors=no)
EnvironmentFiles=FILE.optional (ignore_errors=yes)
EnvironmentFiles=FILE.missing (ignore_errors=no)
LoadState=loaded
`, "FILE", file))
	want := []string{"FOREBAY_A=1", `FOREBAY_B=a "b" $c`, `FOREBAY_A={a: "b"}`, `FOREBAY_C=c\d`,
		"FOREBAY_D=d e"}
	if !slices.Equal(s.environ, want) || !s.isStopped {
		t.Errorf("got %+v, want a stopped service with the environment %q", s, want)
	}
	if len(s.unknowns) != 2 || !strings.HasPrefix(s.unknowns[0], file+":5:") ||
		strings.Contains(s.unknowns[0], "secret") || !strings.Contains(s.unknowns[1], ".missing") {
		t.Errorf("got the unknowns %q, want line 5 and the missing file", s.unknowns)
	}
	if parseServiceProperties("MainPID=0\nLoadState=not-found\n").isStopped {
		t.Error("a node without a unit counts as stopped")
	}
}
