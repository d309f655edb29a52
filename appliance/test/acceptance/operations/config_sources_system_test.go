//go:build system

package operations

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

// TestConfigReloadsOnFileChangeSIGHUPAndCLICommand makes a real process reload its configuration in
// every possible way: by saving the file, by SIGHUP, and by CLI commands. It also checks the
// commands' exit codes.
func TestConfigReloadsOnFileChangeSIGHUPAndCLICommand(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o600)) }
	write("http: {max_body_bytes: 2KiB}\n")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	submitReturnsStatus := func(size, status int) bool {
		req, _ := http.NewRequest("POST", p.URL+"/v1/messages",
			strings.NewReader(fmt.Sprintf(`{"channel":"archive","body":%q}`, strings.Repeat("x", size))))
		req.Header.Set("Authorization", "Bearer "+p.APIKey)
		req.Header.Set("Content-Type", "application/json")
		resp, err := p.Client.Do(req)
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		return resp.StatusCode == status
	}
	if !submitReturnsStatus(4000, http.StatusRequestEntityTooLarge) {
		t.Fatal("the first configuration is not in effect")
	}
	write("http: {max_body_bytes: 8KiB}\n")
	appliancetest.Eventually(t, time.Minute, "the changed file takes effect", func() bool {
		return submitReturnsStatus(4000, http.StatusAccepted)
	})
	write("http: {max_body_bytes: 16KiB}\n")
	p.Signal(syscall.SIGHUP)
	appliancetest.Eventually(t, time.Minute, "SIGHUP or the file watcher applies the file", func() bool {
		return submitReturnsStatus(12000, http.StatusAccepted)
	})

	var out []byte
	var err error
	var history admin.ListResponse[reload.Version]
	// The node applies a change first and records it in the configuration history afterward. The
	// history may therefore lack the latest change at first, so poll.
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the history has the change", func() bool {
		out, err = p.Command("config", "history", "--output", "json").CombinedOutput()
		must(t, "history: "+string(out), err)
		history.Data = nil
		must(t, "read the history", json.Unmarshal(out, &history))
		return len(history.Data) >= 3
	})
	oldestVersion := history.Data[len(history.Data)-1]
	if len(history.Data) != 3 || oldestVersion.Source != "start" || history.Data[1].Source != "file" ||
		!strings.Contains(history.Data[1].Actor, "forebay.yaml of uid=") {
		t.Errorf("history: %s", out)
	}

	write("http: {max_bdy_bytes: 1KiB}\n")
	out, err = p.Command("config", "reload").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "did you mean http.max_body_bytes?") ||
		!submitReturnsStatus(12000, http.StatusAccepted) {
		t.Errorf("reload of an invalid file: %v\n%s", err, out)
	}
	out, err = p.Command("config", "rollback", fmt.Sprint(oldestVersion.Version)).CombinedOutput()
	if err != nil || !submitReturnsStatus(4000, http.StatusRequestEntityTooLarge) {
		t.Errorf("rollback: %v\n%s", err, out)
	}
	out, err = p.Command("config", "diff", fmt.Sprint(oldestVersion.Version), fmt.Sprint(oldestVersion.Version+1)).
		CombinedOutput()
	if err != nil || !strings.Contains(string(out), "http.max_body_bytes") || !strings.Contains(string(out), "8KiB") {
		t.Errorf("diff: %v\n%s", err, out)
	}
	out, err = p.Command("config", "show").CombinedOutput()
	if err != nil || !strings.Contains(string(out), "max_body_bytes: 2KiB") ||
		strings.Contains(string(out), "differ in") {
		t.Errorf("show: %v\n%s", err, out)
	}
	write("http: {max_body_bytes: 4KiB}\nenvironment: staging\n")
	out, err = p.Command("config", "reload").CombinedOutput()
	if err != nil || !submitReturnsStatus(3000, http.StatusAccepted) ||
		!strings.Contains(string(out), `environment is "staging" and there is no `) {
		t.Errorf("reload: %v\n%s", err, out)
	}
}

// TestReloadLogLevelAndFormat checks that a real process logs with the level and format of the most
// recently loaded file.
func TestReloadLogLevelAndFormat(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o600)) }
	write("log: {level: error, format: json}\n")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	run := func(args ...string) {
		t.Helper()
		if out, err := p.Command(args...).CombinedOutput(); err != nil {
			t.Fatalf("%q: %v\n%s", args, err, out)
		}
	}
	run("config", "history")
	if log := p.LogTail(); log != "" {
		t.Errorf("got log output at level error, want none:\n%s", log)
	}
	write("log: {level: debug}\n")
	run("config", "reload")
	run("config", "history")
	appliancetest.Eventually(t, time.Minute, "debug messages are logged", func() bool {
		return strings.Contains(p.LogTail(), `"level":"DEBUG","msg":"admin: request"`)
	})
	write("log: {level: info}\n")
	run("config", "reload")
	run("account", "suspend", "acme")
	appliancetest.Eventually(t, time.Minute, "info messages are logged", func() bool {
		return strings.Contains(p.LogTail(), `"level":"INFO","msg":"admin: change"`)
	})
	write("log: {format: text}\n")
	run("config", "reload")
	run("account", "resume", "acme")
	appliancetest.Eventually(t, time.Minute, "the log format is text", func() bool {
		return strings.Contains(p.LogTail(), `level=INFO msg="admin: change"`)
	})
}

// TestBodyLimitAboveMemtableSizeNeedsRestart raises http.max_body_bytes beyond what the WAL's
// memtables can hold. The new limit takes effect only after a restart, which creates larger
// memtables. Other settings changed at the same time take effect without a restart.
func TestBodyLimitAboveMemtableSizeNeedsRestart(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o600)) }
	write("node: 1\nmemory: {limit: 192MiB}\n")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	c := p.Admin()
	defer c.Close()
	// Lock the configuration files. Otherwise the file watcher might reload them before the test
	// does.
	unlock, err := config.Files{Path: file}.Lock()
	must(t, "lock the configuration", err)
	defer unlock()
	// Both steps raise memory.limit to 1 GiB, and both body limits must need a restart. The second
	// step's body limit would fit the WAL's memtables if the node had started with 1 GiB. However,
	// the node sized its memtables at startup, when memory.limit was 192 MiB.
	for _, step := range []struct {
		body, batch      string
		wantAppliedCount int
	}{{"960KiB", "500", 2}, {"512KiB", "600", 1}} {
		write("node: 1\nmemory: {limit: 1GiB}\nhttp: {max_body_bytes: " + step.body + "}\nbuffer: {batch_size: " +
			step.batch + "}\n")
		r, err := c.ReloadConfig(t.Context())
		must(t, "reload", err)
		if r.Outcome != reload.OutcomeApplied || len(r.AppliedChanges) != step.wantAppliedCount ||
			len(r.NeedsRestart) != 1 || r.NeedsRestart[0].Key != "http.max_body_bytes" {
			t.Errorf("%s: %+v", step.body, r)
		}
	}
	ledger := appliancetest.NewSubmissionLedger()
	for size, want := range map[int]int{200_000: http.StatusAccepted, 400_000: http.StatusRequestEntityTooLarge} {
		result := ledger.Submit(p.Target(),
			appliancetest.Submission{ClientRef: fmt.Sprint(size), Body: strings.Repeat("x", size)})
		if result.StatusCode != want {
			t.Errorf("body of %d bytes: got %d, want %d", size, result.StatusCode, want)
		}
	}
}
