package guarantees

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// While under load, a node is stopped gracefully and replaced, several times in a row. Each
// replacement has the same node ID and an empty data directory, and adopts the database. In the
// end, the database must have every accepted message.
func TestPlannedNodeReplacementLosesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, ledger := pgtest.StartPostgres(t), appliancetest.NewSubmissionLedger()
		for machine := range 3 {
			n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
			if machine > 0 {
				acceptance.AdoptDatabase(t, n)
			}
			before := ledger.Count("202")
			acceptance.RunLoadDuring(ledger, n.Target(), 20, fmt.Sprintf("m%d-", machine), uint64(machine), func() {
				appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool {
					return ledger.Count("202") > before+testenv.IterationCount(100, 300)
				})
				must(t, "stop", n.Stop())
			})
			must(t, "compare the database with the accepted messages",
				ledger.CheckRows(appliancetest.PostgresRows(t, pg.URL())))
		}
	})
}

// A node is mistakenly configured with another cluster's database. The node must keep accepted
// messages in its WAL, raise an alert and leave the database unchanged. After an operator runs
// `forebay database adopt` on that node, the node owns the database, and the previous owner must be
// locked out.
func TestDatabaseOfAnotherClusterIsUnusedUntilAdopted(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		ownerNode := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), appliancetest.WithWebhooks)
		scheduledID := ownerNode.MustSubmit(map[string]any{
			"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b", "send_at": time.Now().Add(time.Hour),
		})
		ownerNode.WaitForStatus(scheduledID, "scheduled")
		foreignNode := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
		awaitOwnershipAlert := func(n *appliancetest.Node) {
			t.Helper()
			appliancetest.EventuallyWithSlowPolling(t, time.Minute,
				"an alert reports the ownership conflict and the command that resolves it", func() bool {
					s, err := n.Admin.Status(t.Context())
					return err == nil && s.Health == admin.StatusDegraded &&
						slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
							return a.Name == "messages_waiting" &&
								strings.Contains(a.Summary, "belongs to another cluster") &&
								strings.Contains(a.Summary, "forebay database adopt")
						})
				})
		}
		awaitOwnershipAlert(foreignNode)
		id := foreignNode.MustSubmit(map[string]any{"channel": "archive", "body": "kept"})
		if rows := appliancetest.PostgresRows(t, pg.URL()); len(rows) != 1 || rows[0].ID != scheduledID {
			t.Errorf("the database has %+v, want only the owner's message", rows)
		}
		must(t, "adopt the database", foreignNode.Admin.TakeDatabaseOwnership(t.Context()))
		foreignNode.WaitForStatus(id, "stored")
		// Stop the foreign node before its next automatic verification. That verification would
		// spend seconds checking the sequence numbers of the database's previous owner.
		must(t, "stop", foreignNode.Stop())
		awaitOwnershipAlert(ownerNode)
	})
}

// The database restarts before the adoption. Only the owner's clean shutdown then shows that it has
// every outcome, so that delivery need not pause.
func TestNodeThatHasLostItsVolumeSaysSo(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for name, hasCrashed := range map[string]bool{"clean stop": false, "crash": true} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg := pgtest.StartPostgres(t)
				replaceWithEmptyNode := func(old *appliancetest.Node) *appliancetest.Node {
					if hasCrashed {
						old.Kill()
					} else {
						must(t, "stop", old.Stop())
					}
					n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
					time.Sleep(10 * time.Second)
					s, err := n.Admin.Status(t.Context())
					if err != nil || s.Health != admin.StatusDegraded ||
						!strings.Contains(s.Store.DownReason, "lost its data directory") {
						t.Fatalf("the empty node is %s, with the store %+v (%v)",
							s.Health, s.Store, err)
					}
					return n
				}
				owner := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()))
				must(t, "stop", replaceWithEmptyNode(owner).Stop())

				// With its volume, the node needs no adoption.
				n := replaceWithEmptyNode(appliancetest.StartWithConfig(t, owner.StartupConfig()))
				pg.Stop(pgtest.StopFast)
				pg.Start()
				acceptance.AdoptDatabase(t, n)
				time.Sleep(5 * time.Second)
				s, err := n.Admin.Status(t.Context())
				if err != nil || s.Store.DeliveryPaused != hasCrashed {
					t.Errorf("got %+v (%v), want a pause only after a crash", s.Store, err)
				}
			})
		})
	}
}
