package main

import (
	"context"
	"os"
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

func TestConfigCommandsSeeDatabaseInServiceEnvironment(t *testing.T) {
	t.Chdir(t.TempDir())
	const settings = "data_dir: data\ncluster: {listen: '127.0.0.1:7070'}\n"
	for _, environ := range [][]string{nil, {"FOREBAY_DATABASE_URL=postgres://db.test/forebay"}} {
		if err := writeSecretFile("forebay.yaml", settings); err != nil {
			t.Fatal(err)
		}
		var out strings.Builder
		run := func(command string) int {
			a := &app{stdin: strings.NewReader(""), stdout: &out, stderr: &out,
				environ: []string{"FOREBAY_CONFIG=forebay.yaml", "TMPDIR=.", "EDITOR=echo '# new' >>"},
				inspectService: func(context.Context, string) systemdService {
					return systemdService{environ: environ}
				}}
			return execute(t.Context(), a, []string{"config", command})
		}
		isValid := run("check") == exitOK
		run("edit") // no node is running, so the edit is at most saved
		text, err := os.ReadFile("forebay.yaml")
		if err != nil {
			t.Fatal(err)
		}
		want, isSaved := environ != nil, strings.Contains(string(text), "# new")
		if isValid != want || isSaved != want ||
			strings.Contains(out.String(), "a cluster needs PostgreSQL") == want {
			t.Errorf("with %q: valid %v, saved %v; output: %s", environ, isValid, isSaved, &out)
		}
	}
}
