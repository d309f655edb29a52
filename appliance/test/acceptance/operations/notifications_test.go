package operations

import (
	"slices"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

func withAlertReceiver(r *acceptance.AlertReceiver) func(*config.Config) {
	return func(c *config.Config) {
		c.Alerts.WebhookURL = message.Secret(r.URL)
		c.Alerts.Silenced = []string{"database_unsafe"} // the tests' PostgreSQL does not sync
	}
}

// wantNotifications waits until the last node's turn to send has passed, and checks what has arrived
// since the last call. want must be sorted.
func wantNotifications(t *testing.T, r *acceptance.AlertReceiver, situation string, want ...string) {
	t.Helper()
	time.Sleep(100 * time.Second)
	if got := slices.Sorted(slices.Values(r.Take())); !slices.Equal(got, want) {
		t.Errorf("%s: got the notifications %q, want %q", situation, got, want)
	}
}

func TestClusterNotifiesOnceAndOnlyOfLastingFaults(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), acceptance.NewAlertReceiver(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()),
			withAlertReceiver(r))
		for _, node := range []uint16{1, 2, 3} {
			c.Stop(node)
			time.Sleep(20 * time.Second)
			c.Start(node)
		}
		pg.Kill()
		time.Sleep(20 * time.Second)
		pg.Start()
		wantNotifications(t, r, "a start, restarts and a short outage of the database")

		pg.Kill()
		c.Nodes[2].MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		wantNotifications(t, r, "the database is down", "alert.firing messages_waiting")
		pg.Start()
		wantNotifications(t, r, "the database is back", "alert.resolved messages_waiting")

		c.Stop(1)
		wantNotifications(t, r, "a node is down", "alert.firing cluster_degraded")
		c.Start(1)
		wantNotifications(t, r, "the node is back", "alert.resolved cluster_degraded")

		c.Stop(1)
		c.Stop(2)
		wantNotifications(t, r, "two nodes are down", "alert.firing cluster_degraded",
			"alert.firing cluster_degraded", "alert.firing raft_no_leader")
	})
}

// The health check and the inserts succeed, so only the dispatcher knows that delivery has stopped.
func TestOperatorIsNotifiedIfOutcomesCannotBeStored(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), acceptance.NewAlertReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()),
			appliancetest.WithWebhooks, withAlertReceiver(r))
		webhook := map[string]any{
			"channel": "webhook", "to": appliancetest.NewWebhookReceiver(t).URL, "body": "b"}
		n.WaitForStatus(n.MustSubmit(webhook), "delivered")
		pg.ExecSQL(`CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
			$$ BEGIN RAISE 'permission denied' USING ERRCODE = '42501'; END $$`)
		pg.ExecSQL("CREATE TRIGGER refuse BEFORE DELETE ON deliveries " +
			"FOR EACH ROW EXECUTE FUNCTION refuse()")
		n.MustSubmit(webhook)
		wantNotifications(t, r, "outcomes are rejected", "alert.firing messages_waiting")
		wantAlertSummary(t, n.Admin, "messages_waiting", "cannot be written to the store")
		pg.ExecSQL("DROP FUNCTION refuse CASCADE")
		wantNotifications(t, r, "outcomes are stored", "alert.resolved messages_waiting")
	})
}
