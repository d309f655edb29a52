package channels

import (
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/breaker"
)

// TestDatabaseBreakerOpensAndRecovers checks that a database outage opens the database's circuit
// breaker. /readyz must show the open breaker, and messages must still be accepted. When the
// database is back, the breaker must close immediately, without waiting for the breaker's recovery
// time.
func TestDatabaseBreakerOpensAndRecovers(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.CircuitBreaker = breaker.Settings{FailureThreshold: 3, Timeout: 10 * time.Second, RecoveryTime: time.Hour}
		})
		ledger := appliancetest.NewSubmissionLedger()
		acceptance.RunLoadDuring(ledger, n.Target(), 4, "breaker-", 1, func() {
			appliancetest.Eventually(t, time.Minute, "messages are accepted, and the store is up", func() bool {
				_, r := acceptance.GetReadiness(t, n)
				return ledger.Count("202") > 20 && r.Checks["store"].Status == "ok"
			})
			pg.Kill()
			appliancetest.Eventually(t, time.Minute, "the breaker opens", func() bool {
				return acceptance.MustBreakerStatus(t, n, "database").State == "open"
			})
			status, r := acceptance.GetReadiness(t, n)
			got := getBreakerReadiness(t, n)["database"].State
			if status != http.StatusOK || r.Status != admin.StatusDegraded || got != "open" {
				t.Errorf("/readyz: got %d %s and the breaker %q, want 200 degraded and open", status, r.Status, got)
			}
			acceptedBefore := ledger.Count("202")
			appliancetest.Eventually(t, time.Minute, "messages are accepted meanwhile", func() bool {
				return ledger.Count("202") > acceptedBefore+50
			})
			pg.Start()
			appliancetest.Eventually(t, time.Minute, "the breaker closes", func() bool {
				return acceptance.MustBreakerStatus(t, n, "database").State == "closed"
			})
		})
		must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
		must(t, "look up all messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
		must(t, "stop", n.Stop())
	})
}

// TestSwitchToEmbeddedStoreNeedsConfirmation removes database.url from a node's configuration,
// which selects the embedded store. The node must refuse to start, because messages left behind in
// PostgreSQL would never be sent. The operator has to confirm the switch by creating an empty
// embedded store.
//
// The test forces the database's circuit breaker open before the switch. Afterward, the node must
// report that breaker as closed, although the Raft state still records it as open.
func TestSwitchToEmbeddedStoreNeedsConfirmation(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithPostgres("postgres://127.0.0.1:1/none"), func(c *config.Config) {
			c.CircuitBreaker.FailureThreshold = 1
		})
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "open the breaker", err)
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		c.Database.URL = ""
		if a, err := appliance.New(appliance.Options{
			Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1)),
		}); err == nil || !strings.Contains(err.Error(), "Set database.url") {
			if err == nil {
				a.Close()
			}
			t.Fatalf("start without the database: got %v, want an error that names database.url", err)
		}
		_, err = recovery.Restore(t.Context(), c, recovery.RestoreOptions{Component: "store", Reinitialize: true})
		must(t, "create an empty store", err)
		n = appliancetest.StartWithConfig(t, c)
		n.WaitForStatus(id, "stored")
		if b := acceptance.MustBreakerStatus(t, n, "database"); b.State != "closed" {
			t.Errorf("breaker with the embedded store: got %+v, want closed", b)
		}
		if _, r := acceptance.GetReadiness(t, n); r.Status != admin.StatusReady {
			t.Errorf("/readyz with the embedded store: got %+v, want ready", r)
		}
	})
}

// TestForcingDatabaseBreakerFailsWithEmbeddedStore checks that forcing the database's breaker fails
// on a node with the embedded store. Removing an earlier override is still allowed.
func TestForcingDatabaseBreakerFailsWithEmbeddedStore(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore)
		for _, action := range []string{"open", "close"} {
			if b, err := n.Admin.ForceBreaker(t.Context(), "database", action); err == nil {
				t.Errorf("%s: got %+v, want an error", action, b)
			}
		}
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "return the breaker to automatic control", err)
	})
}

// TestForcedDatabaseBreakerSurvivesRestart forces the database's circuit breaker open. Messages
// must still be accepted, but must not reach the store. The breaker must stay forced open after a
// restart.
func TestForcedDatabaseBreakerSurvivesRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "force the breaker open", err)
		ledger := appliancetest.NewSubmissionLedger()
		submit := func(ref string) {
			if a := ledger.Submit(n.Target(),
				appliancetest.Submission{ClientRef: ref, Body: ref}); a.StatusCode != http.StatusAccepted {
				t.Fatalf("submit: %+v", a)
			}
		}
		submit("held-1")
		n = n.Restart()
		b := acceptance.MustBreakerStatus(t, n, "database")
		if b.State != "open" || b.ForcedState != "open" || b.ForcedBy == "" {
			t.Fatalf("after a restart: got %+v, want forced open, with the actor", b)
		}
		submit("held-2")
		must(t, "look up the messages in the WAL",
			ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "accepted"))
		_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "return the breaker to automatic control", err)
		appliancetest.WaitUntilDrained(t, n.Admin)
		must(t, "look up the stored messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
		must(t, "stop", n.Stop())
	})
}

// wantRequestCount checks how many requests the server has received so far.
func wantRequestCount(t *testing.T, stepName string, server *acceptance.FlakyServer, want int) {
	t.Helper()
	if got := server.RequestCount(); got != want {
		t.Errorf("%s: the server has received %d requests, want %d", stepName, got, want)
	}
}

// waitForMessageView waits until the message satisfies condition. It polls the admin API, because
// the public API does not respond on a node that has no leader.
func waitForMessageView(
	t *testing.T, n *appliancetest.Node, id, description string, condition func(appliancetest.MessageView) bool,
) {
	t.Helper()
	var v appliancetest.MessageView
	defer func() {
		if t.Failed() {
			t.Logf("%s, last seen: %+v", id, v)
		}
	}()
	appliancetest.Eventually(t, time.Minute, description, func() bool {
		text, err := n.Admin.Message(t.Context(), id)
		must(t, "look up the message", err)
		v = appliancetest.MessageView{}
		must(t, "decode the message", json.Unmarshal(text, &v))
		return condition(v)
	})
}

func isBlockedByBreaker(v appliancetest.MessageView) bool {
	return v.Status == "queued" && v.HoldReason == "breaker_open"
}

// TestForcedBreakerBlocksDeliveryAcrossRestarts checks that messages stay queued while their
// circuit breaker is forced open, no matter how often the node restarts.
func TestForcedBreakerBlocksDeliveryAcrossRestarts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		server := acceptance.NewFlakyServer(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open", err)
		got := getBreakerReadiness(t, n)
		if got["webhook"].State != "open" || got["email"].State != "closed" {
			t.Fatalf("/readyz: got breakers %+v, want webhook open and email closed", got)
		}
		var ids []string
		submit := func() {
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": server.URL + "/", "body": "b"})
			waitForMessageView(t, n, id, "the breaker blocks the message", isBlockedByBreaker)
			ids = append(ids, id)
		}
		submit()
		for range 3 {
			submit()
			n = n.Restart()
			submit()
			wantRequestCount(t, "after a restart", server, 0)
		}
		_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "return the breaker to automatic control", err)
		for _, id := range ids {
			n.WaitForStatus(id, "delivered")
		}
		wantRequestCount(t, "at the end", server, len(ids))
	})
}

// TestStartingNodeRespectsForcedBreaker checks that a starting node gets the circuit breaker states
// from the cluster before it sends anything. If the cluster has no quorum, the node must use the
// states that it knew before its shutdown. A channel whose breaker was open at that time must then
// stay blocked.
func TestStartingNodeRespectsForcedBreaker(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		server := acceptance.NewFlakyServer(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks,
			acceptance.WithWhatsApp(t, acceptance.NewUnlimitedWhatsAppServer(t, 1, nil)))
		node := c.Followers()[0]
		// scheduleMessage submits a message that becomes due while the node is stopped.
		var sendAt time.Time
		scheduleMessage := func(fields map[string]any) string {
			sendAt = time.Now().Add(10 * time.Second)
			fields["send_at"] = sendAt.UTC().Format(time.RFC3339Nano)
			return c.Nodes[node].MustSubmit(fields)
		}
		newWebhook := func() map[string]any {
			return map[string]any{"channel": "webhook", "to": server.URL + "/", "body": "b"}
		}

		first := scheduleMessage(newWebhook())
		c.Stop(node)
		_, err := c.Nodes[c.WaitForLeader()].Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "force the breaker open while the node is stopped", err)
		time.Sleep(time.Until(sendAt))
		c.Start(node)
		waitForMessageView(t, c.Nodes[node], first, "the breaker blocks a message that became due meanwhile",
			isBlockedByBreaker)

		secondWebhook, unblockedID := scheduleMessage(newWebhook()),
			scheduleMessage(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1)))
		for _, n := range []uint16{1, 2, 3} {
			c.Stop(n)
		}
		time.Sleep(time.Until(sendAt))
		c.StartWithoutWaiting(node).WaitForStore()
		waitForMessageView(t, c.Nodes[node], secondWebhook, "without a quorum the breaker blocks the message",
			isBlockedByBreaker)
		waitForMessageView(t, c.Nodes[node], unblockedID, "without a quorum the node sends on another channel",
			func(v appliancetest.MessageView) bool { return v.Status == "sent" })

		for n := range uint16(3) {
			if n+1 != node {
				c.Start(n + 1)
			}
		}
		c.WaitForAPIKey(c.APIKey)
		wantRequestCount(t, "while the breaker is forced open", server, 0)
		_, err = c.Nodes[node].Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "return the breaker to automatic control", err)
		c.Nodes[node].WaitForStatus(first, "delivered")
		c.Nodes[node].WaitForStatus(secondWebhook, "delivered")
	})
}

// getBreakerReadiness returns the breakers that /readyz shows to an operator.
func getBreakerReadiness(t *testing.T, n *appliancetest.Node) map[string]struct{ State string } {
	t.Helper()
	var r struct {
		Checks struct {
			Breakers map[string]struct{ State string }
		}
	}
	resp, err := n.Client.Get(n.OpsURL + "/readyz")
	must(t, "get /readyz", err)
	defer resp.Body.Close()
	must(t, "decode /readyz", json.NewDecoder(resp.Body).Decode(&r))
	return r.Checks.Breakers
}

// Operators name providers after their customers.
func TestReadinessNamesProvidersOnlyToOperators(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t,
			fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay), func(c *config.Config) {
			c.Providers["globex"] = &config.Provider{Channel: "email", Email: c.Channels.Email}
			c.HTTP.MetricsToken = "right"
		})
		_, err := n.Admin.ForceBreaker(t.Context(), "globex", "open")
		must(t, "force the breaker open", err)
		const counts = `"breakers":{"by_state":{"closed":4,"half-open":0,"open":1}}`
		for _, c := range []struct{ url, token, want string }{
			{n.URL, "", counts}, {n.URL, "right", counts},
			{n.OpsURL, "", counts}, {n.OpsURL, "wrong", counts},
			{n.OpsURL, "right", `"globex":{"state":"open"}`},
		} {
			req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, c.url+"/readyz", nil)
			if c.token != "" {
				req.Header.Set("Authorization", "Bearer "+c.token)
			}
			resp, err := n.Client.Do(req)
			must(t, "get /readyz", err)
			var body any
			must(t, "decode /readyz", json.NewDecoder(resp.Body).Decode(&body))
			resp.Body.Close()
			sorted, _ := json.Marshal(body)
			before, after, found := strings.Cut(string(sorted), c.want)
			if !found || c.want == counts && strings.Contains(before+after, "globex") {
				t.Errorf("%s with token %q: got %s, want %s", c.url, c.token, sorted, c.want)
			}
		}
	})
}
