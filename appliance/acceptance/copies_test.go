package acceptance

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/appliancetest"
	"forebay/appliance/recovery"
	"forebay/sink/sinktest"
)

// TestMachineLostWithItsLog: while the database is down, a node is lost with its disk. With two copies, the others know what it
// had accepted, and the database gets that; a new machine uses none of its numbers again. With one copy it is lost. Who has the
// copies is needed until then, and a drain says so.
func TestMachineLostWithItsLog(t *testing.T) {
	t.Parallel()
	for copies, survives := range map[string]bool{"2": true, "1": false} {
		t.Run("copies="+copies, func(t *testing.T) {
			t.Parallel()
			pg := sinktest.StartPostgres(t)
			url := pg.URL()
			nodes := threeWithDatabase(t, [3]string{url, url, url}, "FOREBAY_BUFFER_COPIES="+copies)
			lost, left := nodes[0], nodes[2]
			pg.Stop(sinktest.Fast)
			var ids []string
			appliancetest.Eventually(t, time.Minute, "fifty messages are accepted", func() bool {
				a := lost.Target().Send("", map[string]any{"channel": "store", "body": "b"}, nil)
				if a.Status == http.StatusAccepted && (!a.Alone || !survives) { // if the holder is slow, the answer says so
					ids = append(ids, a.ID)
				}
				return len(ids) == 50
			})
			lost.Kill()
			must(t, "lose the disk", os.RemoveAll(lost.Dir))
			for _, id := range ids {
				if survives {
					left.AsNode().Look("/v1/messages/" + id)
				} else if status, text := left.AsNode().Ask(http.MethodGet, "/v1/messages/"+id, ""); status == http.StatusOK {
					t.Fatalf("a message of which there was no copy is found: %s", text)
				}
			}
			if !survives {
				return
			}
			var drained []byte
			for _, p := range nodes[1:] {
				out, _ := p.Command("drain", "--wait").CombinedOutput()
				drained = append(drained, out...)
				must(t, "stop", p.Wait())
				p.Spawn()
			}
			if !strings.Contains(string(drained), "node 1 is silent, and copies of its messages are left here") {
				t.Errorf("the others are drained, and say:\n%s", drained)
			}
			pg.Start()
			appliancetest.Eventually(t, time.Minute, "another node audits the lost one", func() bool {
				var a recovery.Audit
				out, err := left.Command("audit", "--node", "1", "--output", "json").Output()
				return err == nil && json.Unmarshal(out, &a) == nil && a.Node == 1 && a.Accepted >= uint64(len(ids)) && a.Missing == 0
			})
			lost.Spawn()
			lost.AwaitReady(time.Minute)
			ids = append(ids, lost.Target().Try(map[string]any{"channel": "store", "body": "b"}))
			var rows []appliancetest.Row
			appliancetest.Eventually(t, 3*time.Minute, "the database has all that was accepted", func() bool {
				rows = appliancetest.PostgresRows(t, url)
				return !slices.ContainsFunc(ids, func(id string) bool {
					return !slices.ContainsFunc(rows, func(r appliancetest.Row) bool { return r.ID == id })
				})
			})
			numbers := map[string]string{}
			for _, r := range rows {
				if of := numbers[fmt.Sprint(r.Seq)]; of != "" && slices.Contains(ids, of) && slices.Contains(ids, r.ID) {
					t.Errorf("number %d stands for %s and %s", r.Seq, of, r.ID)
				}
				numbers[fmt.Sprint(r.Seq)] = r.ID
			}
			commandAudit(t, lost)
		})
	}
}

// TestDatabaseLosesWhatItHad: a standby takes over that has not followed for a while. It gets from the log what it lacks.
func TestDatabaseLosesWhatItHad(t *testing.T) {
	t.Parallel()
	primary := sinktest.StartPostgres(t)
	standby := primary.Standby()
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_DATABASE_URL="+primary.URLOfBoth(standby))
	send := func() string {
		id := p.Target().TryStored(map[string]any{"channel": "store", "body": "b"})
		if id == "" {
			t.Fatal("a message is not stored")
		}
		return id
	}
	send()
	primary.Outrun(standby)
	var ids []string
	appliancetest.Eventually(t, time.Minute, "the standby lags behind", func() bool {
		ids = append(ids, send())
		return len(appliancetest.PostgresRows(t, standby.URL()))+20 < len(ids)
	})
	primary.Kill()
	standby.Promote()
	appliancetest.Eventually(t, 3*time.Minute, "the new primary has all that the old one had", func() bool {
		rows := appliancetest.PostgresRows(t, standby.URL())
		return !slices.ContainsFunc(ids, func(id string) bool {
			return !slices.ContainsFunc(rows, func(r appliancetest.Row) bool { return r.ID == id })
		})
	})
	commandAudit(t, p)
}
