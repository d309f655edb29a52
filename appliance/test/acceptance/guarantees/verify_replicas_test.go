package guarantees

import (
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

// Node 1 loses its disk and is replaced. Its follower, node 2, has two of its messages, but cannot
// store them yet. They leave a gap in the sequence numbers in the database.
func TestVerifyDoesNotReportReplicatedMessagesAsMissing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()))
		pg.ExecSQL(`CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
			$$ BEGIN RAISE 'refused' USING ERRCODE = '22000'; END $$;
			CREATE TRIGGER refuse BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.seq IN (2, 3))
			EXECUTE FUNCTION refuse()`)
		for range 4 {
			c.Nodes[1].MustSubmit(map[string]any{"channel": "archive", "body": "b"})
			time.Sleep(time.Second)
		}
		c.Kill(1)
		c.Configure(1, func(cfg *config.Config) { cfg.DataDir = t.TempDir() })
		c.Start(1)
		n := c.Nodes[1]
		n.WaitForStore()
		r, err := n.Admin.Verify(t.Context(), time.Time{})
		if err != nil || r.StoredCount != 2 || r.PendingCount != 2 || r.MissingCount != 0 || r.NodeErrors != nil {
			t.Errorf("got %+v and the error %v, want 2 stored and 2 waiting", r, err)
		}

		c.Kill(2)
		c.Kill(3) // node 2 may have passed the replicas on
		_, err = admin.Call[any](t.Context(), n.Admin.Client, "POST /verify/write-off", nil)
		if !problem.Is(err, problem.ConfirmationRequired) || !strings.Contains(err.Error(), "may still have them") {
			t.Errorf("write off: got the error %v, want a warning about the other nodes", err)
		}
	})
}
