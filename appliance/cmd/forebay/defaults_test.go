// The test node from package appliancetest builds only on Linux.

//go:build linux

package main

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/test/appliancetest"
)

// writtenDefaultPattern matches "(default 20)" and "viewer (default)". It does not match a default
// that is described in words, as in "(default: the current month)".
var writtenDefaultPattern = regexp.MustCompile(`\(default ([^)]+)\)|(\w+) \(default\)`)

// Cobra prints the default of an ordinary flag by itself. A value that is written out in help.txt
// is applied elsewhere, often by the server, so this test runs the commands against a real node.
func TestDefaultsInHelpMatchBehavior(t *testing.T) {
	n, dir := appliancetest.Start(t), t.TempDir()
	configPath := filepath.Join(dir, "forebay.yaml")
	text := fmt.Sprintf("http: {listen: %q, admin_socket: %q}",
		strings.TrimPrefix(n.URL, "http://"), n.StartupConfig().HTTP.AdminSocket)
	if err := os.WriteFile(configPath, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	run := func(command string) string {
		env := []string{"FOREBAY_CONFIG=" + configPath, "FOREBAY_KEY=" + n.APIKey}
		o := runCommand(t, dir, env, strings.Fields(command+" --output json")...)
		if o.exitCode != 0 {
			t.Fatalf("%s: %+v", command, o)
		}
		return o.stdout
	}
	field := func(name, output string) string {
		match := regexp.MustCompile(`"` + name + `": ?"?([^",\n]*)`).FindStringSubmatch(output)
		if match == nil {
			t.Fatalf("there is no %s in %s", name, output)
		}
		return match[1]
	}
	benchResult := run("bench --count 1 --connections 1")
	appliancetest.WaitUntilDrained(t, n.Admin)
	benchMessage := run("export --account acme")
	sentMessage := run("message show " + field("id", run("send hello")))
	for range 30 { // more than one page
		n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	}
	appliancetest.WaitUntilDrained(t, n.Admin)
	actual := map[string]any{
		"bench --rate":         field("target_rate", benchResult),
		"bench --priority":     field("priority", benchMessage),
		"bench --size":         len(field("body", benchMessage)),
		"send --channel":       field("channel", sentMessage),
		"send --priority":      field("priority", sentMessage),
		"message list --limit": strings.Count(run("message list"), `"accepted_at"`),
		"token create --role":  field("role", run("token create anna")),
	}

	var command string
	for line := range strings.Lines(helpText) {
		if name, isHeading := strings.CutPrefix(line, "== forebay"); isHeading {
			command = strings.TrimSpace(name)
		}
		if match := writtenDefaultPattern.FindStringSubmatch(line); match != nil {
			flag, documented := command+" "+strings.Fields(line)[0], match[1]+match[2]
			if got := fmt.Sprint(actual[flag]); got != documented {
				t.Errorf("%s: the help says %s, but this test observed %s", flag, documented, got)
			}
			delete(actual, flag)
		}
	}
	for flag := range actual {
		t.Errorf("the help no longer gives a default for %s", flag)
	}
}
