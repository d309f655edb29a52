package acceptance

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
)

// TestReloadCommands walks the ways in which a real process is told: the file
// alone, SIGHUP, and the commands, with their exit codes.
func TestReloadCommands(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o600)) }
	write("http: {max_body_bytes: 2KiB}\n")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	takes := func(size, status int) bool {
		req, _ := http.NewRequest("POST", p.URL+"/v1/messages", strings.NewReader(fmt.Sprintf(`{"channel":"store","body":%q}`, strings.Repeat("x", size))))
		req.Header.Set("Authorization", "Bearer "+p.Key)
		req.Header.Set("Content-Type", "application/json")
		resp, err := p.Client.Do(req)
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		return resp.StatusCode == status
	}
	if !takes(4000, http.StatusRequestEntityTooLarge) {
		t.Fatal("the first configuration is not in force")
	}
	write("http: {max_body_bytes: 8KiB}\n")
	appliancetest.Eventually(t, time.Minute, "the changed file is in force", func() bool { return takes(4000, http.StatusAccepted) })
	write("http: {max_body_bytes: 16KiB}\n")
	p.Signal(syscall.SIGHUP)
	appliancetest.Eventually(t, time.Minute, "SIGHUP, or the watch, puts the file in force", func() bool { return takes(12000, http.StatusAccepted) })

	var out []byte
	var err error
	var history admin.List[reload.Version]
	appliancetest.Seldom(t, time.Minute, "the history has the change", func() bool { // it is applied first
		out, err = p.Command("config", "history", "--output", "json").CombinedOutput()
		must(t, "history: "+string(out), err)
		history.Data = nil
		must(t, "read the history", json.Unmarshal(out, &history))
		return len(history.Data) >= 3
	})
	first := history.Data[len(history.Data)-1]
	if len(history.Data) != 3 || first.Source != "start" || history.Data[1].Source != "file" || !strings.Contains(history.Data[1].Who, "forebay.yaml of uid=") {
		t.Errorf("history: %s", out)
	}

	write("http: {max_bdy_bytes: 1KiB}\n")
	out, err = p.Command("config", "reload").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "did you mean http.max_body_bytes?") || !takes(12000, http.StatusAccepted) {
		t.Errorf("reload of an invalid file: %v\n%s", err, out)
	}
	out, err = p.Command("config", "rollback", fmt.Sprint(first.Version)).CombinedOutput()
	if err != nil || !takes(4000, http.StatusRequestEntityTooLarge) {
		t.Errorf("rollback: %v\n%s", err, out)
	}
	out, err = p.Command("config", "diff", fmt.Sprint(first.Version), fmt.Sprint(first.Version+1)).CombinedOutput()
	if err != nil || !strings.Contains(string(out), "http.max_body_bytes") || !strings.Contains(string(out), "8KiB") {
		t.Errorf("diff: %v\n%s", err, out)
	}
	out, err = p.Command("config", "show").CombinedOutput()
	if err != nil || !strings.Contains(string(out), "max_body_bytes: 2KiB") || strings.Contains(string(out), "differ in") {
		t.Errorf("show: %v\n%s", err, out)
	}
	write("http: {max_body_bytes: 4KiB}\nenvironment: staging\n")
	out, err = p.Command("config", "reload").CombinedOutput()
	if err != nil || !takes(3000, http.StatusAccepted) || !strings.Contains(string(out), `environment is "staging" and there is no `) {
		t.Errorf("reload: %v\n%s", err, out)
	}
}

// TestReloadLog: a real process logs from the level on, and in the format, that
// the file says last.
func TestReloadLog(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o600)) }
	write("log: {level: error, format: json}\n")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	asks := func(words ...string) {
		t.Helper()
		if out, err := p.Command(words...).CombinedOutput(); err != nil {
			t.Fatalf("%q: %v\n%s", words, err, out)
		}
	}
	asks("config", "history")
	if log := p.Log(); log != "" {
		t.Errorf("at level error it logs\n%s", log)
	}
	write("log: {level: debug}\n")
	asks("config", "reload")
	asks("config", "history")
	appliancetest.Eventually(t, time.Minute, "it logs what level debug has", func() bool {
		return strings.Contains(p.Log(), `"level":"DEBUG","msg":"admin: request"`)
	})
	write("log: {level: info}\n")
	asks("config", "reload")
	asks("account", "suspend", "acme")
	appliancetest.Eventually(t, time.Minute, "it logs what level info has", func() bool {
		return strings.Contains(p.Log(), `"level":"INFO","msg":"admin: change"`)
	})
	write("log: {format: text}\n")
	asks("config", "reload")
	asks("account", "resume", "acme")
	appliancetest.Eventually(t, time.Minute, "it logs as text", func() bool {
		return strings.Contains(p.Log(), `level=INFO msg="admin: change"`)
	})
}

// TestReloadBodiesTooLargeForTheLog: bodies for which the log's memtables are too small
// wait for the next start, which makes larger ones. The rest of that change is applied.
func TestReloadBodiesTooLargeForTheLog(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	write := func(text string) { must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o600)) }
	write("node: 1\nmemory: {limit: 192MiB}\n")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_CONFIG="+file)
	c := p.Admin()
	defer c.Close()
	unlock, err := config.Files{Path: file}.Lock() // or the watcher may be quicker than the command
	must(t, "lock the configuration", err)
	defer unlock()
	for _, now := range []struct {
		body, batch string
		applied     int
	}{{"960KiB", "500", 2}, {"512KiB", "600", 1}} { // the second would fit, had the log been opened with the limit that has come into force since
		write("node: 1\nmemory: {limit: 1GiB}\nhttp: {max_body_bytes: " + now.body + "}\nbuffer: {batch_size: " + now.batch + "}\n")
		r, err := c.ReloadConfig(t.Context())
		must(t, "reload", err)
		if r.Outcome != reload.Applied || len(r.Applied) != now.applied || len(r.NeedsRestart) != 1 || r.NeedsRestart[0].Key != "http.max_body_bytes" {
			t.Errorf("%s: %+v", now.body, r)
		}
	}
	ledger := appliancetest.NewLedger()
	for size, want := range map[int]int{200_000: http.StatusAccepted, 400_000: http.StatusRequestEntityTooLarge} {
		answer := ledger.Submit(p.Target(), appliancetest.Submission{Ref: fmt.Sprint(size), Body: strings.Repeat("x", size)})
		if answer.Status != want {
			t.Errorf("a body of %d bytes: %d, want %d", size, answer.Status, want)
		}
	}
}

// TestReloadEnvironment: another environment comes as a whole, with the next start. Until then
// the overlay of the one that runs is in force, and what the files say beside it.
func TestReloadEnvironment(t *testing.T) {
	t.Parallel()
	f := appliancetest.NewFile(t, "")
	overlay := func(environment, text string) {
		must(t, "write an overlay", os.WriteFile(filepath.Join(filepath.Dir(f.Path), "forebay."+environment+".yaml"), []byte(text), 0o600))
	}
	overlay("production", "http: {max_body_bytes: 8KiB}\n")
	overlay("staging", "http: {max_body_bytes: 2KiB}\ndatabase: {url: \"postgres://staging/\"}\n")
	quiet := func(o *appliance.Options) { o.Unwatched = true }
	n := appliancetest.StartFile(t, f, quiet)
	answered := func(r reload.Result, applied, waits []string) {
		t.Helper()
		if diff := cmp.Diff(applied, appliancetest.Keys(r.Applied)); diff != "" {
			t.Errorf("applied (-want +got):\n%s", diff)
		}
		if diff := cmp.Diff(waits, appliancetest.Keys(r.NeedsRestart)); diff != "" {
			t.Errorf("needs a restart (-want +got):\n%s", diff)
		}
	}
	f.WriteInstead("environment", "staging", "buffer: {batch_size: 500}\n")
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
	n = appliancetest.StartFile(t, f, quiet)
	if got := bodyOf(t, n, 4000); got != http.StatusRequestEntityTooLarge || len(n.RunningConfig().Drift) != 0 {
		t.Errorf("after the restart, a body that staging does not take: %d, drift %q", got, n.RunningConfig().Drift)
	}

	// A start would refuse the next one, as its overlay is missing and others are there.
	f.WriteInstead("environment", "stagign", "")
	if r := n.ReloadConfig(); r.Outcome != reload.Rejected || !strings.Contains(r.Rejected[0].Message, "has no overlay") {
		t.Errorf("a misspelt environment: %+v", r)
	}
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
			t.Parallel()
			f := appliancetest.NewFile(t, test.text)
			c, sources, err := f.Files().Load()
			loaded := err == nil
			if loaded {
				err = appliance.Check(c, sources)
			}
			if !says(err, test.want) {
				t.Errorf("check: %v, want %q", err, test.want)
			}
			if loaded && err != nil { // a start goes on without a part that is auxiliary, and ends with any other
				a, fault := appliance.New(appliance.Options{Config: c})
				if fault == nil {
					must(t, "close", a.Close())
				}
				var found config.Problems
				if !errors.As(err, &found) || (fault == nil) != found[0].Missing {
					t.Errorf("the check says %+v, and a start %v", found, fault)
				}
			}
			running := appliancetest.NewFile(t, "")
			n := appliancetest.StartFile(t, running, func(o *appliance.Options) { o.Unwatched = true })
			running.Write(test.text)
			r := n.ReloadConfig()
			if (r.Outcome == reload.Rejected) != (test.want != "") {
				t.Fatalf("reload: %+v", r)
			}
			if test.want != "" && !strings.Contains(r.Rejected[0].Where+": "+r.Rejected[0].Key+": "+r.Rejected[0].Message, strings.TrimPrefix(test.want, "forebay.yaml")) {
				t.Errorf("reload: %+v, want %q", r.Rejected, test.want)
			}
		})
	}
}

func says(err error, want string) bool {
	if want == "" {
		return err == nil
	}
	return errors.As(err, new(config.Problems)) && strings.Contains(err.Error(), want)
}
