package guarantees

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// TestAlertReportsFullDatabaseDisk checks that the alert names the database's full disk as the
// cause of the outage, even after the full disk has crashed the database server.
func TestAlertReportsFullDatabaseDisk(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		waitForAlert := func(symptom string) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, "the alert says that the disk is full, "+symptom, func() bool {
				s, err := n.Admin.Status(t.Context())
				must(t, "get the status", err)
				return strings.Contains(s.Store.DownReason, "the disk of the database server is full") &&
					slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
						return a.Name == "messages_waiting" && strings.Contains(a.Summary, symptom) &&
							strings.Contains(a.Summary, s.Store.DownReason)
					})
			})
		}
		acceptance.RejectInserts(pg, "53100")
		messageID := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		waitForAlert("is rejecting writes")
		pg.Kill()
		waitForAlert("is not responding")
		pg.Start()
		pg.ExecSQL(pgtest.DropTriggerSQL("refuse"))
		n.WaitForStatus(messageID, "stored")
		must(t, "stop", n.Stop())
	})
}

// TestDatabaseFaultsLoseNoMessages breaks the database in many ways while messages are arriving.
// Every message is still accepted, and is stored exactly once and unchanged after the database has
// recovered.
func TestDatabaseFaultsLoseNoMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withBufferCapacity(200))
		ledger := appliancetest.NewSubmissionLedger()
		storeStatusIs := func(status string) func() bool {
			return func() bool {
				code, r := acceptance.GetReadiness(t, n)
				return code == http.StatusOK && r.Checks["store"].Status == status
			}
		}
		tableRenamer := func(from, to string) func() {
			return func() { pg.ExecSQL("ALTER TABLE " + from + " RENAME TO " + to) }
		}
		for i, fault := range []struct {
			name              string
			injectFault, heal func()
		}{
			{"killed", pg.Kill, pg.Start},
			{"paused", func() { pg.Pause() }, pg.Resume},
			{"out of connections", func() { exhaustConnections(pg) }, func() {
				pg.ExecSQL("ALTER ROLE forebay CONNECTION LIMIT -1")
			}},
			{"read-only, as after a failover", func() {
				alterSystemAndReload(pg, "SET default_transaction_read_only = on")
			}, func() { alterSystemAndReload(pg, "RESET default_transaction_read_only") }},
			{"its disk is full", func() { acceptance.RejectInserts(pg, "53100") }, func() {
				pg.ExecSQL(pgtest.DropTriggerSQL("refuse"))
			}},
			{"table renamed by its operator", tableRenamer("messages", "elsewhere"),
				tableRenamer("elsewhere", "messages")},
		} {
			t.Logf("fault: %s", fault.name)
			acceptance.RunLoadDuring(ledger, n.Target(), testenv.IterationCount(1, 4),
				fmt.Sprintf("fault-%d-", i), 1, func() {
					appliancetest.Eventually(t, time.Minute, "the store is up", storeStatusIs("ok"))
					fault.injectFault()
					appliancetest.Eventually(t, time.Minute, "/readyz is 200, and degraded by the store",
						storeStatusIs("degraded"))
					acceptedBefore := ledger.Count("202")
					appliancetest.Eventually(t, time.Minute, "messages are accepted meanwhile", func() bool {
						return ledger.Count("202") > acceptedBefore+50
					})
					must(t, "look up while the database is down",
						ledger.CheckMessageLookups(n.Target(), submitWhileDatabaseIsDown(t, n, ledger, i), ""))
					fault.heal()
					appliancetest.Eventually(t, time.Minute, "the store is up again", storeStatusIs("ok"))
				})
		}
		must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
		must(t, "look up all messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
		must(t, "compare the database with what was sent", ledger.CheckRows(appliancetest.PostgresRows(t, pg.URL())))
		t.Log(ledger.Summary())
	})
}

// exhaustConnections terminates the node's database connections and makes the server reject new
// ones with "too many connections" (SQLSTATE 53300).
func exhaustConnections(pg *pgtest.Postgres) {
	pg.ExecSQL("ALTER ROLE forebay CONNECTION LIMIT 0")
	pg.ExecSQL("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'forebay'")
}

// alterSystemAndReload runs ALTER SYSTEM with the given setting. Depending on the setting,
// PostgreSQL becomes either read-only, as after a failover, or writable again.
func alterSystemAndReload(pg *pgtest.Postgres, setting string) {
	pg.ExecSQL("ALTER SYSTEM " + setting)
	pg.ExecSQL("SELECT pg_reload_conf()")
}

func withBufferCapacity(n int) appliancetest.Option {
	return func(c *config.Config) { c.Buffer.PrefetchCapacity, c.Buffer.BackpressureThreshold = n, n*8/10 }
}

// submitWhileDatabaseIsDown submits new messages and returns a map from message ID to client_ref.
// No message can move from the WAL to the database during the outage, so these messages are certain
// to be in the WAL.
func submitWhileDatabaseIsDown(
	t *testing.T, n *appliancetest.Node, ledger *appliancetest.SubmissionLedger, round int,
) map[string]string {
	t.Helper()
	ackedRefsByID := map[string]string{}
	for i := range 20 {
		ref := fmt.Sprintf("waiting-%d-%d", round, i)
		a := ledger.Submit(n.Target(),
			appliancetest.Submission{ClientRef: ref, Priority: message.Priority(i % message.NumPriorities), Body: "w"})
		if a.StatusCode != http.StatusAccepted {
			t.Fatalf("submit while the database is down: %+v", a)
		}
		ackedRefsByID[a.ID] = ref
	}
	return ackedRefsByID
}

// TestRejectedRowIsQuarantined makes the database reject one row because of the row's content. That
// row must be quarantined (stored as failed, without its content). The other rows must be
// unaffected, and the client must see why its message failed.
func TestRejectedRowIsQuarantined(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		if status, a := n.Submit(`{"channel":"archive","body":"first"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, a)
		}
		pg.ExecSQL("ALTER TABLE messages ADD CONSTRAINT no_poison CHECK (body <> 'poison')")
		ledger := appliancetest.NewSubmissionLedger()
		var poisonedRefs []string
		for i := range 300 {
			s := appliancetest.Submission{
				ClientRef: fmt.Sprint("row-", i), Priority: message.Priority(i % message.NumPriorities),
				Body: fmt.Sprint("body ", i),
			}
			if i%50 == 25 {
				_, a := n.Submit(fmt.Sprintf(`{"channel":"archive","body":"poison","client_ref":"poison-%d"}`, i))
				poisonedRefs = append(poisonedRefs, a.ID)
			}
			if a := ledger.Submit(n.Target(), s); a.StatusCode != http.StatusAccepted {
				t.Fatalf("%+v", a)
			}
		}
		appliancetest.WaitUntilDrained(t, n.Admin)
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
		must(t, "look up the valid messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
		for _, id := range poisonedRefs {
			var v struct {
				Status string
				Final  bool
				Error  struct{ Code, Category, Message string }
			}
			status, err := n.Target().Get("/v1/messages/"+id, &v)
			if err != nil || status != http.StatusOK || v.Status != "failed" || !v.Final ||
				v.Error.Code != "store_refused" || v.Error.Category != "store" {
				t.Errorf("rejected message: got %d %+v, %v; want failed with store_refused", status, v, err)
			}
			if strings.Contains(v.Error.Message, "no_poison") {
				t.Errorf("the response reveals a database constraint: %q", v.Error.Message)
			}
		}
		status, a := n.Submit(`{"channel":"archive","body":"poison"}`, "Prefer", "wait=30")
		if status != http.StatusCreated || a.Status != "failed" {
			t.Errorf("Prefer: wait for a rejected row: got %d %+v, want 201 failed", status, a)
		}
	})
}

// TestProperty09_RequestsWaitForFreeConnection runs more concurrent clients than the database pool
// has connections. For any pool size, requests must wait for a free connection, and no request may
// fail.
func TestProperty09_RequestsWaitForFreeConnection(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			poolSize := rapid.IntRange(1, 3).Draw(rt, "connections")
			callers := rapid.IntRange(10, 60).Draw(rt, "callers")
			n := appliancetest.Start(t, appliancetest.WithPostgres(pg.NewDatabase()),
				func(c *config.Config) { c.Database.MinPoolSize, c.Database.MaxPoolSize = 1, poolSize })
			defer n.Stop()
			var callersDone sync.WaitGroup
			failures := make(chan string, 3*callers)
			for i := range callers {
				callersDone.Go(func() {
					a := appliancetest.NewSubmissionLedger().Submit(n.Target(),
						appliancetest.Submission{ClientRef: fmt.Sprint("call-", i), Body: "b", WaitSeconds: 30})
					if a.StatusCode != http.StatusCreated {
						failures <- fmt.Sprintf("submit: %+v", a)
					}
					for _, path := range []string{"/v1/messages?limit=100", "/v1/messages/" + a.ID} {
						var v any
						status, err := n.Target().Get(path, &v)
						if err != nil || status != http.StatusOK {
							failures <- fmt.Sprintf("GET %s: %d %v %v", path, status, v, err)
						}
					}
				})
			}
			callersDone.Wait()
			close(failures)
			for f := range failures {
				rt.Error(f)
			}
		})
	})
}

// TestProperty16_ResponseDoesNotWaitForTheDatabase submits messages while the database is
// unresponsive. The node must acknowledge them before the database recovers.
func TestProperty16_ResponseDoesNotWaitForTheDatabase(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), withBufferCapacity(100))
		if status, a := n.Submit(`{"channel":"archive","body":"first"}`, "Prefer",
			"wait=30"); status != http.StatusCreated {
			t.Fatalf("%d %+v", status, a)
		}
		ledger, round := appliancetest.NewSubmissionLedger(), 0
		testenv.CheckProperty(sim.TB(t), func(rt *rapid.T) {
			round++
			submissions := drawSubmissions(rt, fmt.Sprintf("p%d-", round), 50, 300, 20_000)
			pg.Pause()
			defer pg.Resume()
			acceptance.SendAll(ledger, n.Target(), submissions, 8)
			if err := acceptance.CheckOutcomes(ledger, "202"); err != nil {
				rt.Fatal(err)
			}
		})
		appliancetest.WaitUntilDrained(t, n.Admin)
		verification, err := n.Admin.Verify(context.Background(), time.Time{})
		if err != nil || verification.MissingCount != 0 ||
			verification.StoredCount != uint64(1+len(ledger.AckedRefsByID())) {
			t.Fatalf("verify: %+v %v", verification, err)
		}
		must(t, "look up all messages", ledger.CheckMessageLookups(n.Target(), ledger.AckedRefsByID(), "stored"))
		t.Log(ledger.Summary())
	})
}

// drawSubmissions draws between minCount and maxCount messages with bodies of up to maxSize
// characters.
func drawSubmissions(rt *rapid.T, prefix string, minCount, maxCount, maxSize int) []appliancetest.Submission {
	return rapid.Custom(func(rt *rapid.T) []appliancetest.Submission {
		seed := rapid.Uint64().Draw(rt, "seed")
		sizes := rapid.SliceOfN(rapid.OneOf(rapid.IntRange(1, 300), rapid.IntRange(1, maxSize)), minCount, maxCount).
			Draw(rt, "sizes")
		// The value NumPriorities tells MakeSubmissions to give each message a random priority.
		priority := rapid.SampledFrom([]int{message.NumPriorities, 0, 1, 2, 3}).Draw(rt, "priority")
		return acceptance.MakeSubmissions(prefix, seed, sizes, priority)
	}).Draw(rt, "submissions")
}

// TestVerifyFindsNothingMissingAfterSwitchToDatabase checks that messages in the embedded store do
// not count as missing after a switch to PostgreSQL. With either store, verifying an unknown node
// is an error.
func TestVerifyFindsNothingMissingAfterSwitchToDatabase(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithEmbeddedStore)
		wantUnknownNodeError := func() {
			t.Helper()
			a, err := admin.Call[recovery.VerificationResult](t.Context(), n.Admin.Client, "GET /verify?node=9", nil)
			if !problem.Is(err, problem.NotFound) || !strings.Contains(err.Error(), "node 9 is not a member") {
				t.Errorf("verify an unknown node: got %+v, %v; want not_found", a, err)
			}
		}
		wantUnknownNodeError()
		for range 20 {
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
		}
		must(t, "stop", n.Stop())
		c := n.StartupConfig()
		appliancetest.WithPostgres(pgtest.StartPostgres(t).URL())(&c)
		n = appliancetest.StartWithConfig(t, c)
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
		verification, err := n.Admin.Verify(t.Context(), time.Time{})
		if err != nil || verification.AcceptedCount != 21 || verification.MissingCount != 0 ||
			verification.StoredCount != 21 || verification.FinalStatusCount != 21 {
			t.Errorf("verify: got %+v, %v; want the messages from before and after the switch", verification, err)
		}
		wantUnknownNodeError()
	})
}
