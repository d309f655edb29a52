//go:build system

package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/monitor"
	"forebay/httpapi/admin"
	"forebay/sink/sinktest"
)

// gone is something that an appliance had when it was stopped, and that is no longer right when it starts again.
type gone struct {
	text string // of the configuration; %[1]s is the directory with the files secret, cert.pem and key.pem

	// One of these is what has happened to it.
	file string // it is gone
	port bool   // that of the status page is taken
	typo string // the configuration says this now

	alert, says string // what must be said of it
	waits       string // a message that waits for it; empty: there is none
}

// TestAStartNeedsNothingAuxiliary: the appliance starts, accepts and stores, and says what is missing and where. Once the cause
// is gone it has the part again, without a restart.
func TestAStartNeedsNothingAuxiliary(t *testing.T) {
	t.Parallel()
	meta := sinktest.NewWhatsAppServer(t, 5, sinktest.NewFaultRules(t, 5))
	meta.OpenAllServiceWindows()
	pg := sinktest.StartPostgres(t)
	for name, c := range map[string]gone{
		"the token of WhatsApp": {
			text: fmt.Sprintf("channels: {whatsapp: {enabled: true, base_url: %q, phone_number_id: %q, access_token_file: %%[1]s/secret}}\n",
				meta.URL(), sinktest.WhatsAppNumber),
			alert: "component_unavailable", says: "channels.whatsapp.access_token_file (",
			file: "secret", waits: `{"channel":"whatsapp","to":"+4915112345678","body":"text"}`},
		"the relay's password": {
			text:  "channels: {email: {enabled: true, host: 127.0.0.1, port: 1, from: a@example.org, username: u, password_file: %[1]s/secret}}\n",
			alert: "component_unavailable", says: "/secret does not exist; create it with the secret in it", file: "secret"},
		"the admin token": {text: "http: {admin_token_file: %[1]s/secret}\n", alert: "component_unavailable", says: "http.admin_token_file", file: "secret"},
		"the database's address": {text: "database: {url_file: %[1]s/secret, min_pool_size: 1, max_pool_size: 4}\n",
			file:  "secret",
			alert: "component_unavailable", says: "database.url_file"},
		"the port of the status page": {port: true, alert: "component_unavailable", says: "address already in use: stop the program"},
		"the status page's certificate": {text: "http: {ops_tls_cert_file: %[1]s/cert.pem, ops_tls_key_file: %[1]s/key.pem}\n",
			file: "cert.pem", alert: "component_unavailable", says: "http.ops_tls_cert_file"},
		"a key with a typo": {text: "buffer: {batch_size: 7}\n", typo: "buffer: {batch_sise: 8}\n",
			alert: "config_reload_failed", says: "did you mean buffer.batch_size?"},
		"invalid YAML": {text: "buffer: {batch_size: 7}\n", typo: "buffer: {batch_size: 8\nlog: {level: info}\n",
			alert: "config_reload_failed", says: "invalid YAML"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			secret := sinktest.WhatsAppToken
			if strings.HasPrefix(c.text, "database") {
				secret = pg.URL()
			}
			c.startsWithout(t, secret)
		})
	}
}

func (c gone) startsWithout(t *testing.T, secret string) {
	dir := t.TempDir()
	write := func(name, text string) {
		must(t, "write "+name, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
	}
	configure := func(text string) { write("forebay.yaml", strings.ReplaceAll("node: 1\n"+text, "%[1]s", dir)) }
	cert, key := selfSigned(t, time.Hour)
	must(t, "move the certificate", os.Rename(cert, filepath.Join(dir, "cert.pem")))
	must(t, "move its key", os.Rename(key, filepath.Join(dir, "key.pem")))
	write("secret", secret)
	configure(c.text)
	p := appliancetest.NewProcess(t, t.TempDir(), "FOREBAY_CONFIG="+filepath.Join(dir, "forebay.yaml"))
	p.StartWithAccount()
	p.Kill()

	var mend func()
	switch away := filepath.Join(dir, c.file); {
	case c.port:
		l, err := net.Listen("tcp", strings.TrimPrefix(p.OpsURL, "http://"))
		must(t, "take the port", err)
		mend = func() { l.Close() }
	case c.typo != "":
		configure(c.typo)
		mend = func() { configure(c.text) }
	default:
		must(t, "remove a file", os.Rename(away, away+".away"))
		mend = func() { must(t, "bring it back", os.Rename(away+".away", away)) }
	}
	p.Start()
	n, operator := p.AsNode(), p.Admin()
	defer operator.Close()
	if status, r := readiness(t, n); status != http.StatusOK || r.Status != admin.StatusDegraded || r.Checks["config"].Status != "degraded" {
		t.Errorf("it is %d, %+v", status, r)
	}
	ids := map[string]string{} // of messages, with the status that they must reach
	if c.waits != "" {
		status, r := n.Submit(c.waits)
		ids[r.ID] = "sent"
		if status != http.StatusAccepted {
			t.Errorf("what waits for the part is answered %d", status)
		}
	}
	id := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	ids[id] = "stored"
	if !strings.HasPrefix(c.text, "database") {
		n.WaitForStatus(id, "stored")
	}
	told := func(a monitor.Alert) bool { return a.Name == c.alert && strings.Contains(a.Summary, c.says) }
	alerted := func() bool {
		s, err := operator.Status(t.Context())
		return err == nil && slices.ContainsFunc(s.Alerts, told)
	}
	appliancetest.Eventually(t, time.Minute, "an alert says "+c.says, alerted)
	if out, err := p.Output("status"); err != nil || !strings.Contains(strings.Join(strings.Fields(string(out)), " "), c.says) {
		t.Errorf("the command says %v\n%s", err, out)
	}

	mend()
	appliancetest.Eventually(t, time.Minute, "the part is there, without a restart", func() bool {
		_, r := readiness(t, n)
		return r.Checks["config"].Status == "ok" && !alerted()
	})
	for id, status := range ids {
		n.WaitForStatus(id, status)
	}
}
