package operations

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// The tests in this file trigger each alert by creating its real cause on a real node, and check
// that the alert later resolves by itself. The outage and certificate alerts are covered by the
// tests of the node's live status instead. In package monitor,
// TestEachConditionRaisesExactlyOneAlert checks that every alert can be raised.

// wantNotFiring checks that none of the named alerts is firing.
func wantNotFiring(t *testing.T, c appliancetest.AdminAPI, names ...string) {
	t.Helper()
	for _, name := range names {
		if acceptance.IsAlertFiring(c, name) {
			t.Errorf("alert %s is firing, want it inactive", name)
		}
	}
}

// wantAlertSummary checks that the named alert is firing, and that its summary contains text.
func wantAlertSummary(t *testing.T, c appliancetest.AdminAPI, name, text string) {
	t.Helper()
	s, err := c.Status(t.Context())
	must(t, "get the status", err)
	if !slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
		return a.Name == name && strings.Contains(a.Summary, text)
	}) {
		t.Errorf("got the alerts %+v, want %s with %q", s.Alerts, name, text)
	}
}

// reissueExpiringCertificate replaces a node's certificate. The new certificate is signed by the
// same CA and expires in an hour.
func reissueExpiringCertificate(t *testing.T, dir string, node uint16) {
	t.Helper()
	cert, key := peernet.NodeCertFileNames(node)
	ca, err := tls.LoadX509KeyPair(filepath.Join(dir, peernet.CAFile), filepath.Join(dir, peernet.CAKeyFile))
	must(t, "read the CA", err)
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, cert), filepath.Join(dir, key))
	must(t, "read the certificate", err)
	pair.Leaf.NotAfter = time.Now().Add(time.Hour)
	der, err := x509.CreateCertificate(rand.Reader, pair.Leaf, ca.Leaf, pair.Leaf.PublicKey, ca.PrivateKey)
	must(t, "create a certificate", err)
	must(t, "write the certificate",
		os.WriteFile(filepath.Join(dir, cert), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
}

// TestAlertsFireOnCertExpiryConfigDriftAndQuorumLoss triggers three alerts in a three-node cluster:
//
//   - Certificate expiry: the certificate of node 2 is about to expire, and is then renewed.
//   - Configuration drift: node 3 is configured differently from nodes 1 and 2. The cluster may
//     adopt either configuration. The alert fires on the nodes whose configuration was not adopted,
//     and names the settings that differ.
//   - Quorum loss: two of the three nodes stop.
func TestAlertsFireOnCertExpiryConfigDriftAndQuorumLoss(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r, certs := acceptance.NewAlertReceiver(t), t.TempDir()
		c := appliancetest.NewCluster(t, 3, func(c *config.Config) {
			cert, key := peernet.NodeCertFileNames(c.NodeID)
			c.Alerts.WebhookURL = message.Secret(r.URL)
			c.Cluster.CertFile, c.Cluster.KeyFile, c.Cluster.CAFile = filepath.Join(certs, cert),
				filepath.Join(certs, key), filepath.Join(certs, peernet.CAFile)
		})
		_, err := peernet.GenerateCertificates(certs, certs, []uint16{1, 2, 3})
		must(t, "generate certificates", err)
		reissueExpiringCertificate(t, certs, 2)
		differentConfig := func(c *config.Config) {
			c.RateLimiting.Window = account.Duration(30 * time.Second)
			c.CircuitBreaker.FailureThreshold, c.CircuitBreaker.RecoveryTime = 9, 90*time.Second
			c.RateLimiting.Plans = map[string]account.Plan{"development": c.RateLimiting.Plans["development"],
				"premium":    c.RateLimiting.Plans["premium"],
				"enterprise": c.RateLimiting.Plans["enterprise"],
				"basic": {RequestsPerMinute: 7, Burst: 7, MaxConcurrent: 7, HighestPriority: "critical",
					Mode: "enforce"}}
		}
		c.Configure(3, differentConfig)
		c.Start(1, 2, 3)
		inSyncNode, driftedNode := waitForConfigDrift(t, c)
		awaitAlertFiring(t, driftedNode.Admin, r, "config_drift")
		awaitAlertFiring(t, c.Nodes[2].Admin, r, "certificate_expiring")
		wantNotFiring(t, c.Nodes[1].Admin, "certificate_expiring")
		// No reload is needed: nodes pick up the new certificate file by themselves.
		_, err = peernet.GenerateCertificates(certs, certs, []uint16{2})
		must(t, "renew a certificate", err)
		awaitAlertResolved(t, c.Nodes[2].Admin, r, "certificate_expiring")
		wantNotFiring(t, inSyncNode.Admin, "config_drift", "cluster_degraded", "raft_no_leader")
		checkQuorumLossAlerts(t, c, inSyncNode, r)
	})
}

// waitForConfigDrift waits until some nodes report that their configuration differs from the
// cluster's (drift), and checks which settings they report. Node 3 is configured differently from
// nodes 1 and 2, and the cluster may adopt either configuration. So either node 3 reports drift, or
// nodes 1 and 2 do. waitForConfigDrift returns one node without drift and one node with drift.
func waitForConfigDrift(t *testing.T, c *appliancetest.Cluster) (inSyncNode, driftedNode *appliancetest.Node) {
	t.Helper()
	var driftedIDs, inSyncIDs []uint16
	appliancetest.Eventually(t, time.Minute,
		"the cluster has adopted one configuration, and the nodes with the other report drift", func() bool {
			driftedIDs, inSyncIDs = nil, nil
			for n := range uint16(3) {
				if acceptance.DriftedConfigKeys(t, c.Nodes[n+1]) != nil {
					driftedIDs = append(driftedIDs, n+1)
				} else {
					inSyncIDs = append(inSyncIDs, n+1)
				}
			}
			// The cluster may adopt either node 3's configuration or that of the other nodes. In the
			// first case, only node 3 matches the cluster's configuration ("in sync"). In the second
			// case, only node 3 differs from it ("drifted").
			return slices.Equal(driftedIDs, []uint16{3}) || slices.Equal(inSyncIDs, []uint16{3})
		})
	want := []string{"rate_limiting.window", "rate_limiting.plans.basic", "circuit_breaker.failure_threshold",
		"circuit_breaker.recovery_time"}
	if diff := gocmp.Diff(want, acceptance.DriftedConfigKeys(t, c.Nodes[driftedIDs[0]])); diff != "" {
		t.Errorf("drift (-want +got):\n%s", diff)
	}
	inSyncNode, driftedNode = c.Nodes[inSyncIDs[0]], c.Nodes[driftedIDs[0]]
	inSyncValues, driftedValues := inSyncNode.RunningConfig().Values, driftedNode.RunningConfig().Values
	for _, section := range []string{"rate_limiting", "circuit_breaker"} {
		if diff := gocmp.Diff(inSyncValues[section], driftedValues[section]); diff != "" {
			t.Errorf("nodes of one cluster run with different %s settings:\n%s", section, diff)
		}
	}
	return inSyncNode, driftedNode
}

// checkQuorumLossAlerts stops all nodes except survivor, one by one. First the alert
// cluster_degraded must fire, and then the alert raft_no_leader. The stopped nodes are then
// restarted with the survivor's settings, and both alerts must resolve.
func checkQuorumLossAlerts(
	t *testing.T, c *appliancetest.Cluster, survivor *appliancetest.Node, r *acceptance.AlertReceiver,
) {
	t.Helper()
	var stoppedNodeIDs []uint16
	for n := range uint16(3) {
		if c.Nodes[n+1] != survivor {
			stoppedNodeIDs = append(stoppedNodeIDs, n+1)
		}
	}
	c.Stop(stoppedNodeIDs[0])
	awaitAlertFiring(t, survivor.Admin, r, "cluster_degraded")
	c.Stop(stoppedNodeIDs[1])
	awaitAlertFiring(t, survivor.Admin, r, "raft_no_leader")
	// Give the stopped nodes the surviving node's rate limit and circuit breaker settings.
	for _, n := range stoppedNodeIDs {
		c.Configure(n, func(c *config.Config) {
			c.RateLimiting, c.CircuitBreaker = survivor.StartupConfig().RateLimiting,
				survivor.StartupConfig().CircuitBreaker
		})
	}
	c.Start(stoppedNodeIDs...)
	for _, name := range []string{"raft_no_leader", "cluster_degraded"} {
		awaitAlertResolved(t, survivor.Admin, r, name)
	}
	for nodeID, n := range c.Nodes {
		if got := acceptance.DriftedConfigKeys(t, n); got != nil {
			t.Errorf("node %d still reports drift in %q", nodeID, got)
		}
	}
}

// TestAlertFiresForRejectedTokenButNotForUnreachableWebhookHost compares two failures. When a
// provider rejects an access token, the channel must stop, and an alert must fire until the token
// is fixed. When a webhook host is down, the host's breaker must open, but no alert may fire. Such
// a host is the account's problem, not the operator's.
func TestAlertFiresForRejectedTokenButNotForUnreachableWebhookHost(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := acceptance.NewAlertReceiver(t)
		const host = "127.0.0.1:8000" // refuses connections until the test listens there
		rules := fakes.NewFaultRules(t, 4)
		whatsApp := fakes.NewWhatsAppServer(t, 4, rules)
		whatsApp.OpenAllServiceWindows() // WhatsApp accepts free-form text only within an open customer service window.
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write a bad token", os.WriteFile(tokenFile, []byte("revoked"), 0o600))
		text := fmt.Sprintf(`alerts: {webhook_url: %q}
circuit_breaker: {failure_threshold: 2, recovery_time: 1s}
channels:
  webhook: {allow_cidrs: [127.0.0.0/8], allow_http: true}
  whatsapp: {enabled: true, base_url: %q, phone_number_id: %q, access_token_file: %q, app_secret_file: %q}
`, r.URL, whatsApp.URL(), fakes.WhatsAppNumberID, tokenFile, acceptance.NewKeyFile(t))
		f := appliancetest.NewConfigFile(t, text+"delivery: {base_delay: 20ms, max_delay: 100ms, max_attempts: 100}\n")
		n := appliancetest.StartFromFile(t, f, nil)
		wantNotFiring(t, n.Admin, "channel_stopped")

		whatsAppID := n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+4915112345678", "body": "text"})
		webhookID := n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://" + host + "/down", "body": "x"})
		awaitAlertFiring(t, n.Admin, r, "channel_stopped")
		appliancetest.Eventually(t, time.Minute, "the host's breaker opens", func() bool {
			return acceptance.MustBreakerStatus(t, n, "webhook:"+host).State == "open"
		})
		s, err := n.Admin.Status(t.Context())
		if err != nil || len(s.Alerts) != 1 || s.Alerts[0].Subject != "whatsapp" {
			t.Errorf("got the alerts %+v and %v, want only that for whatsapp", s.Alerts, err)
		}

		must(t, "write the good token", os.WriteFile(tokenFile, []byte(fakes.WhatsAppToken), 0o600))
		f.Write(text + "delivery: {base_delay: 20ms, max_delay: 100ms, max_attempts: 99}\n")
		n.ReloadConfig()
		l, err := sim.NetworkOf(t).Host(sim.ServerHost).Listen("tcp", host)
		must(t, "open the port", err)
		acceptance.NewFlakyServerOnListener(t, l)
		awaitAlertResolved(t, n.Admin, r, "channel_stopped")
		n.WaitForStatus(whatsAppID, "sent")
		n.WaitForStatus(webhookID, "delivered")
	})
}

// TestConfigAndMemoryProblemsRaiseAlerts triggers three alerts: for an invalid configuration file,
// for a change that needs a restart, and for high memory usage. To trigger the memory alert, the
// test sets the memory thresholds below the process's actual usage.
func TestConfigAndMemoryProblemsRaiseAlerts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		r := acceptance.NewAlertReceiver(t)
		text := fmt.Sprintf("alerts: {webhook_url: %q}\n", r.URL)
		// The test assumes that this process uses between 16 MiB and 7 GiB of memory. Its usage
		// then exceeds the "high" level of lowThresholds, but no level of highThresholds.
		const highThresholds, lowThresholds = "memory: {limit: 8GiB, elevated: 0.9, high: 0.95, critical: 0.99}\n",
			"memory: {limit: 8GiB, elevated: 0.001, high: 0.002, critical: 0.99}\n"
		f := appliancetest.NewConfigFile(t, text+highThresholds)
		n := appliancetest.StartFromFile(t, f, nil)
		wantNotFiring(t, n.Admin, "config_drift", "memory")

		f.Write(text + highThresholds + "bufer: {}\n")
		n.ReloadConfig()
		awaitAlertFiring(t, n.Admin, r, "config_drift")
		wantAlertSummary(t, n.Admin, "config_drift", "bufer")
		f.Write(text + lowThresholds + "node: 7\n")
		n.ReloadConfig()
		for _, name := range []string{"memory", "config_drift"} {
			awaitAlertFiring(t, n.Admin, r, name)
		}
		wantAlertSummary(t, n.Admin, "config_drift", "in these keys: node")
		f.Write(text + highThresholds)
		n.ReloadConfig()
		for _, name := range []string{"memory", "config_drift"} {
			awaitAlertResolved(t, n.Admin, r, name)
		}
	})
}

// TestAlertFiresUntilMissingMessageIsRestored deletes a stored message directly in the database.
// Verification reports the message as missing, and the alert resolves once the row is back.
func TestAlertFiresUntilMissingMessageIsRestored(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), acceptance.NewAlertReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Alerts.WebhookURL = message.Secret(r.URL)
		})
		for range 3 {
			n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30")
		}
		wantMissing := func(missing uint64) {
			t.Helper()
			a, err := n.Admin.Verify(t.Context(), time.Time{})
			if err != nil || a.MissingCount != missing {
				t.Fatalf("verify: got %+v, %v; want %d missing", a, err, missing)
			}
		}
		wantMissing(0)
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		// Empty the WAL. Otherwise, when the test deletes a message's row below, the node would
		// restore that message from the WAL.
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{Component: "wal", Reinitialize: true})
		must(t, "reset the WAL", err)
		n = appliancetest.StartWithConfig(t, c)
		wantNotFiring(t, n.Admin, "messages_missing")
		pg.ExecSQL("CREATE TABLE kept AS SELECT * FROM messages WHERE seq = 2")
		pg.ExecSQL("DELETE FROM messages WHERE seq = 2")
		wantMissing(1)
		awaitAlertFiring(t, n.Admin, r, "messages_missing")
		if got := n.Metric("forebay_verification_missing_messages"); got != 1 {
			t.Errorf("/metrics: got %v missing messages, want 1", got)
		}
		pg.ExecSQL("INSERT INTO messages SELECT * FROM kept")
		wantMissing(0)
		awaitAlertResolved(t, n.Admin, r, "messages_missing")
	})
}

// The webhook's receiver rejects the alert with a page that quotes the URL.
func TestAlertTestShowsEachResponse(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pager := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if body, _ := io.ReadAll(r.Body); !strings.Contains(string(body), "TEST") {
				t.Errorf("%s is not marked as a test", body)
			} else if strings.Contains(string(body), "alert.firing") {
				http.Error(w, "Cannot POST "+r.RequestURI, http.StatusNotFound)
			}
		}))
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true},
			fakes.NewFaultRules(t, 1), nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))
		send := func() (monitor.AlertTestResponse, error) {
			const route = "POST /alerts/test"
			return admin.Call[monitor.AlertTestResponse](t.Context(), n.Admin.Client, route, nil)
		}
		if _, err := send(); err == nil || !strings.Contains(err.Error(), "alerts.webhook_url") {
			t.Errorf("without a receiver: got %v", err)
		}
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		c.Alerts.WebhookURL = message.Secret(pager.URL + "/hunter2?key=hunter3")
		c.Alerts.Email = "ops@example.org"
		n = appliancetest.StartWithConfig(t, c)
		resp, err := send()
		must(t, "send the test alert", err)
		for _, want := range []string{
			"alerts.webhook_url alert.firing 404 Not Found Cannot POST /…?key=… send notification",
			"alerts.webhook_url alert.resolved 200 OK }",
			"alerts.email alert.firing 250", "alerts.email alert.resolved 250",
		} {
			if !strings.Contains(fmt.Sprint(resp), want) {
				t.Errorf("got %v, want %q", resp, want)
			}
		}
	})
}
