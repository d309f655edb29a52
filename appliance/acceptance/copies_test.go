package acceptance

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/sink/sinktest"
)

// TestMachineLostWithItsLog: while the database is down, a node is lost with its disk. With two copies, the others know what it
// had accepted, and the database gets that; a new machine uses none of its numbers again. With one copy it is lost. Who has the
// copies is needed until then, and a drain says so.
func TestMachineLostWithItsLog(t *testing.T) {
	t.Parallel()
	for copies, survives := range map[int]bool{2: true, 1: false} {
		t.Run(fmt.Sprint("copies=", copies), func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				pg := sinktest.StartPostgres(t)
				url := pg.URL()
				c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(url), func(c *config.Config) { c.Buffer.Replicas = copies })
				lost := c.Nodes[1]
				pg.Stop(sinktest.StopFast)
				var ids []string
				for range 50 {
					a := lost.Target().Send("", map[string]any{"channel": "archive", "body": "b"}, nil)
					if a.StatusCode != http.StatusAccepted || survives && a.Unreplicated {
						t.Fatalf("submit: %+v, want it accepted with %d copies", a, copies)
					}
					ids = append(ids, a.ID)
				}
				c.Kill(1)
				must(t, "lose the disk", os.RemoveAll(lost.DataDir()))
				for _, id := range ids {
					if survives {
						c.Nodes[3].MustGet("/v1/messages/" + id)
					} else if status, text := c.Nodes[3].Request(http.MethodGet, "/v1/messages/"+id, ""); status == http.StatusOK {
						t.Fatalf("a message of which there was no copy is found: %s", text)
					}
				}
				if !survives {
					return
				}
				var copiesOf []uint16
				for _, number := range []uint16{2, 3} {
					left, err := c.Nodes[number].Admin.DrainAndWait(t.Context())
					must(t, "drain", err)
					copiesOf = append(copiesOf, left.ReplicasOfNode)
					c.Stop(number)
					c.Launch(number)
				}
				if !slices.Contains(copiesOf, 1) {
					t.Errorf("the drained nodes have copies of the nodes %v, want of node 1", copiesOf)
				}
				pg.Start()
				var rows []appliancetest.Row
				allStored := func() bool {
					rows = appliancetest.PostgresRows(t, url)
					return !slices.ContainsFunc(ids, func(id string) bool {
						return !slices.ContainsFunc(rows, func(r appliancetest.Row) bool { return r.ID == id })
					})
				}
				time.Sleep(time.Minute) // a follower stores its replica when the owner has been silent for so long
				appliancetest.EventuallySlow(t, time.Minute, "the database has the lost node's messages", allStored)
				c.Start(1)
				ids = append(ids, c.Nodes[1].MustSubmit(map[string]any{"channel": "archive", "body": "b"}))
				appliancetest.EventuallySlow(t, time.Minute, "the database has the new message, too", allStored)
				numbers := map[string]string{}
				for _, r := range rows {
					if of := numbers[fmt.Sprint(r.Seq)]; of != "" && slices.Contains(ids, of) && slices.Contains(ids, r.ID) {
						t.Errorf("number %d stands for %s and %s", r.Seq, of, r.ID)
					}
					numbers[fmt.Sprint(r.Seq)] = r.ID
				}
				appliancetest.CheckNoneMissing(t, c.Nodes[1].Admin)
			})
		})
	}
}

// TestDatabaseLosesWhatItHad: a standby takes over that has not followed for a while. It gets from the log what it lacks.
func TestDatabaseLosesWhatItHad(t *testing.T) {
	simulate(t, func(t *testing.T) {
		primary := sinktest.StartPostgres(t)
		standby := primary.StartStandby()
		n := appliancetest.Start(t, appliancetest.WithPostgres(primary.MultiHostURL(standby)))
		send := func() string {
			id := n.Target().TrySubmitStored(map[string]any{"channel": "archive", "body": "b"})
			if id == "" {
				t.Fatal("a message is not stored")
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
		appliancetest.EventuallySlow(t, 3*time.Minute, "the new primary has all that the old one had", func() bool {
			rows := appliancetest.PostgresRows(t, standby.URL())
			return !slices.ContainsFunc(ids, func(id string) bool {
				return !slices.ContainsFunc(rows, func(r appliancetest.Row) bool { return r.ID == id })
			})
		})
		appliancetest.CheckNoneMissing(t, n.Admin)
	})
}
