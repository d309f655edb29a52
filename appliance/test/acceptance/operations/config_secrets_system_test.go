//go:build system

package operations

import (
	"archive/zip"
	"bytes"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

// configWithPasswords is a configuration that has a password in every place where one can be
// written.
const configWithPasswords = `# the old password was hush
database: {url: "postgres://forebay:hush@127.0.0.1:1/none"}
alerts: {webhook_url: "http://127.0.0.1:1/hush"}
channels: {proxy_url: "http://forebay:hush@127.0.0.1:1"}
providers:
  sms:
    channel: http
    url: https://sms.invalid/send?key=hush
    headers: {Authorization: Basic hush}
    body: '{"to": {{json .To}}}'
    rules: [{status: 2xx, outcome: sent}]
`

// TestPasswordsAppearOnlyInHistoryFile checks that passwords from the configuration files are
// copied only to the configuration history file, which stores the configuration files verbatim. The
// passwords must not appear in any response, command output, log line, other file or backup.
func TestPasswordsAppearOnlyInHistoryFile(t *testing.T) {
	logDir, data := t.TempDir(), filepath.Join(t.TempDir(), "data")
	t.Setenv("FOREBAYTEST_LOGS", logDir)
	file, backup := filepath.Join(t.TempDir(), "forebay.yaml"), filepath.Join(t.TempDir(), "backup")
	write := func(text string) { must(t, "write the file", os.WriteFile(file, []byte(text), 0o600)) }
	write(configWithPasswords)
	p := appliancetest.StartProcess(t, data, "FOREBAY_CONFIG="+file, "FOREBAY_LOG_LEVEL=debug")
	wantNoPassword := func(source string, text []byte) {
		t.Helper()
		if i := bytes.Index(text, []byte("hush")); i >= 0 {
			t.Errorf("%s shows a password: %s", source, text[max(0, i-200):i+4])
		}
	}
	run := func(line, want string) {
		t.Helper()
		out, err := p.Output(strings.Fields(line)...)
		wantNoPassword(line, out)
		if !bytes.Contains(out, []byte(want)) {
			t.Errorf("the output of %s lacks %q: %v\n%s", line, want, err, out)
		}
	}

	// Without the lock, the node may reload by itself, and leave the command no change to print.
	unlock, err := config.Files{Path: file}.Lock()
	must(t, "lock the configuration", err)
	write(strings.ReplaceAll(configWithPasswords, "hush", "hush2"))
	run("config reload", "database.url")
	unlock()
	for _, typo := range [][2]string{
		{`1/none"`, `1/none`}, {"webhook_url", "webhook_uri"}, {"proxy_url: ", "proxy_url:"},
	} {
		write(strings.Replace(configWithPasswords, typo[0], typo[1], 1))
		run("config reload", "rejected")
		run("config check", "forebay.yaml:")
	}
	p.Kill()
	run("serve", "forebay.yaml:")
	write(strings.ReplaceAll(configWithPasswords, "hush", "hush2"))
	p.Start()
	run("config rollback 1", "applied")
	for _, output := range []string{"", " --output json"} {
		run("config diff 1 2"+output, "")
		run("config history"+output, "alerts.webhook_url")
		run("config show"+output, "proxy_url")
		run("config show --file"+output, "proxy_url")
		run("provider show sms"+output, "sms.invalid")
		run("status"+output, "config")
		run("audit-log"+output, "providers.sms.url")
	}

	c := p.Admin()
	defer c.Close()
	for _, route := range append(parameterlessGetRoutes(t), "GET /config/diff?from=1&to=2") {
		body, err := admin.Call[jsontext.Value](t.Context(), c.Client, route, nil)
		// Some routes return an error because the database is down, so check the error text as well
		// as the body.
		wantNoPassword(route, fmt.Append(body, err))
	}
	for _, path := range []string{"/status.json", "/readyz", "/metrics"} {
		response, err := http.Get(p.OpsURL + path)
		must(t, "get "+path, err)
		wantNoPassword(path, readAndClose(t, response.Body))
	}

	run("backup "+backup, "")
	archive, err := zip.OpenReader(backup)
	must(t, "open the backup", err)
	defer archive.Close()
	for _, entry := range archive.File {
		content, err := entry.Open()
		must(t, "open a file in the backup", err)
		wantNoPassword("the backup's "+entry.Name, readAndClose(t, content))
	}

	p.Kill()
	historyFile := reload.HistoryFile(data)
	for _, dir := range []string{data, logDir} {
		must(t, "read "+dir, filepath.WalkDir(dir, func(path string, e fs.DirEntry, err error) error {
			if err != nil || !e.Type().IsRegular() || path == historyFile {
				return err
			}
			content, err := os.Open(path)
			if err == nil {
				wantNoPassword(path, readAndClose(t, content))
			}
			return err
		}))
	}
	text, err := os.ReadFile(historyFile)
	must(t, "read the history", err)
	info, err := os.Stat(historyFile)
	must(t, "stat the history file", err)
	if !bytes.Contains(text, []byte("hush2")) || info.Mode().Perm() != 0o600 {
		t.Errorf("history file: got mode %v and content %s; want 0600 and the password", info.Mode(), text)
	}
}

// parameterlessGetRoutes reads the admin API's routes from the manual, and returns the GET routes
// that have no path parameter. TestOperationsMatchCLIDocsAndStatusPage ensures that the manual
// lists every route.
func parameterlessGetRoutes(t *testing.T) (routes []string) {
	manual, err := os.ReadFile("../../../../packaging/doc/admin.md")
	must(t, "read the manual", err)
	for _, match := range regexp.MustCompile("`(GET /[a-z/]+)`").FindAllStringSubmatch(string(manual), -1) {
		routes = append(routes, match[1])
	}
	if !slices.Contains(routes, "GET /config/history") {
		t.Fatalf("the manual's routes are %q", routes)
	}
	return routes
}

// readAndClose reads the first 8 MiB of r and closes r. Reading more is unnecessary, because the
// WAL's files are sparse and have data only at their beginning.
func readAndClose(t *testing.T, r io.ReadCloser) []byte {
	defer r.Close()
	text, err := io.ReadAll(io.LimitReader(r, 8<<20))
	must(t, "read", err)
	return text
}
