//go:build system

package main

import (
	"fmt"
	"net/http"
	"net/http/cookiejar"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/httpapi/client"
)

// getStatusCode sends a GET request with an optional bearer token and returns the status code.
func getStatusCode(t *testing.T, url, token string) int {
	t.Helper()
	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
	if err != nil {
		t.Fatal(err)
	}
	if token != "" {
		req.Header.Set("Authorization", "Bearer "+token)
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	return resp.StatusCode
}

// checkStatusPageLogin checks that a browser is logged in when it follows the link that the server
// printed. Requests without a session must be rejected, and the token file must be private.
func (s *devServer) checkStatusPageLogin(t *testing.T, tokenFile string) {
	t.Helper()
	jar, _ := cookiejar.New(nil)
	client := &http.Client{Jar: jar, Transport: &http.Transport{DisableKeepAlives: true}}
	link := s.links["Status page"]
	baseURL, _, _ := strings.Cut(link, "login")
	for _, path := range []string{link, baseURL + "admin/v1/status"} {
		resp, err := client.Get(path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK || path == link && resp.Request.URL.String() != baseURL {
			t.Errorf("%s: %d at %s", path, resp.StatusCode, resp.Request.URL)
		}
	}
	if code := getStatusCode(t, baseURL+"admin/v1/status", ""); code != http.StatusUnauthorized {
		t.Errorf("without a session: %d", code)
	}
	if info, err := os.Stat(tokenFile); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("token file: got %v, %v; want mode 0600", info, err)
	}
}

// wantWebhooks waits until the built-in receiver has verified a webhook for each of the results.
func (s *devServer) wantWebhooks(t *testing.T, results ...string) {
	t.Helper()
	for _, want := range results {
		select {
		case got := <-s.webhooks:
			if !strings.HasPrefix(got, "signature verified, "+want) {
				t.Errorf("got %q, want a verified signature and %q", got, want)
			}
		case <-time.After(5 * time.Minute):
			t.Fatal("no webhook was received")
		}
	}
}

// checkAndSpoilEndpoint checks that the portal link shows the built-in receiver once. It then
// changes the endpoint as a curious user might, which the next start must undo.
func (s *devServer) checkAndSpoilEndpoint(t *testing.T) {
	t.Helper()
	url, key, _ := strings.Cut(s.links["Customer portal"], "/portal/#")
	portal, err := client.New(client.Config{URL: url, Key: key, Transport: &http.Transport{DisableKeepAlives: true}})
	if err != nil {
		t.Fatal(err)
	}
	endpoints, err := portal.Endpoints(t.Context())
	if err != nil || len(endpoints) != 1 || fmt.Sprint(endpoints[0].Types) != "[*]" {
		t.Fatalf("got %+v, %v, want one endpoint for all types", endpoints, err)
	}
	changes := client.EndpointChanges{Types: &client.EndpointTypes{"invoice.paid"}}
	if _, err := portal.UpdateEndpoint(t.Context(), endpoints[0].ID, changes); err != nil {
		t.Fatal(err)
	}
	if _, err := portal.DisableEndpoint(t.Context(), endpoints[0].ID); err != nil {
		t.Fatal(err)
	}
}

var idPattern = regexp.MustCompile(`"id":"([0-9a-f-]{36})"`)

// TestServeDev follows a new user's first steps: start the server, run the printed curl commands
// and look up the message. After a restart, the API key and the message must still be there.
func TestServeDev(t *testing.T) {
	testenv.RequireProgram(t, "curl")
	dir := t.TempDir()
	env := []string{"FOREBAY_HTTP_LISTEN=" + freeport.Address(t), "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t)}
	var key, id string
	for start := range 2 {
		s := startDevServer(t, dir, env)
		results := [][]string{{"responded 200"}, {"responded 500", "responded 200 to the retry"}}
		if len(s.curlCommands) != len(results) {
			t.Fatalf("want two commands:\n%s", s.welcomeText)
		}
		for n, curl := range s.curlCommands {
			out, err := exec.CommandContext(t.Context(), "sh", "-c", curl).CombinedOutput()
			match := idPattern.FindSubmatch(out)
			if err != nil || match == nil {
				t.Fatalf("start %d: %s\n%s, %v", start, curl, out, err)
			}
			if start == 0 && n == 0 {
				id = string(match[1])
			}
			s.wantWebhooks(t, results[n]...)
		}
		s.checkAndSpoilEndpoint(t)
		if o := runCommand(t, dir, env, "message", "show", id, "-o", "json"); o.exitCode != 0 ||
			!strings.Contains(o.stdout, id) || !strings.Contains(o.stdout, `"account": "dev"`) {
			t.Errorf("start %d: message show: %+v", start, o)
		}
		content, err := os.ReadFile(filepath.Join(dir, "data", "dev.key"))
		if err != nil || start == 1 && string(content) != key {
			t.Errorf("start %d: key %q, was %q, %v", start, content, key, err)
		}
		key = string(content)
		if info, err := os.Stat(filepath.Join(dir, "data", "dev.key")); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("key file: got %v, %v; want mode 0600", info, err)
		}
		s.checkStatusPageLogin(t, filepath.Join(dir, "data", "admin.token"))
		if start == 1 {
			checkOperatorCommands(t, dir, env)
		}
		if code := s.stop(t); code != 0 {
			t.Errorf("start %d: exit code %d after an interrupt:\n%s", start, code, s.stderr.String())
		}
	}
	if o := runCommand(t, dir, env, "wal", "verify"); o.exitCode != 0 ||
		!strings.Contains(o.stdout, "the WAL is intact") {
		t.Errorf("wal verify: %+v", o)
	}
}

// checkOperatorCommands runs common operator commands against a real server.
func checkOperatorCommands(t *testing.T, dir string, env []string) {
	t.Helper()
	env = append(env, "FOREBAY_URL=http://"+strings.TrimPrefix(env[0], "FOREBAY_HTTP_LISTEN="))
	mustRun := func(want string, args ...string) string {
		t.Helper()
		o := runCommand(t, dir, env, args...)
		if o.exitCode != 0 || !strings.Contains(o.stdout, want) {
			t.Errorf("%v: want %q, got %+v", args, want, o)
		}
		return o.stdout
	}
	mustRun("acme", "account", "create", "acme", "--plan", "development")
	key := mustRun("", "key", "create", "acme")
	if err := os.WriteFile(filepath.Join(dir, "acme.key"), []byte(key), 0o600); err != nil {
		t.Fatal(err)
	}
	mustRun("stored", "send", "to acme's log", "--key-file", "acme.key", "--client-ref", "walk", "--wait", "30")
	mustRun("walk", "message", "list", "--account", "acme")
	mustRun("node", "status")
	mustRun("missing   0", "verify")
	mustRun("codes 202         200", "bench", "--key-file", "acme.key", "--count", "200", "--rate", "1000", "-c", "4")
	mustRun("codes 202         50", "bench", "--accounts", "3", "--count", "50", "--rate", "max", "-c", "4")
	if out := mustRun("acme", "account", "list"); strings.Contains(out, "bench-") {
		t.Errorf("benchmark accounts were not deleted:\n%s", out)
	}
	mustRun("bytes", "backup", "backup")
	if o := runCommand(t, dir, env, "account", "create", "acme", "--plan", "basic"); o.exitCode != 1 {
		t.Errorf("creating a duplicate account: got %+v, want exit code 1", o)
	} else {
		checkOneErrorLine(t, o, "acme")
	}
	if o := runCommand(t, dir, env, "wal", "verify"); o.exitCode != 1 {
		t.Errorf("wal verify while the node is running: got %+v, want exit code 1", o)
	}
	mustRun("messages paused  delivery will be paused", "restore", "backup", "--config",
		writeConfig(t, dir, filepath.Join(dir, "restored")))
}

func writeConfig(t *testing.T, dir, dataDir string) string {
	t.Helper()
	path := filepath.Join(dir, "restored.yaml")
	if err := os.WriteFile(path, fmt.Appendf(nil, "data_dir: %s\n", dataDir), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
