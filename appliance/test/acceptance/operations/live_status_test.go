package operations

import (
	"bufio"
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

func awaitAlertFiring(t *testing.T, c appliancetest.AdminAPI, r *acceptance.AlertReceiver, name string) {
	t.Helper()
	appliancetest.Eventually(t, time.Minute, "the alert "+name+" fires", func() bool {
		return acceptance.IsAlertFiring(c, name)
	})
	appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, "the receiver is notified of "+name, func() bool {
		return r.HasReceived("alert.firing " + name)
	})
}

func awaitAlertResolved(t *testing.T, c appliancetest.AdminAPI, r *acceptance.AlertReceiver, name string) {
	t.Helper()
	appliancetest.Eventually(t, 2*time.Minute, "the alert "+name+" resolves", func() bool {
		return !acceptance.IsAlertFiring(c, name)
	})
	appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, "the receiver is notified that "+name+" has resolved",
		func() bool { return r.HasReceived("alert.resolved " + name) })
}

// TestDatabaseOutageAlertsFireAndResolve stops PostgreSQL. The alerts messages_waiting and
// acceptance_latency must fire, reach the alert webhook, and resolve without operator action.
// To make acceptance_latency fire, the test sets a latency threshold that the node cannot meet.
func TestDatabaseOutageAlertsFireAndResolve(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), acceptance.NewAlertReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Alerts.WebhookURL, c.Alerts.BacklogAgeThreshold, c.Alerts.P99LatencyThreshold = message.Secret(r.URL),
				2*time.Second, time.Microsecond
		})
		if status, resp := n.Submit(`{"channel":"archive","body":"b"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, resp)
		}
		wantNotFiring(t, n.Admin, "messages_waiting")
		pg.Stop(pgtest.StopFast)
		appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, "acceptance_latency is sent", func() bool {
			n.Submit(`{"channel":"archive","body":"b"}`)
			return r.HasReceived("alert.firing acceptance_latency")
		})
		awaitAlertFiring(t, n.Admin, r, "messages_waiting")
		if got := n.Metric(`forebay_alerts_firing{name="messages_waiting"}`); got != 1 {
			t.Errorf("forebay_alerts_firing = %v, want 1", got)
		}
		pg.Start()
		for _, name := range []string{"messages_waiting", "acceptance_latency"} {
			awaitAlertResolved(t, n.Admin, r, name)
		}
	})
}

// Another role leaves a transaction open. The alert must name the session but not its query, and
// resolve when the session ends.
func TestOldTransactionAlertNamesSession(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), acceptance.NewAlertReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Alerts.WebhookURL, c.Alerts.TransactionAge = message.Secret(r.URL), time.Minute
		})
		conn, err := pgtest.Connect(t.Context(), t, pg.AdminURL()+"&application_name=report")
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close(t.Context())
		if _, err := conn.Exec(t.Context(), "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 'hunter2'"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Minute)
		wantNotFiring(t, n.Admin, "database_old_transaction")
		awaitAlertFiring(t, n.Admin, r, "database_old_transaction")
		currentStatus, err := n.Admin.Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		status := fmt.Sprintf("%+v", currentStatus)
		want := fmt.Sprintf(`process %d (user "postgres", application "report"`, conn.PgConn().PID())
		if !strings.Contains(status, want) || strings.Contains(status, "hunter2") {
			t.Errorf("want a status that contains %s and no query, got %s", want, status)
		}
		if age := n.Metric("forebay_store_oldest_transaction_age_seconds"); age <= 60 {
			t.Errorf("the metric says %v s, want more than 60", age)
		}
		conn.Close(t.Context())
		awaitAlertResolved(t, n.Admin, r, "database_old_transaction")
	})
}

// A certificate that expires in an hour raises an alert immediately. Replacing it with a
// certificate that is valid for a year resolves the alert.
func TestCertificateExpiryAlertResolvesAfterRenewal(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		cert, key := writeSelfSignedCert(t, time.Hour)
		n, f := appliancetest.StartWithoutFileWatch(t, "")
		c := n.Admin
		f.Write(fmt.Sprintf("http: {tls_cert_file: %q, tls_key_file: %q}\n", cert, key))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
			t.Fatalf("enable TLS: %+v", r)
		}
		appliancetest.Eventually(t, time.Minute, "the alert certificate_expiring fires", func() bool {
			return acceptance.IsAlertFiring(c, "certificate_expiring")
		})

		renewedCert, renewedKey := writeSelfSignedCert(t, 365*24*time.Hour)
		must(t, "renew the certificate", errors.Join(os.Rename(renewedCert, cert), os.Rename(renewedKey, key)))
		if r := n.ReloadConfig(); len(r.RejectedChanges) > 0 {
			t.Fatalf("reload: %+v", r)
		}
		appliancetest.Eventually(t, time.Minute, "the alert clears", func() bool {
			return !acceptance.IsAlertFiring(c, "certificate_expiring")
		})
	})
}

// writeSelfSignedCert writes a self-signed certificate that expires after validity, and returns the
// paths of the certificate and its key.
func writeSelfSignedCert(t *testing.T, validity time.Duration) (cert, key string) {
	t.Helper()
	privateKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	must(t, "generate a key", err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), DNSNames: []string{"localhost"}, NotBefore: time.Now().Add(-time.Minute),
		NotAfter: time.Now().Add(validity),
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, privateKey.Public(), privateKey)
	must(t, "create a certificate", err)
	keyDER, err := x509.MarshalPKCS8PrivateKey(privateKey)
	must(t, "encode the key", err)
	dir := t.TempDir()
	cert, key = filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")
	must(t, "write the certificate",
		os.WriteFile(cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
	must(t, "write the key",
		os.WriteFile(key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600))
	return cert, key
}

// TestStatusFeedAndHistoryAreReadable reads /events and /history.json the way a script would.
func TestStatusFeedAndHistoryAreReadable(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		wantStore := "postgres"
		if n.StartupConfig().UsesEmbeddedStore() {
			wantStore = "embedded"
		}
		resp, err := n.Client.Get(n.OpsURL + "/events")
		must(t, "open the feed", err)
		defer resp.Body.Close()
		if contentType := resp.Header.Get("Content-Type"); contentType != "text/event-stream" {
			t.Errorf("Content-Type = %s, want text/event-stream", contentType)
		}
		n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=10")
		lines := bufio.NewScanner(resp.Body)
		lines.Buffer(nil, 1<<20)
		eventCount := 0
		for deadline := time.Now().Add(30 * time.Second); eventCount < 4 && time.Now().Before(deadline) &&
			lines.Scan(); {
			data, ok := strings.CutPrefix(lines.Text(), "data: ")
			if !ok {
				continue
			}
			var s monitor.Status
			if err := json.Unmarshal([]byte(data), &s); err != nil || s.Node != 1 || s.Raft.Leader != 1 ||
				s.Store.Kind != wantStore {
				t.Fatalf("event %s: %v", data, err)
			}
			if eventCount++; eventCount == 4 && s.Intake.AcceptedTotal != 1 {
				t.Errorf("accepted total = %d, want 1", s.Intake.AcceptedTotal)
			}
		}
		if eventCount < 4 {
			t.Fatalf("%d events: %v", eventCount, lines.Err())
		}
		var h monitor.StatusHistory
		appliancetest.Eventually(t, time.Minute, "the history has a data point", func() bool {
			resp, err := n.Client.Get(n.OpsURL + "/history.json?since=0")
			must(t, "get the history", err)
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			must(t, "read the history", err)
			return json.Unmarshal(body, &h) == nil && len(h.Points) > 0 && len(h.Points[0]) == len(h.Columns)+1
		})
		resp, err = n.Client.Get(n.OpsURL + "/history.json?since=yesterday")
		must(t, "get the history with an invalid parameter", err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusUnprocessableEntity {
			t.Errorf("invalid since parameter: got %d, want 422", resp.StatusCode)
		}
	})
}

// On a non-loopback address, the operations listener serves no data to a client without a token. It
// also rejects cross-site requests that would change state.
func TestStatusPageRejectsUnauthenticatedAndCrossSiteRequests(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, func(c *config.Config) {
			c.HTTP.OpsListen, c.HTTP.AdminToken = "0.0.0.0:0", "correct-horse"
		})
		_, port, err := net.SplitHostPort(n.OpsAddr().String())
		must(t, "parse the address", err)
		baseURL := "http://127.0.0.1:" + port
		for _, path := range []string{"/events", "/history.json", "/status.json", "/metrics"} {
			resp, err := n.Client.Get(baseURL + path)
			must(t, "send the request", err)
			body, _ := io.ReadAll(resp.Body)
			resp.Body.Close()
			if resp.StatusCode != http.StatusUnauthorized || bytes.Contains(body, []byte("node")) {
				t.Errorf("%s without the token: %d %s", path, resp.StatusCode, body)
			}
		}
		req, _ := http.NewRequest(http.MethodPost, baseURL+"/admin/v1/drain", nil)
		req.SetBasicAuth("admin", "correct-horse") // as a browser would, with cached credentials
		req.Header.Set("Sec-Fetch-Site", "cross-site")
		req.Header.Set("Origin", "https://elsewhere.example")
		resp, err := n.Client.Do(req)
		must(t, "send the request", err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusForbidden {
			t.Errorf("cross-site drain request: got %d, want 403", resp.StatusCode)
		}
	})
}
