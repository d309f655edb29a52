//go:build system

package acceptance

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"forebay/appliance/appliancetest"
	"forebay/appliance/reload"
	"forebay/appliance/testenv"
	"forebay/httpapi/admin"
)

// TestRollbackOfFilesThatTheServiceCannotWrite: as under the unit of the package, the service sees
// its files read-only. A command that can write them rolls back, under the login behind sudo, and
// that outlasts a crash. One that can't, as in Kubernetes, says why and changes nothing.
func TestRollbackOfFilesThatTheServiceCannotWrite(t *testing.T) {
	t.Parallel()
	testenv.RequireRoot(t)
	const good, bad = "buffer: {batch_size: 500} # hush\n", "buffer: {batch_size: 501} # hush\n"
	etc, sandbox := t.TempDir(), t.TempDir()
	file := filepath.Join(etc, "forebay.yaml")
	must(t, "write the configuration", os.WriteFile(file, []byte(good), 0o600))
	must(t, "mount the directory", unix.Mount(etc, sandbox, "", unix.MS_BIND, ""))
	t.Cleanup(func() { _ = unix.Unmount(sandbox, unix.MNT_DETACH) })
	must(t, "make it read-only", unix.Mount("", sandbox, "", unix.MS_BIND|unix.MS_REMOUNT|unix.MS_RDONLY, ""))
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"),
		"FOREBAY_CONFIG="+filepath.Join(sandbox, "forebay.yaml"))
	run := func(environ []string, words ...string) (string, error) {
		cmd := p.Command(words...)
		cmd.Env = slices.Concat(cmd.Env, []string{"TMPDIR=" + t.TempDir()}, environ)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	says := func(want string) {
		t.Helper()
		if text, err := os.ReadFile(file); string(text) != want {
			t.Fatalf("the file says %q, want %q: %v", text, want, err)
		}
	}

	out, err := run([]string{"EDITOR=/bin/sed -i s/size/sise/"}, "config", "edit", "--config", file)
	if err == nil || !strings.Contains(out, "did you mean buffer.batch_size?") || !strings.Contains(out, "your text is in") {
		t.Errorf("an edit with a mistake: %v\n%s", err, out)
	}
	says(good)
	out, err = run([]string{"EDITOR=/bin/sed -i s/500/501/", "SUDO_USER=anna"}, "config", "edit", "--config", file)
	must(t, "edit: "+out, err)
	says(bad)

	out, err = run(nil, "config", "rollback", "1")
	if err == nil || !strings.Contains(out, "read-only file system") || !strings.Contains(out, "ConfigMap") {
		t.Errorf("a rollback that nobody can write: %v\n%s", err, out)
	}
	says(bad)
	c := p.Admin()
	defer c.Close()
	refusal, err := admin.Call[any](t.Context(), c.Client, "POST /config/rollback", reload.RollbackRequest{Version: 1})
	if text := fmt.Sprint(refusal, err); !strings.Contains(text, "cannot_write") || strings.Contains(text, "hush") {
		t.Errorf("the refusal must not have the text of a file: %s", text)
	}
	out, err = run([]string{"SUDO_USER=ben"}, "config", "rollback", "1", "--config", file)
	must(t, "roll back: "+out, err)
	says(good)

	p.Kill()
	p.Start()
	history, err := c.ConfigHistory(t.Context())
	must(t, "list the versions", err)
	if len(history) != 3 || history[0].RollbackTarget != 1 || !history[0].Running ||
		!strings.HasSuffix(history[0].Actor, " for ben") || !strings.HasSuffix(history[1].Actor, " for anna") {
		t.Errorf("after a crash the history is %+v", history)
	}
}

// TestAPlanBelongsToNobody: the commands and the file each change and delete the plans that the
// other has made. No restart undoes that, not even one with a broken file.
func TestAPlanBelongsToNobody(t *testing.T) {
	t.Parallel()
	const limits = "{requests_per_minute: 5, burst: 5, concurrent: 5}"
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the file", os.WriteFile(file, []byte(text), 0o600)) }
	write("rate_limiting: {plans: {gold: " + limits + "}}\n")
	p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	p.Start()
	run := func(line string) string {
		t.Helper()
		out, err := p.Output(strings.Fields(line)...)
		must(t, line+": "+string(out), err)
		return string(out)
	}
	has := func(when string, want map[string]bool) {
		t.Helper()
		list := run("plan list")
		for name, there := range want {
			if strings.Contains(list, name) != there {
				t.Fatalf("%s: plan %s is there: %v, want %v\n%s", when, name, !there, there, list)
			}
		}
	}
	for _, name := range []string{"copper", "tin", "lead"} {
		run("plan set " + name + " --requests-per-minute 1 --burst 1 --concurrent 1")
	}
	run("account create smith --plan copper")
	out, err := p.Output("plan", "delete", "copper")
	if err == nil || !strings.Contains(string(out), "in use by account smith") {
		t.Errorf("a plan with an account is deleted: %v\n%s", err, out)
	}
	run("account set smith --plan basic")
	run("plan delete copper")
	run("plan delete gold")
	left := map[string]bool{"gold": false, "copper": false, "tin": true, "lead": true}
	has("after the commands", left)

	p.Kill()
	p.Start()
	run("config reload")
	has("after a restart and a reload", left)

	p.Kill()
	write("rate_limiting: {plans: {gold: " + limits + "}}\nbuffer: {batch_sise: 1}\n")
	p.Start()
	write("rate_limiting: {plans: {gold: " + limits + ", tin: " + limits + "}}\n")
	run("config reload")
	has("after a start with a broken file", left)

	write("rate_limiting: {plans: {gold: " + limits + "}}\n")
	run("config reload")
	has("after the file has lost one", map[string]bool{"tin": false, "lead": true})
}
