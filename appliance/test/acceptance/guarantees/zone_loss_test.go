package guarantees

import (
	"os"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
)

// TestMessagesOutlastTheirNodeAndThePrimary loses node 1 with its disk, and then the primary, whose
// standby has none of the node's messages. Only their replicas on node 2 are left.
func TestMessagesOutlastTheirNodeAndThePrimary(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for name, test := range map[string]struct {
		// isStoredByFollower means that the node is lost before it can store the messages.
		isStoredByFollower bool
		beforeFailover     func(c *appliancetest.Cluster)
	}{
		"together":           {beforeFailover: func(*appliancetest.Cluster) {}},
		"one after another":  {beforeFailover: waitForTakeover},
		"stored by follower": {isStoredByFollower: true, beforeFailover: waitForTakeover},
		"follower restarts": {beforeFailover: func(c *appliancetest.Cluster) {
			c.Kill(2)
			c.StartWithoutWaiting(2)
		}},
		"node is replaced": {beforeFailover: func(c *appliancetest.Cluster) { c.Start(1) }},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg := pgtest.StartPostgres(t)
				c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()))
				standby := pg.StartStandby()
				pg.DetachStandby(standby)

				if test.isStoredByFollower {
					pg.Stop(pgtest.StopFast)
				}
				var ids []string
				for range 30 {
					ids = append(ids, c.Nodes[1].MustSubmit(map[string]any{"channel": "archive", "body": "b"}))
				}
				time.Sleep(2 * time.Second)

				dataDir := c.Nodes[1].DataDir()
				c.Kill(1)
				must(t, "erase the disk", os.RemoveAll(dataDir))
				if test.isStoredByFollower {
					pg.Start()
				}
				test.beforeFailover(c)

				countStored := func(database *pgtest.Postgres) int {
					isOther := func(r appliancetest.Row) bool { return !slices.Contains(ids, r.ID) }
					return len(slices.DeleteFunc(appliancetest.PostgresRows(t, database.URL()), isOther))
				}
				if primary, lagging := countStored(pg), countStored(standby); primary != len(ids) || lagging != 0 {
					t.Fatalf("the primary has %d messages and the standby %d, want all and none", primary, lagging)
				}
				pg.FailOver(standby)

				// The follower first gives a reachable node the time to store its own messages.
				appliancetest.EventuallyWithSlowPolling(t, 2*failover.Target, "the new primary has all messages",
					func() bool { return countStored(pg) == len(ids) })
				status, err := c.Nodes[2].Admin.Status(t.Context())
				must(t, "read the status", err)
				if status.Store.LostCommitsSince.IsZero() {
					t.Error("the follower does not report the lost commits")
				}
			})
		})
	}
}

func waitForTakeover(*appliancetest.Cluster) { time.Sleep(failover.Target) }
