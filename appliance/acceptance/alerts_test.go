package acceptance

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	gocmp "github.com/google/go-cmp/cmp"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/recovery"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/peernet"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// Each alert is raised here by what it is about, in real appliances, and seen to
// be over by itself; those of an outage and a certificate are in
// live_status_test.go. TestEveryAlert of the watch holds that no alert is left out.

// none checks that none of these alerts is firing.
func none(t *testing.T, c appliancetest.AdminAPI, names ...string) {
	t.Helper()
	for _, name := range names {
		if fires(c, name) {
			t.Errorf("%s fires although all is well", name)
		}
	}
}

// endsSoon gives a node a certificate like the one that it has, from the same
// authority, that ends in an hour.
func endsSoon(t *testing.T, dir string, node uint16) {
	t.Helper()
	cert, key := peernet.NodeFiles(node)
	authority, err := tls.LoadX509KeyPair(filepath.Join(dir, peernet.CAFile), filepath.Join(dir, peernet.CAKeyFile))
	must(t, "read the authority", err)
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, cert), filepath.Join(dir, key))
	must(t, "read the certificate", err)
	pair.Leaf.NotAfter = time.Now().Add(time.Hour)
	der, err := x509.CreateCertificate(rand.Reader, pair.Leaf, authority.Leaf, pair.Leaf.PublicKey, authority.PrivateKey)
	must(t, "make a certificate", err)
	must(t, "write it", os.WriteFile(filepath.Join(dir, cert), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600))
}

// TestAlertsOfACluster: three nodes. The certificate of one ends soon, until it is
// renewed; one has another file than the others: it says so, or they do, and name the
// keys. Then two of the three go.
func TestAlertsOfACluster(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r, certs := newReceiver(t), t.TempDir()
		c := appliancetest.NewCluster(t, 3, func(c *config.Config) {
			cert, key := peernet.NodeFiles(c.NodeID)
			c.Alerts.WebhookURL = message.Secret(r.URL)
			c.Cluster.CertFile, c.Cluster.KeyFile, c.Cluster.CAFile = filepath.Join(certs, cert), filepath.Join(certs, key), filepath.Join(certs, peernet.CAFile)
		})
		_, err := peernet.GenerateCertificates(certs, certs, []uint16{1, 2, 3})
		must(t, "make certificates", err)
		endsSoon(t, certs, 2)
		odd := func(c *config.Config) {
			c.RateLimiting.Window = account.Duration(30 * time.Second)
			c.CircuitBreaker.FailureThreshold, c.CircuitBreaker.RecoveryTime = 9, 90*time.Second
			c.RateLimiting.Plans = map[string]account.Plan{"development": c.RateLimiting.Plans["development"], "premium": c.RateLimiting.Plans["premium"],
				"enterprise": c.RateLimiting.Plans["enterprise"], "basic": {RequestsPerMinute: 7, Burst: 7, Concurrent: 7, HighestPriority: "critical", Mode: "enforce"}}
		}
		c.Configure(3, odd)
		c.Start(1, 2, 3)
		left, other := apart(t, c)
		alertComes(t, other.Admin, r, "config_drift")
		alertComes(t, c.Nodes[2].Admin, r, "certificate_expiring")
		none(t, c.Nodes[1].Admin, "certificate_expiring")
		_, err = peernet.GenerateCertificates(certs, certs, []uint16{2}) // and nothing else: nodes read it by themselves
		must(t, "renew a certificate", err)
		alertGoes(t, c.Nodes[2].Admin, r, "certificate_expiring")
		none(t, left.Admin, "config_drift", "raft_member_unreachable", "raft_no_leader")
		leftAlone(t, c, left, r)
	})
}

// apart waits until node 3, which has another file than the others, or they see that they
// differ, and name the keys. It returns a node that agrees with the group and one that
// does not.
func apart(t *testing.T, c *appliancetest.Cluster) (agrees, differs *appliancetest.Node) {
	t.Helper()
	var differ, agree []uint16
	appliancetest.Eventually(t, time.Minute, "the group has what one of the files says, and whoever has another sees it", func() bool {
		differ, agree = nil, nil
		for n := range uint16(3) {
			if drift(t, c.Nodes[n+1]) != nil {
				differ = append(differ, n+1)
			} else {
				agree = append(agree, n+1)
			}
		}
		// Node 3 is alone with its file, whichever file has won.
		return slices.Equal(differ, []uint16{3}) || slices.Equal(agree, []uint16{3})
	})
	want := []string{"rate_limiting.window", "rate_limiting.plans.basic", "circuit_breaker.failure_threshold", "circuit_breaker.recovery_time"}
	if diff := gocmp.Diff(want, drift(t, c.Nodes[differ[0]])); diff != "" {
		t.Errorf("drift (-want +got):\n%s", diff)
	}
	agrees, differs = c.Nodes[agree[0]], c.Nodes[differ[0]]
	here, there := agrees.RunningConfig().Values, differs.RunningConfig().Values
	for _, section := range []string{"rate_limiting", "circuit_breaker"} {
		if diff := gocmp.Diff(here[section], there[section]); diff != "" {
			t.Errorf("nodes of one group show another %s as running:\n%s", section, diff)
		}
	}
	return agrees, differs
}

// leftAlone stops the others, one by one, and starts them again with the file of the one
// that is left.
func leftAlone(t *testing.T, c *appliancetest.Cluster, left *appliancetest.Node, r *receiver) {
	t.Helper()
	var gone []uint16
	for n := range uint16(3) {
		if c.Nodes[n+1] != left {
			gone = append(gone, n+1)
		}
	}
	c.Stop(gone[0])
	alertComes(t, left.Admin, r, "raft_member_unreachable")
	c.Stop(gone[1])
	alertComes(t, left.Admin, r, "raft_no_leader")
	for _, n := range gone { // they come back with one mind
		c.Configure(n, func(c *config.Config) {
			c.RateLimiting, c.CircuitBreaker = left.StartupConfig().RateLimiting, left.StartupConfig().CircuitBreaker
		})
	}
	c.Start(gone...)
	for _, name := range []string{"raft_no_leader", "raft_member_unreachable"} {
		alertGoes(t, left.Admin, r, name)
	}
	for number, n := range c.Nodes {
		if got := drift(t, n); got != nil {
			t.Errorf("node %d still shows the drift %q", number, got)
		}
	}
}

// drift are the keys in which a node differs; nil means in none.
func drift(t *testing.T, n *appliancetest.Node) []string {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "ask for the status", err)
	if len(s.Config.Drift) == 0 {
		return nil
	}
	return s.Config.Drift
}

// TestAlertsOfDelivery: an access token that is refused stops its channel, until it is
// mended; and a webhook host that is down is its account's business, although its breaker opens.
func TestAlertsOfDelivery(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newReceiver(t)
		const host = "127.0.0.1:8000" // refuses connections until the test listens there
		rules := sinktest.NewFaultRules(t, 4)
		meta := sinktest.NewWhatsAppServer(t, 4, rules)
		meta.OpenAllServiceWindows() // within a day, so that text may be sent
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write a bad token", os.WriteFile(token, []byte("revoked"), 0o600))
		text := fmt.Sprintf(`alerts: {webhook_url: %q}
circuit_breaker: {failure_threshold: 2, recovery_time: 1s}
channels:
  webhook: {allow_cidrs: [127.0.0.0/8], allow_http: true}
  whatsapp: {enabled: true, base_url: %q, phone_number_id: %q, access_token_file: %q}
`, r.URL, meta.URL(), sinktest.WhatsAppNumber, token)
		f := appliancetest.NewConfigFile(t, text+"delivery: {base_delay: 20ms, max_delay: 100ms, max_attempts: 100}\n")
		n := appliancetest.StartFromFile(t, f, nil)
		none(t, n.Admin, "channel_stopped", "breaker_open")

		late := n.MustSubmit(map[string]any{"channel": "whatsapp", "to": "+4915112345678", "body": "text"})
		waits := n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://" + host + "/down", "body": "x"})
		alertComes(t, n.Admin, r, "channel_stopped")
		appliancetest.Eventually(t, time.Minute, "the host's breaker opens", func() bool { return breakerOf(t, n, "webhook:"+host).State == "open" })
		none(t, n.Admin, "breaker_open")

		must(t, "write the good token", os.WriteFile(token, []byte(sinktest.WhatsAppToken), 0o600))
		f.Write(text + "delivery: {base_delay: 20ms, max_delay: 100ms, max_attempts: 99}\n")
		n.ReloadConfig()
		l, err := sim.NetworkOf(t).Host(sim.ServerHost).Listen("tcp", host)
		must(t, "open the port", err)
		newMoodyAt(t, l)
		alertGoes(t, n.Admin, r, "channel_stopped")
		n.WaitForStatus(late, "sent")
		n.WaitForStatus(waits, "delivered")
	})
}

// TestAlertsOfAConfiguration: a file that cannot be used, one that waits for a
// restart, and, with thresholds under what the process uses, memory.
func TestAlertsOfAConfiguration(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newReceiver(t)
		text := fmt.Sprintf("alerts: {webhook_url: %q}\n", r.URL)
		// The process of the tests uses more than 16 MiB and less than 7 GiB.
		const roomy, tight = "memory: {limit: 8GiB, elevated: 0.9, high: 0.95, critical: 0.99}\n", "memory: {limit: 8GiB, elevated: 0.001, high: 0.002, critical: 0.99}\n"
		f := appliancetest.NewConfigFile(t, text+roomy)
		n := appliancetest.StartFromFile(t, f, nil)
		none(t, n.Admin, "config_reload_failed", "config_drift", "memory")

		f.Write(text + roomy + "bufer: {}\n")
		n.ReloadConfig()
		alertComes(t, n.Admin, r, "config_reload_failed")
		f.Write(text + tight + "node: 7\n")
		n.ReloadConfig()
		for _, name := range []string{"memory", "config_drift"} {
			alertComes(t, n.Admin, r, name)
		}
		alertGoes(t, n.Admin, r, "config_reload_failed")
		f.Write(text + roomy)
		n.ReloadConfig()
		for _, name := range []string{"memory", "config_drift"} {
			alertGoes(t, n.Admin, r, name)
		}
	})
}

// TestAlertOfMissingMessages deletes a stored message behind the appliance's
// back. The audit misses it, and says so no longer once it is there again.
func TestAlertOfMissingMessages(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg, r := sinktest.StartPostgres(t), newReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) { c.Alerts.WebhookURL = message.Secret(r.URL) })
		for range 3 {
			n.Submit(`{"channel":"archive","body":"b"}`, "Prefer", "wait=30")
		}
		audit := func(missing uint64) {
			t.Helper()
			a, err := n.Admin.Verify(t.Context(), time.Time{})
			if err != nil || a.Missing != missing {
				t.Fatalf("audit: %+v %v, want %d missing", a, err, missing)
			}
		}
		audit(0)
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		_, err := recovery.Restore(t.Context(), c, recovery.RestoreOptions{Part: "wal", Empty: true}) // it would give the message back
		must(t, "begin the log anew", err)
		n = appliancetest.StartWithConfig(t, c)
		none(t, n.Admin, "messages_missing")
		appliancetest.Eventually(t, time.Minute, "the store is up", func() bool {
			s, err := n.Admin.Status(t.Context())
			return err == nil && s.Store.Up
		})
		pg.ExecSQL("CREATE TABLE kept AS SELECT * FROM messages WHERE seq = 2")
		pg.ExecSQL("DELETE FROM messages WHERE seq = 2")
		audit(1)
		alertComes(t, n.Admin, r, "messages_missing")
		if got := n.Metric("forebay_verification_missing_messages"); got != 1 {
			t.Errorf("/metrics says %v missing, want 1", got)
		}
		pg.ExecSQL("INSERT INTO messages SELECT * FROM kept")
		audit(0)
		alertGoes(t, n.Admin, r, "messages_missing")
	})
}
