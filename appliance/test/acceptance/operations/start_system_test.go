//go:build system

package operations

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// brokenDependency is a file or port that works when a node stops and is broken when the
// node starts again.
type brokenDependency struct {
	// configText is a format string. %[1]s stands for the directory that contains the files
	// "secret", "cert.pem" and "key.pem".
	configText string

	// Exactly one of the next two fields is set. That field selects how the test breaks the
	// dependency.
	missingFile string // name of the file that is removed
	portInUse   bool   // another program listens on the status page's port

	wantSummary string // part of the summary of the alert component_unavailable
	// optional: the JSON of a message that cannot be sent until the dependency is repaired
	unsendableMessageJSON string
}

// If an optional dependency is broken, a node still starts, and still accepts and stores messages.
// The node reports which setting is affected. Once the dependency is fixed, the component that uses
// it recovers without a restart.
func TestNodeStartsDegradedWithoutOptionalComponents(t *testing.T) {
	t.Parallel()
	whatsApp := fakes.NewWhatsAppServer(t, 5, fakes.NewFaultRules(t, 5))
	whatsApp.OpenAllServiceWindows()
	pg := pgtest.StartPostgres(t)
	for name, c := range map[string]brokenDependency{
		"WhatsApp token": {
			configText: fmt.Sprintf("channels: {whatsapp: {enabled: true, base_url: %q, phone_number_id: %q, "+
				"access_token_file: %%[1]s/secret, app_secret_file: %q}}\n",
				whatsApp.URL(), fakes.WhatsAppNumberID, acceptance.NewKeyFile(t)),
			wantSummary: "channels.whatsapp.access_token_file (",
			missingFile: "secret", unsendableMessageJSON: `{"channel":"whatsapp","to":"+4915112345678","body":"text"}`},
		"SMTP password": {
			configText: "channels: {email: {enabled: true, host: 127.0.0.1, port: 1, from: a@example.org, " +
				"username: u, password_file: %[1]s/secret}}\n",
			wantSummary: "/secret does not exist; create it with the secret in it", missingFile: "secret"},
		"admin token": {configText: "http: {admin_token_file: %[1]s/secret}\n",
			wantSummary: "http.admin_token_file", missingFile: "secret"},
		"database URL": {configText: "database: {url_file: %[1]s/secret, min_pool_size: 1, max_pool_size: 4}\n",
			missingFile: "secret",
			wantSummary: "database.url_file"},
		"status page port": {portInUse: true,
			wantSummary: "address already in use: stop the program"},
		"status page certificate": {configText: "http: {ops_tls_cert_file: %[1]s/cert.pem, " +
			"ops_tls_key_file: %[1]s/key.pem}\n",
			missingFile: "cert.pem", wantSummary: "http.ops_tls_cert_file"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			secret := fakes.WhatsAppToken
			if strings.HasPrefix(c.configText, "database") {
				secret = pg.URL()
			}
			c.checkDegradedStart(t, secret)
		})
	}
}

func (c brokenDependency) checkDegradedStart(t *testing.T, secret string) {
	dir := t.TempDir()
	write := func(name, text string) {
		must(t, "write "+name, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	cert, key := writeSelfSignedCert(t, time.Hour)
	must(t, "move the certificate", os.Rename(cert, filepath.Join(dir, "cert.pem")))
	must(t, "move its key", os.Rename(key, filepath.Join(dir, "key.pem")))
	write("secret", secret)
	write("forebay.yaml", strings.ReplaceAll("node: 1\n"+c.configText, "%[1]s", dir))
	p := appliancetest.NewProcess(t, t.TempDir(), "FOREBAY_CONFIG="+filepath.Join(dir, "forebay.yaml"))
	p.StartWithAccount()
	p.Kill()

	var repair func()
	switch path := filepath.Join(dir, c.missingFile); {
	case c.portInUse:
		l, err := net.Listen("tcp", strings.TrimPrefix(p.OpsURL, "http://"))
		must(t, "occupy the port", err)
		repair = func() { l.Close() }
	default:
		must(t, "remove a file", os.Rename(path, path+".away"))
		repair = func() { must(t, "restore the file", os.Rename(path+".away", path)) }
	}
	p.Start()
	n, adminClient := p.AsNode(), p.Admin()
	defer adminClient.Close()
	if status, r := acceptance.GetReadiness(t, n); status != http.StatusOK || r.Status != admin.StatusDegraded ||
		r.Checks["config"].Status != "degraded" {
		t.Errorf("/readyz: got %d, %+v, want 200 and degraded", status, r)
	}
	if strings.Contains(c.configText, "admin_token_file") {
		if got := acceptance.GetStatusCode(t, p.OpsURL+"/status.json",
			http.Header{"Host": {"localhost"}}); got != http.StatusUnauthorized {
			t.Errorf("status page while the token file is missing: got %d, want 401", got)
		}
	}
	ids := map[string]string{} // expected status by message ID
	if c.unsendableMessageJSON != "" {
		status, r := n.Submit(c.unsendableMessageJSON)
		ids[r.ID] = "sent"
		if status != http.StatusAccepted {
			t.Errorf("submit a message for the unavailable component: got %d, want 202", status)
		}
	}
	id := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	ids[id] = "stored"
	if !strings.HasPrefix(c.configText, "database") {
		n.WaitForStatus(id, "stored")
	}
	isExpected := func(a monitor.Alert) bool {
		return a.Name == "component_unavailable" && strings.Contains(a.Summary, c.wantSummary)
	}
	hasExpectedAlert := func() bool {
		s, err := adminClient.Status(t.Context())
		return err == nil && slices.ContainsFunc(s.Alerts, isExpected)
	}
	appliancetest.Eventually(t, time.Minute, "an alert contains "+c.wantSummary, hasExpectedAlert)
	if out, err := p.Output("status"); err != nil ||
		!strings.Contains(strings.Join(strings.Fields(string(out)), " "), c.wantSummary) {
		t.Errorf("forebay status: %v\n%s", err, out)
	}

	repair()
	appliancetest.Eventually(t, time.Minute, "the component recovers without a restart", func() bool {
		_, r := acceptance.GetReadiness(t, n)
		return r.Checks["config"].Status == "ok" && !hasExpectedAlert()
	})
	for id, status := range ids {
		n.WaitForStatus(id, status)
	}
}
