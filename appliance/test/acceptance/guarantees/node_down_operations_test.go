package guarantees

import (
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

func submitForTomorrow(n *appliancetest.Node) string {
	return n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b",
		"send_at": time.Now().Add(24 * time.Hour)})
}

// The dead node leaves one message in its queue, and one in its WAL. The request counts only
// what the other nodes have taken over by then, and they cancel the rest later.
func TestAccountCancellationCoversMessagesOfDeadNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()))
		n := c.Nodes[2]
		ids := []string{submitForTomorrow(n), submitForTomorrow(c.Nodes[3])}
		n.WaitForStatus(ids[1], "scheduled")
		pg.Stop(pgtest.StopFast)
		ids = append(ids, submitForTomorrow(c.Nodes[3]))
		c.Kill(3)
		pg.Start()
		time.Sleep(2 * time.Second)
		c.Nodes[1].WaitForStore()
		n.WaitForStore()
		resp, err := n.Admin.CancelAccountMessages(t.Context(), "acme")
		canceledCount := 0
		for _, id := range ids {
			if n.GetMessage(id).Status == "canceled" {
				canceledCount++
			}
		}
		if err != nil || canceledCount == 0 || resp.Canceled != canceledCount ||
			!strings.Contains(resp.Warning, "[3]") {
			t.Errorf("got %+v, %v; want %d canceled and a warning about node 3", resp, err, canceledCount)
		}

		time.Sleep(time.Minute)
		for _, id := range ids {
			if v := n.GetMessage(id); v.Status != "canceled" {
				t.Errorf("%s is %s, want canceled", id, v.Status)
			}
		}
	})
}

// The cut-off node still reaches the database and keeps its queue, so no node can act for it.
func TestOperationsThatNeedUnreachableNodeSayWhatTheyDid(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		for _, n := range c.Nodes {
			n.WaitForStatus(submitForTomorrow(n), "scheduled")
		}
		other := *c.Nodes[1]
		other.APIKey = appliancetest.EnsureAccount(t, other.Admin, "other", "development")
		c.WaitForAPIKey(other.APIKey)
		for range 2 {
			other.WaitForStatus(other.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
		}
		for _, node := range []uint16{1, 2} {
			sim.NetworkOf(t).Partition(appliancetest.HostName(node), appliancetest.HostName(3))
		}
		defer sim.NetworkOf(t).Heal()
		operator, start := c.Nodes[1].Admin, time.Now()
		check := func(err error, want string, limit time.Duration) {
			t.Helper()
			if err == nil || !strings.Contains(err.Error(), want) ||
				!strings.Contains(err.Error(), "node 3 is unreachable") || time.Since(start) > limit {
				t.Errorf("got %v after %v, want %q and the node within %v", err, time.Since(start), want, limit)
			}
			start = time.Now()
		}
		_, err := admin.Call[erasure.Response](t.Context(), operator.Client, "POST /erasures",
			erasure.DataSubject{Account: "other"})
		check(err, "2 messages were erased", 10*time.Second)
		resp, err := operator.CancelAccountMessages(t.Context(), "acme")
		if err != nil || resp.Canceled != 2 || !strings.Contains(resp.Warning, "[3]. A node that is only cut off") {
			t.Errorf("got %+v, %v; want 2 canceled, and a warning that node 3 may keep sending", resp, err)
		}
		start = time.Now()
		check(operator.DeleteAccount(t.Context(), "acme", "cancel"), "is suspended", 10*time.Second)
	})
}
