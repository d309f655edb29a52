package acceptance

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
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/reload"
	"forebay/appliance/testenv/sim"
)

// TestReloadEnvironment: another environment comes as a whole, with the next start. Until then
// the overlay of the one that runs is in force, and what the files say beside it.
func TestReloadEnvironment(t *testing.T) {
	simulate(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "")
		overlay := func(environment, text string) {
			must(t, "write an overlay", os.WriteFile(filepath.Join(filepath.Dir(f.Path), "forebay."+environment+".yaml"), []byte(text), 0o600))
		}
		overlay("production", "http: {max_body_bytes: 8KiB}\n")
		overlay("staging", "http: {max_body_bytes: 2KiB}\ndatabase: {url: \"postgres://staging/\"}\n")
		n := appliancetest.StartFromFile(t, f, nil)
		answered := func(r reload.Result, applied, waits []string) {
			t.Helper()
			if diff := cmp.Diff(applied, appliancetest.ChangedKeys(r.Applied)); diff != "" {
				t.Errorf("applied (-want +got):\n%s", diff)
			}
			if diff := cmp.Diff(waits, appliancetest.ChangedKeys(r.NeedsRestart)); diff != "" {
				t.Errorf("needs a restart (-want +got):\n%s", diff)
			}
		}
		f.WriteWithOverride("environment", "staging", "buffer: {batch_size: 500}\n")
		staged := []string{"environment"}
		answered(n.ReloadConfig(), []string{"buffer.batch_size"}, staged)
		if diff := cmp.Diff(staged, n.RunningConfig().Drift); diff != "" {
			t.Errorf("drift (-want +got):\n%s", diff)
		}
		if got := bodyOf(t, n, 4000); got != http.StatusAccepted {
			t.Errorf("a body that production takes and staging does not: %d", got)
		}
		overlay("production", "http: {max_body_bytes: 16KiB}\n")
		answered(n.ReloadConfig(), []string{"http.max_body_bytes"}, staged)
		if got := bodyOf(t, n, 10_000); got != http.StatusAccepted {
			t.Errorf("production's overlay has changed, and a body that it takes now: %d", got)
		}

		overlay("staging", "http: {max_body_bytes: 2KiB}\n")
		must(t, "stop", n.Stop())
		n = appliancetest.StartFromFile(t, f, nil)
		if got := bodyOf(t, n, 4000); got != http.StatusRequestEntityTooLarge || len(n.RunningConfig().Drift) != 0 {
			t.Errorf("after the restart, a body that staging does not take: %d, drift %q", got, n.RunningConfig().Drift)
		}

		// A start would refuse the next one, as its overlay is missing and others are there.
		f.WriteWithOverride("environment", "stagign", "")
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected || !strings.Contains(r.Rejected[0].Message, "has no overlay") {
			t.Errorf("a misspelt environment: %+v", r)
		}
	})
}

// TestCheckRefusesWhatAStartRefuses holds the three ways to judge a configuration
// against each other: what one refuses, the check of a file and a reload do, with the
// same words and the line, and a start goes on without it or ends. The control is refused by none.
func TestCheckRefusesWhatAStartRefuses(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	file := func(name, text string) string {
		path := filepath.Join(dir, name)
		must(t, "write "+name, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	cert, key := selfSigned(t, 1<<40)
	_, otherKey := selfSigned(t, 1<<40)
	for name, test := range map[string]struct{ text, want string }{
		"control":            {"channels: {webhook: {timeout: 10s}}\n", ""},
		"sender":             {"channels:\n  email: {enabled: true, host: smtp.example.org, from: \"Forebay <a@localhost..>\"}\n", "forebay.yaml:4: channels.email."},
		"token of two words": {fmt.Sprintf("channels:\n  whatsapp: {enabled: true, api_version: v23.0, phone_number_id: 12, access_token_file: %q}\n", file("two", "two words\n")), "forebay.yaml:4: channels.whatsapp.access_token_file: "},
		"certificate's key":  {fmt.Sprintf("http:\n  tls_cert_file: %q\n  tls_key_file: %q\n", cert, otherKey), "forebay.yaml:4: http.tls_cert_file: cannot be used with http.tls_key_file: tls: private key does not match public key"},
		"certificate gone":   {fmt.Sprintf("http:\n  tls_cert_file: %q\n  tls_key_file: %q\n", cert+".gone", key), "no such file"},
		"empty admin token":  {fmt.Sprintf("http:\n  admin_token_file: %q\n", file("empty", "\n")), "forebay.yaml:4: http.admin_token_file: " + filepath.Join(dir, "empty") + " is empty"},
		"secret gone":        {fmt.Sprintf("http:\n  admin_token_file: %q\n", filepath.Join(dir, "none")), "does not exist; create it"},
		"database's file":    {"database:\n  url: postgres://u@h/d?sslmode=verify-full&sslrootcert=/none.pem\n", "forebay.yaml:4: database.url: "},
		"cluster's files":    {fmt.Sprintf("cluster:\n  listen: 127.0.0.1:0\n  tls_cert_file: %q\n  tls_key_file: %q\n  tls_ca_file: %q\n", cert, key, key), "forebay.yaml:5: cluster.tls_cert_file: load the authorities of the cluster: " + key + " has no certificate"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				f := appliancetest.NewConfigFile(t, test.text)
				c, sources, err := f.Files().Load()
				loaded := err == nil
				if loaded {
					err = appliance.CheckConfig(c, sources)
				}
				if !says(err, test.want) {
					t.Errorf("check: %v, want %q", err, test.want)
				}
				if loaded && err != nil { // a start goes on without a part that is auxiliary, and ends with any other
					a, fault := appliance.New(appliance.Options{Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1))})
					if fault == nil {
						must(t, "close", a.Close())
					}
					var found config.Problems
					if !errors.As(err, &found) || (fault == nil) != found[0].DisablesComponent {
						t.Errorf("the check says %+v, and a start %v", found, fault)
					}
				}
				running := appliancetest.NewConfigFile(t, "")
				n := appliancetest.StartFromFile(t, running, nil)
				running.Write(test.text)
				r := n.ReloadConfig()
				if (r.Outcome == reload.OutcomeRejected) != (test.want != "") {
					t.Fatalf("reload: %+v", r)
				}
				if test.want != "" && !strings.Contains(r.Rejected[0].Location+": "+r.Rejected[0].Key+": "+r.Rejected[0].Message, strings.TrimPrefix(test.want, "forebay.yaml")) {
					t.Errorf("reload: %+v, want %q", r.Rejected, test.want)
				}
			})
		})
	}
}

func says(err error, want string) bool {
	if want == "" {
		return err == nil
	}
	return errors.As(err, new(config.Problems)) && strings.Contains(err.Error(), want)
}
