//go:build system

package operations

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"forebay/appliance/internal/reload"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
)

// TestRollbackCommandWritesConfigFilesThatServerCannotWrite gives the server a read-only view of
// its configuration files, as the package's systemd unit does. The rollback command, not the
// server, must therefore write the files. If the command has write access, the rollback succeeds,
// records the user who ran sudo as the actor, and survives a crash. Without write access, as in
// Kubernetes, the command explains why it failed and changes nothing.
func TestRollbackCommandWritesConfigFilesThatServerCannotWrite(t *testing.T) {
	t.Parallel()
	testenv.RequireRoot(t)
	const goodConfig, badConfig = "buffer: {batch_size: 500} # hush\n", "buffer: {batch_size: 501} # hush\n"
	configDir, sandbox := t.TempDir(), t.TempDir()
	file := filepath.Join(configDir, "forebay.yaml")
	must(t, "write the configuration", os.WriteFile(file, []byte(goodConfig), 0o600))
	must(t, "mount the directory", unix.Mount(configDir, sandbox, "", unix.MS_BIND, ""))
	t.Cleanup(func() { _ = unix.Unmount(sandbox, unix.MNT_DETACH) })
	must(t, "remount it read-only", unix.Mount("", sandbox, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""))
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"),
		"FOREBAY_CONFIG="+filepath.Join(sandbox, "forebay.yaml"))
	run := func(environ []string, args ...string) (string, error) {
		cmd := p.Command(args...)
		cmd.Env = slices.Concat(cmd.Env, []string{"TMPDIR=" + t.TempDir()}, environ)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	wantFileContent := func(want string) {
		t.Helper()
		if text, err := os.ReadFile(file); string(text) != want {
			t.Fatalf("file content: got %q, want %q: %v", text, want, err)
		}
	}

	out, err := run([]string{"EDITOR=/bin/sed -i s/size/sise/"}, "config", "edit", "--config", file)
	if err == nil || !strings.Contains(out, "did you mean buffer.batch_size?") ||
		!strings.Contains(out, "your edits are saved in") {
		t.Errorf("edit with a misspelled key: %v\n%s", err, out)
	}
	wantFileContent(goodConfig)
	out, err = run([]string{"EDITOR=/bin/sed -i s/500/501/", "SUDO_USER=anna"}, "config", "edit", "--config", file)
	must(t, "edit: "+out, err)
	wantFileContent(badConfig)

	out, err = run(nil, "config", "rollback", "1")
	if err == nil || !strings.Contains(out, "read-only file system") || !strings.Contains(out, "ConfigMap") {
		t.Errorf("rollback without write access: %v\n%s", err, out)
	}
	wantFileContent(badConfig)
	c := p.Admin()
	defer c.Close()
	response, err := admin.Call[any](t.Context(), c.Client, "POST /config/rollback", reload.RollbackRequest{Version: 1})
	if text := fmt.Sprint(response, err); !strings.Contains(text, "cannot_write") || strings.Contains(text, "hush") {
		t.Errorf("got %s, want cannot_write without the content of the file", text)
	}
	out, err = run([]string{"SUDO_USER=ben"}, "config", "rollback", "1", "--config", file)
	must(t, "roll back: "+out, err)
	wantFileContent(goodConfig)

	p.Kill()
	p.Start()
	history, err := c.ConfigHistory(t.Context())
	must(t, "list the versions", err)
	if len(history) != 3 || history[0].RestoredVersion != 1 || !history[0].IsInEffect ||
		!strings.HasSuffix(history[0].Actor, " for ben") || !strings.HasSuffix(history[1].Actor, " for anna") {
		t.Errorf("after a crash the history is %+v", history)
	}
}

// TestPlansCanBeChangedByCommandAndByFile checks that CLI commands can change and delete a plan
// that came from the configuration file. Conversely, editing the file can change a plan that a CLI
// command created. A restart must not undo these changes.
func TestPlansCanBeChangedByCommandAndByFile(t *testing.T) {
	t.Parallel()
	const limitsYAML = "{requests_per_minute: 5, burst: 5, concurrent: 5}"
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the file", os.WriteFile(file, []byte(text), 0o600)) }
	write("rate_limiting: {plans: {gold: " + limitsYAML + "}}\n")
	p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	p.Start()
	run := func(line string) string {
		t.Helper()
		out, err := p.Output(strings.Fields(line)...)
		must(t, line+": "+string(out), err)
		return string(out)
	}
	wantPlans := func(stageDescription string, want map[string]bool) {
		t.Helper()
		planListOutput := run("plan list")
		for name, exists := range want {
			if strings.Contains(planListOutput, name) != exists {
				t.Fatalf("%s: plan %s exists: got %v, want %v\n%s",
					stageDescription, name, !exists, exists, planListOutput)
			}
		}
	}
	for _, name := range []string{"copper", "tin", "lead"} {
		run("plan set " + name + " --requests-per-minute 1 --burst 1 --concurrent 1")
	}
	run("account create smith --plan copper")
	out, err := p.Output("plan", "delete", "copper")
	if err == nil || !strings.Contains(string(out), "in use by account smith") {
		t.Errorf("delete a plan that is in use: got %v, want an error\n%s", err, out)
	}
	run("account set smith --plan basic")
	run("plan delete copper")
	run("plan delete gold")
	remaining := map[string]bool{"gold": false, "copper": false, "tin": true, "lead": true}
	wantPlans("after the commands", remaining)

	p.Kill()
	p.Start()
	run("config reload")
	wantPlans("after a restart and a reload", remaining)

	write("rate_limiting: {plans: {gold: " + limitsYAML + ", tin: " + limitsYAML + "}}\n")
	run("config reload")
	wantPlans("after a plan was added to the file", remaining)

	write("rate_limiting: {plans: {gold: " + limitsYAML + "}}\n")
	run("config reload")
	wantPlans("after a plan was removed from the file", map[string]bool{"tin": false, "lead": true})
}
