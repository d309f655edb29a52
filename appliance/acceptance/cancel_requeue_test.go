package acceptance

import (
	"encoding/csv"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest"
)

// TestCancelAgainstTheAttempt: a cancel that comes while its message is about to be
// sent is decided once. What was answered with 200 never arrives and stays canceled,
// also after a kill; what was answered with 409 arrives, once. Canceling again says
// the same again.
func TestCancelAgainstTheAttempt(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		messages := testenv.Rounds(40, 400)
		hooks := appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		storeIsUp := func() {
			appliancetest.Eventually(t, time.Minute, "the store is reached", func() bool {
				s, err := n.Admin.Status(t.Context())
				return err == nil && s.Store.Up
			})
		}
		storeIsUp() // else all are canceled in the log
		ids, answers := make([]string, messages), make([]int, messages)
		// A cancel at the same virtual time as the attempt races with it, and may get either response.
		moments := []struct {
			sendAfter, cancelAfter time.Duration
			want                   int
		}{
			{0, 0, 0},
			{time.Second, time.Second - time.Millisecond, http.StatusOK},
			{time.Second, time.Second, 0},
			{time.Second, time.Second + time.Millisecond, http.StatusConflict},
		}
		var clients sync.WaitGroup
		for i := range messages {
			clients.Go(func() {
				moment := moments[i%len(moments)]
				startAfter := time.Second + time.Duration(i)*time.Millisecond
				if moment.want == http.StatusOK { // these come last, so that the kill follows a cancel immediately
					startAfter += time.Second
				}
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(startAfter)))
				start := time.Now()
				fields := map[string]any{"channel": "webhook", "to": fmt.Sprintf("%s/%d", hooks.URL, i), "body": "x"}
				if moment.sendAfter > 0 {
					fields["send_at"] = start.Add(moment.sendAfter)
				}
				ids[i] = n.Target().TrySubmit(fields)
				time.Sleep(time.Until(start.Add(moment.cancelAfter)))
				answers[i] = n.Target().Send("/"+ids[i]+"/cancel", nil, nil).StatusCode
				if moment.want != 0 && answers[i] != moment.want {
					t.Errorf("cancel after %v of a message that is due after %v: got %d, want %d",
						moment.cancelAfter, moment.sendAfter, answers[i], moment.want)
				}
			})
		}
		clients.Wait()
		n.Kill()
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		appliancetest.WaitUntilDrained(t, n.Admin)
		storeIsUp() // the log may have been empty before that
		canceled, late := 0, 0
		for i, id := range ids {
			again, text := n.Request("POST", "/v1/messages/"+id+"/cancel", "")
			arrived := hooks.DeliveryCounts()[id]
			v := n.GetMessage(id)
			switch {
			case answers[i] == http.StatusOK && again == http.StatusOK && arrived == 0 && v.Status == "canceled" && v.Final:
				canceled++
			case answers[i] == http.StatusConflict && again == http.StatusConflict && strings.Contains(text, `"not_cancelable"`) && arrived == 1 && v.Status == "delivered":
				late++
			default:
				t.Errorf("%s: cancel answered %d, then %d %s; it arrived %d times and is %s", id, answers[i], again, text, arrived, v.Status)
			}
		}
		t.Logf("%d canceled in time, %d too late", canceled, late)
	})
}

// TestTimesOfAMessage: not before send_at, and no attempt at or after the end of
// ttl_seconds, which counts from there; what waits says for what and until when; and
// usage counts what became of all, in JSON and in CSV.
func TestTimesOfAMessage(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		hooks := appliancetest.NewWebhookReceiver(t)
		hooks.FailNext("/never", 1<<30)
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, func(c *config.Config) {
			c.CircuitBreaker.FailureThreshold, c.Delivery.MaxAttempts = 1000, 100
		})...)
		appliancetest.Eventually(t, time.Minute, "the store is up", func() bool {
			_, r := readiness(t, n)
			return r.Checks["store"].Status == "ok"
		})
		at := time.Now().Add(8 * time.Second).UTC().Truncate(time.Millisecond)
		order := func(path string, more map[string]any) string {
			fields := map[string]any{"channel": "webhook", "to": hooks.URL + path, "body": "x"}
			for k, v := range more {
				fields[k] = v
			}
			return n.MustSubmit(fields)
		}
		later := order("/later", map[string]any{"send_at": at.Format(time.RFC3339Nano), "ttl_seconds": 60})
		never := order("/never", map[string]any{"send_at": at.Format(time.RFC3339Nano), "ttl_seconds": 5})
		resting := order("/resting", map[string]any{"send_at": at.Add(time.Hour).Format(time.RFC3339Nano)})
		for _, id := range []string{later, never, resting} {
			v := n.WaitForStatus(id, "scheduled")
			if v.HoldReason != "scheduled" || v.Final || id != resting && !v.NextAttemptAt.Equal(at) {
				t.Errorf("%s: %+v, want it to wait for its time, %v", id, v, at)
			}
		}
		var told struct {
			Status    string
			ExpiresAt time.Time `json:"expires_at"`
			FailedAt  time.Time `json:"failed_at"`
			Error     struct{ Code, Category string }
			Attempts  []struct{ At time.Time }
		}
		n.WaitForStatus(later, "delivered")
		n.WaitForStatus(never, "expired")
		for id, least := range map[string]int{later: 1, never: 2} {
			_, text := n.Request("GET", "/v1/messages/"+id, "")
			told.Attempts, told.Error.Code = nil, ""
			must(t, "read the message", json.Unmarshal([]byte(text), &told))
			if len(told.Attempts) < least {
				t.Fatalf("%d attempts, want %d at least: nothing is proved", len(told.Attempts), least)
			}
			if id == later && !told.Attempts[0].At.Equal(at) {
				t.Errorf("the first attempt is at %v, want %v", told.Attempts[0].At, at)
			}
			for _, a := range told.Attempts {
				if a.At.Before(at) || !a.At.Before(told.ExpiresAt) {
					t.Errorf("an attempt at %v, before %v or after %v", a.At, at, told.ExpiresAt)
				}
			}
		}
		if _, text := n.Request("GET", "/v1/messages/"+never, ""); json.Unmarshal([]byte(text), &told) != nil || !told.ExpiresAt.Equal(at.Add(5*time.Second)) || told.FailedAt.Before(told.ExpiresAt) || told.Error.Code == "" {
			t.Errorf("what expired: %s", text)
		}
		if status, text := n.Request("POST", "/v1/messages/"+resting+"/cancel", ""); status != 200 || !strings.Contains(text, `"status":"canceled"`) {
			t.Errorf("cancel what is scheduled: %d %s", status, text)
		}
		appliancetest.WaitUntilDrained(t, n.Admin)
		usageTells(t, n, map[string]int{"delivered": 1, "expired": 1, "canceled": 1})
	})
}

// usageTells holds both forms of the account's usage against what became of its
// webhooks.
func usageTells(t *testing.T, n *appliancetest.Node, want map[string]int) {
	t.Helper()
	status, text := n.Request("GET", "/v1/usage", "")
	var usage struct {
		Total int
		Data  []struct {
			Channel, Status string
			Count           int
		}
	}
	must(t, "read the usage", json.Unmarshal([]byte(text), &usage))
	_, table := n.Request("GET", "/v1/usage?format=csv", "")
	rows, err := csv.NewReader(strings.NewReader(table)).ReadAll()
	must(t, "read the table", err)
	total := 0
	for name, count := range want {
		total += count
		line := []string{"webhook", name, fmt.Sprint(count)}
		inJSON := slices.ContainsFunc(usage.Data, func(d struct {
			Channel, Status string
			Count           int
		}) bool {
			return d.Channel == line[0] && d.Status == line[1] && d.Count == count
		})
		if !inJSON || !slices.ContainsFunc(rows, func(r []string) bool { return slices.Equal(r[1:], line) }) {
			t.Errorf("usage: %d %s\n%s\nwant %v", status, text, table, line)
		}
	}
	if usage.Total != total {
		t.Errorf("usage: %d in all, want %d", usage.Total, total)
	}
}

// TestCancelByReferenceWithoutAStore: while the database is down, what is in the log is
// canceled, for good; what is in the database can be canceled when it is back.
func TestCancelByReferenceWithoutAStore(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Database.ConnectionTimeout = 2 * time.Second
		})
		hooks := appliancetest.NewWebhookReceiver(t)
		later := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		scheduled := n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/x", "body": "b", "client_ref": "r", "send_at": later})
		n.WaitForStatus(scheduled, "scheduled")
		pg.Stop(sinktest.StopFast)
		ids := []string{scheduled, n.MustSubmit(map[string]any{"channel": "archive", "body": "b", "client_ref": "r"}),
			n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/x", "body": "b", "client_ref": "r", "send_at": later})}
		other := n.MustSubmit(map[string]any{"channel": "archive", "body": "client_ref r", "client_ref": "rr"})
		cancel := func(ref string) (int, string) {
			return n.Request(http.MethodPost, "/v1/messages/cancel?client_ref="+ref, "")
		}
		for range 2 {
			status, text := cancel("r")
			if status != http.StatusOK || !strings.Contains(text, `"canceled":2`) || !strings.Contains(text, `"incomplete":true`) {
				t.Fatalf("cancel without a store: %d %s, want the 2 in the log, and that the store was not asked", status, text)
			}
		}
		if status, text := cancel("unheard"); status != http.StatusServiceUnavailable {
			t.Errorf("cancel what may be in the store: %d %s, want 503", status, text)
		}
		pg.Start()
		appliancetest.WaitUntilDrained(t, n.Admin)
		n.WaitForStatus(ids[1], "canceled")
		n.WaitForStatus(ids[2], "canceled")
		n.WaitForStatus(other, "stored")
		if status, text := cancel("r"); status != http.StatusOK || !strings.Contains(text, `"canceled":3`) || strings.Contains(text, "incomplete") {
			t.Errorf("cancel again with the store: %d %s, want 3 and all asked", status, text)
		}
		n.WaitForStatus(ids[0], "canceled")
		if len(hooks.Bodies("/x")) != 0 {
			t.Error("what was canceled was sent")
		}
	})
}

// TestClusterCancelByReference: on any node, of all nodes, each with a store of its
// own; and with a node gone that is said.
func TestClusterCancelByReference(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		later := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		order := func(n *appliancetest.Node, ref string) string {
			return n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b", "client_ref": ref, "send_at": later})
		}
		var ids []string
		for _, n := range c.Nodes {
			ids = append(ids, order(n, "r"))
		}
		on := c.Nodes[c.Followers()[0]]
		status, text := on.Request(http.MethodPost, "/v1/messages/cancel?client_ref=r", "")
		if status != http.StatusOK || !strings.Contains(text, `"canceled":3`) || strings.Contains(text, "incomplete") {
			t.Fatalf("cancel on one node: %d %s, want the messages of all 3", status, text)
		}
		for number, n := range c.Nodes {
			for _, id := range ids {
				if v := n.GetMessage(id); v.Status != "canceled" {
					t.Errorf("on node %d %s is %s", number, id, v.Status)
				}
			}
		}
		again, gone := map[uint16]string{}, c.Followers()[1]
		for number, n := range c.Nodes {
			again[number] = order(n, "again")
		}
		c.Stop(gone)
		status, text = on.Request(http.MethodPost, "/v1/messages/cancel?client_ref=again", "")
		if status != http.StatusOK || !strings.Contains(text, `"canceled":2`) || !strings.Contains(text, `"incomplete":true`) {
			t.Errorf("with a node gone: %d %s, want 2, and that there may be more", status, text)
		}
		if _, err := on.Admin.CancelMessage(t.Context(), again[gone]); err == nil || !strings.Contains(err.Error(), "another node") {
			t.Errorf("an operator cancels what the node has that is gone: %v", err)
		}
		if status, text = on.Request(http.MethodPost, "/v1/messages/cancel?client_ref=unheard", ""); status != http.StatusServiceUnavailable {
			t.Errorf("with a node gone, of what it may have: %d %s, want 503", status, text)
		}
	})
}
