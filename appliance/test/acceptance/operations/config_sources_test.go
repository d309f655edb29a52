package operations

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// TestEnvironmentChangeNeedsRestart changes the setting "environment", which selects an overlay
// configuration file. The new environment and its overlay take effect together at the next start.
// Until then, a reload still applies changes to other settings, but uses the overlay of the
// environment that the node started with.
func TestEnvironmentChangeNeedsRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "")
		writeOverlay := func(environment, text string) {
			must(t, "write an overlay",
				os.WriteFile(filepath.Join(filepath.Dir(f.Path), "forebay."+environment+".yaml"), []byte(text), 0o600))
		}
		writeOverlay("production", "http: {max_body_bytes: 8KiB}\n")
		writeOverlay("staging", "http: {max_body_bytes: 2KiB}\ndatabase: {url: \"postgres://staging/\"}\n")
		n := appliancetest.StartFromFile(t, f, nil)
		wantResult := func(r reload.Result, wantAppliedKeys, needsRestart []string) {
			t.Helper()
			if diff := cmp.Diff(wantAppliedKeys, appliancetest.ChangedKeys(r.AppliedChanges)); diff != "" {
				t.Errorf("applied (-want +got):\n%s", diff)
			}
			if diff := cmp.Diff(needsRestart, appliancetest.ChangedKeys(r.NeedsRestart)); diff != "" {
				t.Errorf("needs a restart (-want +got):\n%s", diff)
			}
		}
		f.WriteWithOverride("environment", "staging", "buffer: {batch_size: 500}\n")
		keysPendingRestart := []string{"environment"}
		wantResult(n.ReloadConfig(), []string{"buffer.batch_size"}, keysPendingRestart)
		if diff := cmp.Diff(keysPendingRestart, n.RunningConfig().KeysDifferingFromFiles); diff != "" {
			t.Errorf("drift (-want +got):\n%s", diff)
		}
		if got := submitBodyOfSize(t, n, 4000); got != http.StatusAccepted {
			t.Errorf("body that production allows and staging does not: got %d, want 202", got)
		}
		writeOverlay("production", "http: {max_body_bytes: 16KiB}\n")
		wantResult(n.ReloadConfig(), []string{"http.max_body_bytes"}, keysPendingRestart)
		if got := submitBodyOfSize(t, n, 10_000); got != http.StatusAccepted {
			t.Errorf("body that production's changed overlay allows: got %d, want 202", got)
		}

		writeOverlay("staging", "http: {max_body_bytes: 2KiB}\n")
		must(t, "stop", n.Stop())
		n = appliancetest.StartFromFile(t, f, nil)
		if got := submitBodyOfSize(t, n, 4000); got != http.StatusRequestEntityTooLarge ||
			len(n.RunningConfig().KeysDifferingFromFiles) != 0 {
			t.Errorf("after the restart, body that staging does not allow: got %d and drift %q, want 413 and no drift",
				got, n.RunningConfig().KeysDifferingFromFiles)
		}

		// A reload must reject a misspelled environment name, as startup would. Forebay detects the
		// misspelling because there are overlay files for other environments, but none for this
		// name.
		f.WriteWithOverride("environment", "stagign", "")
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected ||
			!strings.Contains(r.RejectedChanges[0].Message, "has no overlay") {
			t.Errorf("misspelled environment: got %+v, want it rejected", r)
		}
	})
}

// TestInvalidConfigGivesSameErrorInCheckReloadAndStartup uses the same configuration files in three
// ways: it checks them, reloads a node with them, and starts a node with them. For an invalid file,
// the check and the reload must report the same error message and line number. The node must either
// fail to start, or start without the affected component. A valid file must be accepted in all
// three ways.
func TestInvalidConfigGivesSameErrorInCheckReloadAndStartup(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	dir := t.TempDir()
	writeFile := func(name, text string) string {
		path := filepath.Join(dir, name)
		must(t, "write "+name, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	cert, key := writeSelfSignedCert(t, 1<<40)
	_, otherKey := writeSelfSignedCert(t, 1<<40)
	for name, test := range map[string]struct{ text, want string }{
		"control": {"channels: {webhook: {timeout: 10s}}\n", ""},
		"invalid From address": {
			"channels:\n  email: {enabled: true, host: smtp.example.org, from: \"Forebay <a@localhost..>\"}\n",
			"forebay.yaml:4: channels.email.",
		},
		"token of two words": {
			fmt.Sprintf("channels:\n  whatsapp: {enabled: true, api_version: v23.0, phone_number_id: 12, "+
				"access_token_file: %q, app_secret_file: %[1]q}\n", writeFile("two", "two words\n")),
			"forebay.yaml:4: channels.whatsapp.access_token_file: ",
		},
		"mismatched key": {fmt.Sprintf("http:\n  tls_cert_file: %q\n  tls_key_file: %q\n", cert, otherKey),
			"forebay.yaml:4: http.tls_cert_file: cannot be used with http.tls_key_file: tls: private key does not " +
				"match public key"},
		"missing certificate": {fmt.Sprintf("http:\n  tls_cert_file: %q\n  tls_key_file: %q\n", cert+".gone", key),
			"no such file"},
		"empty admin token": {fmt.Sprintf("http:\n  admin_token_file: %q\n", writeFile("empty", "\n")),
			"forebay.yaml:4: http.admin_token_file: " + filepath.Join(dir, "empty") + " is empty"},
		"missing secret": {fmt.Sprintf("http:\n  admin_token_file: %q\n", filepath.Join(dir, "none")),
			"does not exist; create it"},
		"missing database CA": {"database:\n  url: postgres://u@h/d?sslmode=verify-full&sslrootcert=/none.pem\n",
			"forebay.yaml:4: database.url: "},
		"embedded cluster": {"cluster:\n  listen: 127.0.0.1:0\n",
			"forebay.yaml:4: cluster.listen: a cluster needs PostgreSQL"},
		"invalid cluster CA": {
			fmt.Sprintf("cluster:\n  listen: 127.0.0.1:0\n  tls_cert_file: %q\n  tls_key_file: %q\n"+
				"  tls_ca_file: %q\ndatabase: {url: 'postgres://db/forebay'}\n", cert, key, key),
			"forebay.yaml:5: cluster.tls_cert_file: load cluster CA file: " + key + " contains no certificate",
		},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				f := appliancetest.NewConfigFile(t, test.text)
				c, sources, err := f.Files().Load()
				loadSucceeded := err == nil
				if loadSucceeded {
					err = appliance.CheckConfig(c, sources)
				}
				if !isConfigError(err, test.want) {
					t.Errorf("check: %v, want %q", err, test.want)
				}
				// The configuration is invalid. The node may start anyway only if the problem does
				// nothing more than disable an optional component.
				if loadSucceeded && err != nil {
					a, startErr := appliance.New(appliance.Options{
						Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1)),
					})
					if startErr == nil {
						must(t, "close", a.Close())
					}
					var problems config.Problems
					if !errors.As(err, &problems) || (startErr == nil) != problems[0].DisablesComponent {
						t.Errorf("the check returned %+v, but the start returned %v", problems, startErr)
					}
				}
				// A database URL in the environment would override the one in test.text.
				runningConfigFile := appliancetest.NewConfigFile(t, "").WithEmbeddedStore()
				n := appliancetest.StartFromFile(t, runningConfigFile, nil)
				runningConfigFile.Write(test.text)
				r := n.ReloadConfig()
				if (r.Outcome == reload.OutcomeRejected) != (test.want != "") {
					t.Fatalf("reload: %+v", r)
				}
				if test.want != "" && !strings.Contains(r.RejectedChanges[0].Location+": "+r.RejectedChanges[0].Key+
					": "+r.RejectedChanges[0].Message, strings.TrimPrefix(test.want, "forebay.yaml")) {
					t.Errorf("reload: %+v, want %q", r.RejectedChanges, test.want)
				}
			})
		})
	}
}

// isConfigError reports whether err is a config.Problems whose text contains want. If want is
// empty, it reports whether err is nil.
func isConfigError(err error, want string) bool {
	if want == "" {
		return err == nil
	}
	return errors.As(err, new(config.Problems)) && strings.Contains(err.Error(), want)
}
