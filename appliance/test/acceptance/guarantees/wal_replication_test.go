package guarantees

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
)

// TestWALReplicaSurvivesLossOfNode destroys a node and its disk while the database is down. With
// buffer.replicas set to 1, the node's messages are lost. With buffer.replicas set to 2:
//
//   - The other nodes can look up the lost node's messages, and later store them.
//   - A replacement machine reuses none of the lost node's sequence numbers.
//   - If `forebay drain` is run on the node that holds the replica, the command reports that the
//     data on that node is still needed.
func TestWALReplicaSurvivesLossOfNode(t *testing.T) {
	t.Parallel()
	for replicas, wantSurvival := range map[int]bool{2: true, 1: false} {
		t.Run(fmt.Sprint("replicas=", replicas), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg := pgtest.StartPostgres(t)
				url := pg.URL()
				c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(url), func(c *config.Config) {
					c.Buffer.Replicas = replicas
				})
				lostNode := c.Nodes[1]
				pg.Stop(pgtest.StopFast)
				var ids []string
				for range 50 {
					a := lostNode.Target().Send("", map[string]any{"channel": "archive", "body": "b"}, nil)
					if a.StatusCode != http.StatusAccepted || wantSurvival && a.Unreplicated {
						t.Fatalf("submit: got %+v, want it accepted with %d replicas", a, replicas)
					}
					ids = append(ids, a.ID)
				}
				c.Kill(1)
				must(t, "erase the disk", os.RemoveAll(lostNode.DataDir()))
				for _, id := range ids {
					if wantSurvival {
						c.Nodes[3].MustGet("/v1/messages/" + id)
					} else if status, text := c.Nodes[3].Request(http.MethodGet, "/v1/messages/"+id,
						""); status == http.StatusOK {
						t.Fatalf("an unreplicated message of the lost node was found: %s", text)
					}
				}
				if !wantSurvival {
					return
				}
				var replicaOwners []uint16
				for _, nodeID := range []uint16{2, 3} {
					report, err := c.Nodes[nodeID].Admin.DrainAndWait(t.Context())
					must(t, "drain", err)
					replicaOwners = append(replicaOwners, report.UnreachableWALOwnerNode)
					c.Stop(nodeID)
					c.StartWithoutWaiting(nodeID)
				}
				if !slices.Contains(replicaOwners, 1) {
					t.Errorf("the drained nodes have replicas of nodes %v, want node 1", replicaOwners)
				}
				pg.Start()
				var rows []appliancetest.Row
				allStored := func() bool {
					rows = appliancetest.PostgresRows(t, url)
					return !slices.ContainsFunc(ids, func(id string) bool {
						return !slices.ContainsFunc(rows, func(r appliancetest.Row) bool { return r.ID == id })
					})
				}
				appliancetest.EventuallyWithSlowPolling(t, time.Minute,
					"the database has the lost node's messages", allStored)
				c.Start(1)
				ids = append(ids, c.Nodes[1].MustSubmit(map[string]any{"channel": "archive", "body": "b"}))
				appliancetest.EventuallyWithSlowPolling(t, time.Minute,
					"the database has the new message, too", allStored)
				idsBySeq := map[string]string{}
				for _, r := range rows {
					if otherID := idsBySeq[fmt.Sprint(r.Seq)]; otherID != "" && slices.Contains(ids, otherID) &&
						slices.Contains(ids, r.ID) {
						t.Errorf("sequence number %d is used by both %s and %s", r.Seq, otherID, r.ID)
					}
					idsBySeq[fmt.Sprint(r.Seq)] = r.ID
				}
				appliancetest.CheckNoMessagesMissing(t, c.Nodes[1].Admin)
			})
		})
	}
}

// TestWALRestoresMessagesLostInFailover promotes a PostgreSQL standby that lags behind. The
// messages that the standby lacks must be stored again from the WAL.
func TestWALRestoresMessagesLostInFailover(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		primary := pgtest.StartPostgres(t)
		standby := primary.StartStandby()
		n := appliancetest.Start(t, appliancetest.WithPostgres(primary.MultiHostURL(standby)))
		send := func() string {
			id := n.Target().TrySubmitAndWaitUntilStored(map[string]any{"channel": "archive", "body": "b"})
			if id == "" {
				t.Fatal("the message was not stored")
			}
			return id
		}
		send()
		primary.DetachStandby(standby)
		var ids []string
		appliancetest.Eventually(t, time.Minute, "the standby lags behind", func() bool {
			ids = append(ids, send())
			return len(appliancetest.PostgresRows(t, standby.URL()))+20 < len(ids)
		})
		primary.Kill()
		standby.Promote()
		appliancetest.EventuallyWithSlowPolling(t, failover.Target, "the new primary has all messages", func() bool {
			rows := appliancetest.PostgresRows(t, standby.URL())
			return !slices.ContainsFunc(ids, func(id string) bool {
				return !slices.ContainsFunc(rows, func(r appliancetest.Row) bool { return r.ID == id })
			})
		})
		appliancetest.CheckNoMessagesMissing(t, n.Admin)
	})
}
