package operations

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/account"
)

// submitBodyOfSize sends a message whose body has size bytes, and returns the response status.
func submitBodyOfSize(t *testing.T, n *appliancetest.Node, size int) int {
	t.Helper()
	status, _ := n.Submit(`{"channel":"archive","body":"` + strings.Repeat("x", size) + `"}`)
	return status
}

func TestReloadReportsAppliedAndRejectedChanges(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "http: {max_body_bytes: 2KiB}\n")
		n := appliancetest.StartFromFile(t, f, nil)
		if got := submitBodyOfSize(t, n, 4000); got != http.StatusRequestEntityTooLarge {
			t.Fatalf("large body before the change: got %d, want 413", got)
		}
		initialVersion := n.RunningConfig().Version

		f.Write("node: 7\nhttp: {max_body_bytes: 8KiB}\nbuffer: {batch_size: 500}\n")
		r := n.ReloadConfig()
		if diff := cmp.Diff([]string{"http.max_body_bytes", "buffer.batch_size"},
			appliancetest.ChangedKeys(r.AppliedChanges)); diff != "" || r.Outcome != reload.OutcomeApplied {
			t.Errorf("reload: %+v\n%s", r, diff)
		}
		if diff := cmp.Diff([]string{"node"}, appliancetest.ChangedKeys(r.NeedsRestart)); diff != "" {
			t.Error(diff)
		}
		if got := submitBodyOfSize(t, n, 4000); got != http.StatusAccepted {
			t.Errorf("large body after the change: got %d, want 202", got)
		}
		c := n.RunningConfig()
		if c.Version != initialVersion+1 || !slices.Equal(c.KeysDifferingFromFiles, []string{"node"}) {
			t.Errorf("got version %d, drift %q; want %d, node", c.Version, c.KeysDifferingFromFiles, initialVersion+1)
		}

		// An invalid file changes nothing, and every error in it is reported.
		f.Write("http: {max_body_bytes: 1MiB, read_timeout: 5}\nbufer: {}\n")
		r = n.ReloadConfig()
		if r.Outcome != reload.OutcomeRejected || len(r.RejectedChanges) != 3 || len(r.AppliedChanges) != 0 ||
			!strings.Contains(fmt.Sprint(r.RejectedChanges), "did you mean buffer?") {
			t.Errorf("invalid file: %+v", r)
		}
		if !strings.HasSuffix(r.RejectedChanges[0].Location, "forebay.yaml:3") {
			t.Errorf("got error location %q, want line 3", r.RejectedChanges[0].Location)
		}
		if c := n.RunningConfig(); c.Version != initialVersion+1 || c.LastError == "" {
			t.Errorf("after a rejected change: version %d, last error %q", c.Version, c.LastError)
		}

		// Roll back to the first version of the configuration. The rollback overwrites the invalid
		// file.
		r, err := n.Admin.RollbackConfig(t.Context(), initialVersion)
		must(t, "roll back", err)
		if r.Outcome != reload.OutcomeApplied || r.Version != initialVersion+2 {
			t.Errorf("rollback: %+v", r)
		}
		if got := submitBodyOfSize(t, n, 4000); got != http.StatusRequestEntityTooLarge {
			t.Errorf("large body after the rollback: got %d, want 413", got)
		}
		c = n.RunningConfig()
		if text, _ := os.ReadFile(f.Path); len(c.KeysDifferingFromFiles) > 0 ||
			string(text) != f.Text("http: {max_body_bytes: 2KiB}\n") {
			t.Errorf("after the rollback: got drift %q and file content %s", c.KeysDifferingFromFiles, text)
		}
		list, err := n.Admin.ConfigHistory(t.Context())
		must(t, "history", err)
		if len(list) != 3 || list[0].Source != "rollback" || list[0].RestoredVersion != initialVersion ||
			!list[0].IsInEffect || list[2].Source != "start" ||
			!strings.HasPrefix(list[0].Actor, "uid=") || list[1].Outcome != "applied" {
			t.Errorf("history: %+v", list)
		}
		d, err := n.Admin.DiffConfig(t.Context(), initialVersion, initialVersion+1)
		must(t, "diff", err)
		if diff := cmp.Diff([]string{"http.max_body_bytes", "buffer.batch_size"},
			appliancetest.ChangedKeys(d.Changes)); diff != "" {
			t.Error(diff)
		}
		if _, err := n.Admin.RollbackConfig(t.Context(), 999); err == nil ||
			!strings.Contains(err.Error(), "not_found") {
			t.Errorf("rollback to an unknown version: got %v, want not_found", err)
		}
	})
}

// TestExplicitReloadReappliesClusterSettings checks that an explicitly requested reload applies the
// cluster-wide settings in the files, even if the files have not changed since the last reload.
func TestExplicitReloadReappliesClusterSettings(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t,
			"rate_limiting: {plans: {gold: {requests_per_minute: 5, burst: 5, concurrent: 5}}}\n")
		n := appliancetest.StartFromFile(t, f, nil)
		_, err := n.Admin.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: "rich", Plan: "gold"})
		must(t, "create an account", err)
		f.Write("")
		n.ReloadConfig()
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected ||
			!slices.Equal(acceptance.DriftedConfigKeys(t, n), []string{"rate_limiting.plans.gold"}) {
			t.Errorf("with an account on the plan: %+v, drift %q", r, acceptance.DriftedConfigKeys(t, n))
		}
		must(t, "delete the account", n.Admin.DeleteAccount(t.Context(), "rich", ""))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || acceptance.DriftedConfigKeys(t, n) != nil {
			t.Errorf("with no account on the plan: %+v, drift %q", r, acceptance.DriftedConfigKeys(t, n))
		}
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeUnchanged {
			t.Errorf("repeated reload: got %+v, want unchanged", r)
		}
	})
}

// TestReloadKeepsPlanThatIsInUse removes a rate limit plan from the configuration file while
// accounts still use the plan. The plan must be kept, and an alert must name the plan. The reload
// result must name those accounts and tell the operator what to do. All other changes in the
// configuration file must take effect.
func TestReloadKeepsPlanThatIsInUse(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const goldPlanYAML = "rate_limiting: {plans: {gold: {requests_per_minute: 5, burst: 5, concurrent: 5}}}\n"
		f := appliancetest.NewConfigFile(t, goldPlanYAML)
		n := appliancetest.StartFromFile(t, f, nil)
		for _, id := range []string{"rich", "poor"} {
			_, err := n.Admin.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: id, Plan: "gold"})
			must(t, "create an account", err)
		}
		firstVersion := n.RunningConfig().Version
		wantResult := func(description string, r reload.Result, outcome string, appliedKeys ...string) {
			t.Helper()
			if r.Outcome != outcome || !slices.Equal(appliancetest.ChangedKeys(r.AppliedChanges), appliedKeys) ||
				len(r.RejectedChanges) != 1 || r.RejectedChanges[0].Key != "rate_limiting.plans.gold" ||
				!strings.Contains(r.RejectedChanges[0].Message, "2 accounts, including poor") ||
				!strings.Contains(r.RejectedChanges[0].Message, "forebay account set poor --plan") {
				t.Errorf("%s: %+v", description, r)
			}
		}
		f.Write("")
		watcherResult, err := n.Reload(t.Context(), "file", "the watcher")
		must(t, "reload the file", err)
		wantResult("found by the watcher", watcherResult, reload.OutcomeRejected)
		wantResult("reload", n.ReloadConfig(), reload.OutcomeRejected)
		f.Write("buffer: {batch_size: 500}\n")
		wantResult("with another change", n.ReloadConfig(), reload.OutcomeApplied, "buffer.batch_size")
		if c := n.RunningConfig(); c.Version != firstVersion+1 ||
			!slices.Equal(c.KeysDifferingFromFiles, []string{"rate_limiting.plans.gold"}) ||
			!strings.Contains(c.YAML, "gold:") {
			t.Errorf("running: version %d, drift %q\n%s", c.Version, c.KeysDifferingFromFiles, c.YAML)
		}
		appliancetest.Eventually(t, time.Minute, "the alert has a remediation", func() bool {
			s, err := n.Admin.Status(t.Context())
			must(t, "get the status", err)
			return slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
				return a.Name == "config_drift" && strings.Contains(a.Summary, "rate_limiting.plans.gold") &&
					strings.Contains(a.Remediation, "forebay config reload")
			})
		})
		basicPlanName := "basic"
		for _, id := range []string{"rich", "poor"} {
			_, err := n.Admin.PatchAccount(t.Context(), id, account.FieldChanges{Plan: &basicPlanName})
			must(t, "move an account", err)
		}
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.RejectedChanges) > 0 ||
			acceptance.DriftedConfigKeys(t, n) != nil {
			t.Errorf("with no account on the plan: %+v, drift %q", r, acceptance.DriftedConfigKeys(t, n))
		}
	})
}

// If one step of a reload fails, the entire previous configuration stays in effect. The node must
// also report the previous configuration as the one that is running.
func TestFailedReloadStepIsRolledBack(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "log: {level: info}\nhttp: {max_body_bytes: 2KiB}\n")
		var calls []string
		var mu sync.Mutex
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) {
			o.ApplyProcessConfig = func(c config.Config) error {
				mu.Lock()
				defer mu.Unlock()
				calls = append(calls, c.Log.Level)
				if c.Log.Level == "debug" {
					return os.ErrPermission
				}
				return nil
			}
		})
		configBefore := n.RunningConfig()
		f.Write("log: {level: debug}\nhttp: {max_body_bytes: 8KiB}\n")
		r := n.ReloadConfig()
		if r.Outcome != reload.OutcomeFailed || !strings.Contains(r.Detail, `step "process" failed`) ||
			len(r.AppliedChanges) != 0 || len(r.RejectedChanges) != 2 {
			t.Errorf("got %+v", r)
		}
		mu.Lock()
		if len(calls) != 2 || calls[0] != "debug" || calls[1] != "info" {
			t.Errorf("the step was called with %q, want debug and then info to revert it", calls)
		}
		mu.Unlock()
		if got := submitBodyOfSize(t, n, 4000); got != http.StatusRequestEntityTooLarge {
			t.Errorf("large body: got %d, want 413; the earlier step was not reverted", got)
		}
		after := n.RunningConfig()
		if after.Version != configBefore.Version || after.YAML != configBefore.YAML || after.LastError == "" {
			t.Errorf("running version: got %d, want %d, unchanged and with an error",
				after.Version, configBefore.Version)
		}
		versions, err := n.Admin.ConfigHistory(t.Context())
		must(t, "history", err)
		if !slices.ContainsFunc(versions, func(v reload.Version) bool {
			return v.Outcome == "failed" && strings.Contains(v.Reason, "permission")
		}) {
			t.Errorf("the failure is not in the history: %+v", versions)
		}
	})
}

// TestReloadThatCausesRejectionsRaisesAlertWithRollbackCommand puts a node under load and applies a
// configuration change that makes the node reject messages. The change is not reverted
// automatically, because only an operator knows whether the change is intended. An alert names the
// command that rolls the change back.
func TestReloadThatCausesRejectionsRaisesAlertWithRollbackCommand(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "")
		n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) {
			o.Files.Environ = slices.DeleteFunc(o.Files.Environ, func(v string) bool {
				return strings.HasPrefix(v, "FOREBAY_BUFFER_")
			})
		})
		firstVersion := n.RunningConfig().Version
		ledger, stop := appliancetest.NewSubmissionLedger(), make(chan struct{})
		var loadGoroutine sync.WaitGroup
		loadGoroutine.Go(func() { acceptance.SendCriticalMessages(ledger, n.Target(), "load-", stop) })
		defer loadGoroutine.Wait()
		defer close(stop)
		appliancetest.Eventually(t, 30*time.Second, "messages are accepted", func() bool {
			return ledger.Count("202") > 10
		})
		f.Write("buffer: {min_free_disk_bytes: 1000TiB}\n")
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
			t.Fatalf("reload: %+v", r)
		}
		appliancetest.Eventually(t, time.Minute, "an alert names the command", func() bool {
			s, err := n.Admin.Status(t.Context())
			must(t, "get the status", err)
			return slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
				return a.Name == "error_rate" &&
					strings.Contains(a.Remediation, fmt.Sprintf("`forebay config rollback %d`", firstVersion))
			})
		})
		if got := n.RunningConfig().Version; got != firstVersion+1 {
			t.Errorf("running version: got %d, want %d (no automatic rollback)", got, firstVersion+1)
		}
		_, err := n.Admin.RollbackConfig(t.Context(), firstVersion)
		must(t, "roll back", err)
		acceptedBefore := ledger.Count("202")
		appliancetest.Eventually(t, 30*time.Second, "messages are accepted again", func() bool {
			return ledger.Count("202") > acceptedBefore+10
		})
		// A value of 0 selects the minimum free disk space that the WAL needs.
		f.Write("buffer: {min_free_disk_bytes: 0}\n")
		n.ReloadConfig()
		s, err := n.Admin.Status(t.Context())
		must(t, "get the status", err)
		if got := s.WAL.MinFreeBytes; got < 1<<20 || got > 512<<20 {
			t.Errorf("got %d bytes of minimum free space, want 1 to 512 MiB", got)
		}
	})
}

// The configuration history survives a restart, and a version from before the restart can be
// restored.
func TestReloadHistoryOutlivesRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write a secret", os.WriteFile(tokenFile, []byte("secret\n"), 0o600))
		text := fmt.Sprintf("http: {admin_token_file: %q, max_body_bytes: %%s}\n", tokenFile)
		f := appliancetest.NewConfigFile(t, fmt.Sprintf(text, "2KiB"))
		n := appliancetest.StartFromFile(t, f, nil)
		firstVersion := n.RunningConfig().Version
		must(t, "stop", n.Stop())
		n = appliancetest.StartFromFile(t, f, nil)
		if got := n.RunningConfig().Version; got != firstVersion {
			t.Errorf("an unchanged configuration has version %d before a restart and %d after it", firstVersion, got)
		}
		must(t, "stop", n.Stop())
		f.Write(fmt.Sprintf(text, "8KiB"))
		n = appliancetest.StartFromFile(t, f, nil)
		history, err := n.Admin.ConfigHistory(t.Context())
		must(t, "list the versions", err)
		v := history[0]
		if diff := cmp.Diff([]string{"http.max_body_bytes"}, appliancetest.ChangedKeys(v.Changes)); !v.IsInEffect ||
			v.Version != firstVersion+1 || diff != "" {
			t.Errorf("changed configuration: %+v\n%s", v, diff)
		}
		r, err := n.Admin.RollbackConfig(t.Context(), firstVersion)
		must(t, "roll back", err)
		if got := submitBodyOfSize(t, n, 4000); r.Outcome != reload.OutcomeApplied ||
			got != http.StatusRequestEntityTooLarge {
			t.Errorf("rollback: got %+v and status %d for a large body; want applied and 413", r, got)
		}
	})
}

// TestReloadWorksWithDatabaseURLFile checks that reloads work in the usual setup, where the
// database URL is in a separate secret file. A change to more than its credentials takes effect
// only after a restart.
func TestReloadWorksWithDatabaseURLFile(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, urlFile := pgtest.StartPostgres(t), filepath.Join(t.TempDir(), "database_url")
		must(t, "write the database URL", os.WriteFile(urlFile, []byte(pg.URL()+"\n"), 0o600))
		const text = "database: {url_file: %q, min_pool_size: 1, max_pool_size: 4}\nbuffer: {batch_size: %d}\n"
		f := appliancetest.NewConfigFile(t, fmt.Sprintf(text, urlFile, 400))
		n := appliancetest.StartFromFile(t, f, nil)
		firstVersion := n.RunningConfig().Version
		f.Write(fmt.Sprintf(text, urlFile, 500))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.NeedsRestart) > 0 {
			t.Fatalf("reload: %+v", r)
		}
		if r, err := n.Admin.RollbackConfig(t.Context(), firstVersion); err != nil ||
			r.Outcome != reload.OutcomeApplied {
			t.Fatalf("roll back: %+v, %v", r, err)
		}
		must(t, "change the database URL", os.WriteFile(urlFile, []byte(pg.URL()+"&application_name=other\n"), 0o600))
		f.Write(fmt.Sprintf(text, urlFile, 500))
		r := n.ReloadConfig()
		if diff := cmp.Diff([]string{"database.url_file"}, appliancetest.ChangedKeys(r.NeedsRestart)); diff != "" ||
			r.Outcome != reload.OutcomeApplied {
			t.Errorf("with a changed URL: %+v\n%s", r, diff)
		}
		if drift := n.RunningConfig().KeysDifferingFromFiles; !slices.Equal(drift, []string{"database.url_file"}) {
			t.Errorf("with a changed URL: got drift %q, want database.url_file", drift)
		}
	})
}
