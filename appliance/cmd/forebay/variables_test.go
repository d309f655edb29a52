package main

import (
	"context"
	"os"
	"strings"
	"testing"
)

func TestFlagsReadSecretsFromVariables(t *testing.T) {
	t.Setenv("VALUE", "hunter2")
	t.Setenv("BLANK", " ")
	t.Setenv("URL", "postgres://db.example/shop?sslrootcert=env:VALUE")
	// Each error shows that the command has read the variable.
	for _, c := range []struct{ command, source, want string }{
		{"outbox --key-file env:VALUE --database-file", "env:VALUE", "database URL cannot be parsed"},
		{"outbox --key-file env:VALUE --database-file", "env:URL", "a variable without a certificate"},
		{"send x --key-file", "env:BLANK", "contains no API key"},
		{"account import x --key-file", "env:VALUE", "64 hexadecimal digits"},
		{"account list --server x --token-file", "env:VALUE", "want a URL"},
	} {
		for source, want := range map[string]string{
			c.source: c.want, "env:hunter2": "not set",
			"hunter2": "not the path of a readable file",
		} {
			o := runCommand(t, t.TempDir(), nil, append(strings.Fields(c.command), source)...)
			if !strings.Contains(o.stderr, want) || strings.Contains(o.stderr, "hunter2") {
				t.Errorf("%s %s: got %+v, want %q without the secret", c.command, source, o, want)
			}
		}
	}
}

func TestCommandsWithoutTheServersVariables(t *testing.T) {
	t.Chdir(t.TempDir())
	const settings = "data_dir: data\ndatabase: {url_file: env:ONLY_THE_SERVER_HAS_THIS}\n"
	if err := writeSecretFile("forebay.yaml", settings); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		command string
		hasUnit bool
		want    string
	}{
		{"config check", false, "database.url_file: names an environment variable"},
		{"config check", true, "not checked: database.url_file"},
		{"upgrade check", true, "only partly checked: database.url_file"},
		{"config edit", false, "was saved"},
		{"config show --file", false, "env:ONLY_THE_SERVER_HAS_THIS"},
		{"restore backup.zip", false, "database.url_file: names an environment variable"},
	} {
		var out strings.Builder
		a := &app{stdin: strings.NewReader(""), stdout: &out, stderr: &out,
			environ: []string{"FOREBAY_CONFIG=forebay.yaml", "TMPDIR=.", "EDITOR=echo '# new' >>"},
			inspectService: func(context.Context, string) systemdService {
				return systemdService{exists: c.hasUnit}
			}}
		execute(t.Context(), a, strings.Fields(c.command))
		if !strings.Contains(out.String(), c.want) {
			t.Errorf("%+v: got %s", c, &out)
		}
	}
}

func TestConfigCheckRejectsVariableOfUndefinedProvider(t *testing.T) {
	env := []string{"FOREBAY_PROVIDERS_SLACK_PRESET=slack", "FOREBAY_VERSION=1"}
	checkOneErrorLine(t, runCommand(t, t.TempDir(), env, "config", "check", os.DevNull),
		"FOREBAY_PROVIDERS='{slack:")
}
