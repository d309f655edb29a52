package acceptance

import (
	"context"
	"encoding/json"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/recovery"
	"forebay/appliance/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/breaker"
	"forebay/sink/sinktest"
)

// breakerOf is what an appliance says of one breaker.
func breakerOf(t *testing.T, n *appliancetest.Node, name string) breaker.Status {
	t.Helper()
	list, err := n.Admin.Breakers(context.Background())
	must(t, "list the breakers", err)
	for _, b := range list {
		if b.Name == name {
			return b
		}
	}
	t.Fatalf("there is no breaker %s in %+v", name, list)
	return breaker.Status{}
}

// TestDatabaseBreaker: an outage opens the database's breaker, everything shows
// it, messages are accepted and wait, and when the database is back the breaker
// closes at once, not after the recovery time.
func TestDatabaseBreaker(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.CircuitBreaker = breaker.Settings{FailureThreshold: 3, Timeout: 10 * time.Second, RecoveryTime: time.Hour}
		})
		ledger := appliancetest.NewLedger()
		loadWhile(ledger, n.Target(), 4, "breaker-", 1, func() {
			appliancetest.Eventually(t, time.Minute, "messages are taken, and the store is up", func() bool {
				_, r := readiness(t, n)
				return ledger.Count("202") > 20 && r.Checks["store"].Status == "ok"
			})
			pg.Kill()
			appliancetest.Eventually(t, time.Minute, "the breaker opens", func() bool { return breakerOf(t, n, "database").State == "open" })
			var r struct {
				Status string
				Checks struct {
					Breakers map[string]struct{ State string }
				}
			}
			status, err := n.Target().Get("/readyz", &r)
			must(t, "ask /readyz", err)
			if got := r.Checks.Breakers["database"].State; status != http.StatusOK || r.Status != admin.StatusDegraded || got != "open" {
				t.Errorf("/readyz: got %d %s and the breaker %q, want 200 degraded and open", status, r.Status, got)
			}
			before := ledger.Count("202")
			appliancetest.Eventually(t, time.Minute, "messages are accepted meanwhile", func() bool { return ledger.Count("202") > before+50 })
			pg.Start()
			appliancetest.Eventually(t, time.Minute, "the breaker closes", func() bool { return breakerOf(t, n, "database").State == "closed" })
		})
		must(t, "the answers", checkOutcomes(ledger, "202"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoneMissing(t, n.Admin)
		must(t, "look up all", ledger.CheckLookups(n.Target(), ledger.Acked(), "stored"))
		must(t, "stop", n.Stop())
	})
}

// TestADatabaseThatIsGivenUp: a configuration that has lost its database is refused, for nobody would
// send what that has. Who means it says so. The group remembers that its breaker was open, and nobody
// is warned of it any more.
func TestADatabaseThatIsGivenUp(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithPostgres("postgres://127.0.0.1:1/none"), func(c *config.Config) { c.CircuitBreaker.FailureThreshold = 1 })
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "open the breaker", err)
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		c.Database.URL = ""
		if a, err := appliance.New(appliance.Options{Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1))}); err == nil || !strings.Contains(err.Error(), "Set database.url") {
			if err == nil {
				a.Close()
			}
			t.Fatalf("start without the database: %v, want a refusal", err)
		}
		_, err = recovery.Restore(t.Context(), c, recovery.RestoreOptions{Part: "store", Empty: true})
		must(t, "begin a store", err)
		n = appliancetest.StartWithConfig(t, c)
		n.WaitForStatus(id, "stored")
		if b := breakerOf(t, n, "database"); b.State != "closed" {
			t.Errorf("with the embedded store the breaker is %+v", b)
		}
		if _, r := readiness(t, n); r.Status != admin.StatusReady {
			t.Errorf("with the embedded store: %+v", r)
		}
	})
}

// TestNoDatabaseNoBreaker: without a database there is nothing to hold back, and who tries
// is told so. What was held before can be let go.
func TestNoDatabaseNoBreaker(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		for _, position := range []string{"open", "close"} {
			if b, err := n.Admin.ForceBreaker(t.Context(), "database", position); err == nil {
				t.Errorf("%s: got %+v, want an error", position, b)
			}
		}
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "set it to auto", err)
	})
}

// TestForcedBreaker: an operator holds the database's breaker open; nothing is
// stored, all is accepted, and a restart does not forget it.
func TestForcedBreaker(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		_, err := n.Admin.ForceBreaker(t.Context(), "database", "open")
		must(t, "force it open", err)
		ledger := appliancetest.NewLedger()
		submitSome := func(ref string) {
			if a := ledger.Submit(n.Target(), appliancetest.Submission{ClientRef: ref, Body: ref}); a.StatusCode != http.StatusAccepted {
				t.Fatalf("submit: %+v", a)
			}
		}
		submitSome("held-1")
		n = n.Restart()
		b := breakerOf(t, n, "database")
		if b.State != "open" || b.Forced != "open" || b.ForcedBy == "" {
			t.Fatalf("after a restart: got %+v, want it forced open by who did it", b)
		}
		submitSome("held-2")
		must(t, "look up what waits", ledger.CheckLookups(n.Target(), ledger.Acked(), "accepted"))
		_, err = n.Admin.ForceBreaker(t.Context(), "database", "auto")
		must(t, "let it go", err)
		appliancetest.WaitUntilDrained(t, n.Admin)
		must(t, "look up what is stored", ledger.CheckLookups(n.Target(), ledger.Acked(), "stored"))
		must(t, "stop", n.Stop())
	})
}

// wantCalls checks how many calls a server has seen so far.
func wantCalls(t *testing.T, when string, m *moody, want int) {
	t.Helper()
	if calls := m.seen(); calls != want {
		t.Errorf("%s: the server has seen %d calls, want %d", when, calls, want)
	}
}

// awaitView waits until an operator sees the message so: unlike clients he is answered by
// a node that has no leader.
func awaitView(t *testing.T, n *appliancetest.Node, id, what string, holds func(appliancetest.MessageView) bool) {
	t.Helper()
	var v appliancetest.MessageView
	defer func() {
		if t.Failed() {
			t.Logf("%s, last seen: %+v", id, v)
		}
	}()
	appliancetest.Eventually(t, time.Minute, what, func() bool {
		text, err := n.Admin.Message(t.Context(), id)
		must(t, "look a message up", err)
		v = appliancetest.MessageView{}
		must(t, "read a message", json.Unmarshal(text, &v))
		return holds(v)
	})
}

func heldBack(v appliancetest.MessageView) bool {
	return v.Status == "queued" && v.HoldReason == "breaker_open"
}

// TestHeldBreakerOverRestarts: what waits behind a breaker that an operator holds open
// waits on, however often the appliance is started.
func TestHeldBreakerOverRestarts(t *testing.T) {
	simulate(t, func(t *testing.T) {
		m := newMoody(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "hold it open", err)
		if _, r := readiness(t, n); r.Checks["breakers"].Breakers["webhook"].State != "open" || r.Checks["breakers"].Breakers["email"].State != "closed" {
			t.Fatalf("/readyz has the breakers %+v, want that of webhook open and that of email closed", r.Checks["breakers"])
		}
		var ids []string
		submit := func() {
			id := n.MustSubmit(map[string]any{"channel": "webhook", "to": m.URL + "/", "body": "b"})
			awaitView(t, n, id, "a message is held back", heldBack)
			ids = append(ids, id)
		}
		submit()
		for range 3 {
			submit()
			n = n.Restart()
			submit()
			wantCalls(t, "after a restart", m, 0)
		}
		_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "let it go", err)
		for _, id := range ids {
			n.WaitForStatus(id, "delivered")
		}
		wantCalls(t, "in the end", m, len(ids))
	})
}

// TestClusterHeldBreakerAtAStart: a node that starts learns from the group how the breakers
// stand before it sends anything. Where there is no group to ask, it goes by what it last
// knew, and sends what may be sent.
func TestClusterHeldBreakerAtAStart(t *testing.T) {
	simulate(t, func(t *testing.T) {
		m := newMoody(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, withWhatsApp(t, freeWhatsApp(t, 1, nil)))
		node := c.Followers()[0]
		// later submits a message that is due when the node is started again.
		var due time.Time
		later := func(order map[string]any) string {
			due = time.Now().Add(10 * time.Second)
			order["send_at"] = due.UTC().Format(time.RFC3339Nano)
			return c.Nodes[node].MustSubmit(order)
		}
		call := func() map[string]any { return map[string]any{"channel": "webhook", "to": m.URL + "/", "body": "b"} }

		first := later(call())
		c.Stop(node)
		_, err := c.Nodes[c.Leader()].Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "hold it open while the node is away", err)
		time.Sleep(time.Until(due))
		c.Start(node)
		awaitView(t, c.Nodes[node], first, "a message that came due meanwhile is held back", heldBack)

		second, free := later(call()), later(text(number(1)))
		for _, n := range []uint16{1, 2, 3} {
			c.Stop(n)
		}
		time.Sleep(time.Until(due))
		c.Launch(node)
		awaitView(t, c.Nodes[node], second, "without a quorum a message is held back", heldBack)
		awaitView(t, c.Nodes[node], free, "without a quorum the node sends by another channel", func(v appliancetest.MessageView) bool { return v.Status == "sent" })

		for n := range uint16(3) {
			if n+1 != node {
				c.Start(n + 1)
			}
		}
		c.WaitForKey(c.APIKey)
		wantCalls(t, "before it is let go", m, 0)
		_, err = c.Nodes[node].Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "let it go", err)
		c.Nodes[node].WaitForStatus(first, "delivered")
		c.Nodes[node].WaitForStatus(second, "delivered")
	})
}
