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

	"forebay/appliance/testenv"
	"forebay/sink/sinktest/freeport"
)

// get returns the status of a GET with an optional token.
func get(t *testing.T, url, token string) int {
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

// visit follows the link that it prints, as a browser does, and is logged in. Without the link it isn't.
func (s *devServer) visit(t *testing.T, token string) {
	t.Helper()
	jar, _ := cookiejar.New(nil)
	client := &http.Client{Jar: jar, Transport: &http.Transport{DisableKeepAlives: true}}
	root, _, _ := strings.Cut(s.page, "login")
	for _, path := range []string{s.page, root + "admin/v1/status"} {
		resp, err := client.Get(path)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK || path == s.page && resp.Request.URL.String() != root {
			t.Errorf("%s: %d at %s", path, resp.StatusCode, resp.Request.URL)
		}
	}
	if code := get(t, root+"admin/v1/status", ""); code != http.StatusUnauthorized {
		t.Errorf("without a session: %d", code)
	}
	if info, err := os.Stat(token); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode of the token's file: %v, %v", info, err)
	}
}

var idPattern = regexp.MustCompile(`"id":"([0-9a-f-]{36})"`)

// What a newcomer does: start, paste the curl line, look at the message; then
// stop and start again, with the same key and the message still there.
func TestServeDev(t *testing.T) {
	testenv.RequireProgram(t, "curl")
	dir := t.TempDir()
	env := []string{"FOREBAY_HTTP_LISTEN=" + freeport.Address(t), "FOREBAY_HTTP_OPS_LISTEN=" + freeport.Address(t)}
	var key, id string
	for start := range 2 {
		s := startDev(t, dir, env)
		for n, curl := range s.curls {
			out, err := exec.CommandContext(t.Context(), "sh", "-c", curl).CombinedOutput()
			match := idPattern.FindSubmatch(out)
			if err != nil || match == nil {
				t.Fatalf("start %d: %s\n%s, %v", start, curl, out, err)
			}
			if start == 0 && n == 0 {
				id = string(match[1])
			}
		}
		select {
		case line := <-s.arrived:
			if len(s.curls) != 2 || !strings.Contains(line, "Hello, webhook") {
				t.Errorf("%d commands, and %s", len(s.curls), line)
			}
		case <-time.After(5 * time.Minute):
			t.Error("no webhook has arrived")
		}
		if o := run(t, dir, env, "message", "show", id, "-o", "json"); o.code != 0 || !strings.Contains(o.stdout, id) || !strings.Contains(o.stdout, "Hello, Forebay") && !strings.Contains(o.stdout, `"account": "dev"`) {
			t.Errorf("start %d: message show: %+v", start, o)
		}
		content, err := os.ReadFile(filepath.Join(dir, "data", "dev.key"))
		if err != nil || start == 1 && string(content) != key {
			t.Errorf("start %d: key %q, was %q, %v", start, content, key, err)
		}
		key = string(content)
		if info, err := os.Stat(filepath.Join(dir, "data", "dev.key")); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("mode of the key file: %v, %v", info, err)
		}
		s.visit(t, filepath.Join(dir, "data", "admin.token"))
		if start == 1 {
			walkThrough(t, dir, env)
		}
		if code := s.stop(t); code != 0 {
			t.Errorf("start %d: exit code %d after an interrupt:\n%s", start, code, s.stderr.String())
		}
	}
	if o := run(t, dir, env, "wal", "verify"); o.code != 0 || !strings.Contains(o.stdout, "the log is whole") {
		t.Errorf("wal verify: %+v", o)
	}
}

// walkThrough runs the operator's commands against a real appliance.
func walkThrough(t *testing.T, dir string, env []string) {
	t.Helper()
	env = append(env, "FOREBAY_URL=http://"+strings.TrimPrefix(env[0], "FOREBAY_HTTP_LISTEN="))
	must := func(want string, args ...string) string {
		t.Helper()
		o := run(t, dir, env, args...)
		if o.code != 0 || !strings.Contains(o.stdout, want) {
			t.Errorf("%v: want %q, got %+v", args, want, o)
		}
		return o.stdout
	}
	must("acme", "account", "create", "acme", "--plan", "development")
	key := must("", "key", "create", "acme")
	if err := os.WriteFile(filepath.Join(dir, "acme.key"), []byte(key), 0o600); err != nil {
		t.Fatal(err)
	}
	must("stored", "send", "to acme's log", "--key-file", "acme.key", "--client-ref", "walk", "--wait", "30")
	must("walk", "message", "list", "--account", "acme")
	must("node", "status")
	must("missing   0", "verify")
	must("codes 202         200", "bench", "--key-file", "acme.key", "--count", "200", "--rate", "1000", "-c", "4")
	must("codes 202         50", "bench", "--accounts", "3", "--count", "50", "--rate", "max", "-c", "4")
	if out := must("acme", "account", "list"); strings.Contains(out, "bench-") {
		t.Errorf("accounts of the bench are left:\n%s", out)
	}
	must("bytes", "backup", "backup")
	if o := run(t, dir, env, "account", "create", "acme", "--plan", "basic"); o.code != 1 {
		t.Errorf("an account created twice: %+v", o)
	} else {
		oneErrorLine(t, o, "acme")
	}
	if o := run(t, dir, env, "wal", "verify"); o.code != 1 {
		t.Errorf("wal verify beside a running appliance: %+v", o)
	}
	must("messages paused  nothing is sent", "restore", "backup", "--config", writeConfig(t, dir, filepath.Join(dir, "restored")))
}

func writeConfig(t *testing.T, dir, dataDir string) string {
	t.Helper()
	path := filepath.Join(dir, "restored.yaml")
	if err := os.WriteFile(path, fmt.Appendf(nil, "data_dir: %s\n", dataDir), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
