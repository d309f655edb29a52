package api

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

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
)

// TestEitherCancelOrAttemptWinsRace cancels messages just as they are about to be sent. Either the
// cancellation or the attempt wins, never both. If the cancel request gets a 200, the message is
// never delivered and stays canceled, even after the node is killed. If it meets the attempt, it
// gets a 202, and afterward a 409. The message is then delivered once.
func TestEitherCancelOrAttemptWinsRace(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		messages := testenv.IterationCount(40, 400)
		webhooks := appliancetest.NewWebhookReceiver(t)
		slowReceiver := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			time.Sleep(100 * time.Millisecond)
			webhooks.ServeHTTP(w, r)
		}))
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		ids, statuses := make([]string, messages), make([]int, messages)
		// In this table, want is the expected HTTP status of the cancel request. A want of 0 marks
		// a case in which the cancel request and a delivery attempt happen at the same virtual
		// time. Either may win that race.
		timings := []struct {
			sendAfter, cancelAfter time.Duration
			want                   int
		}{
			{0, 0, 0},
			{time.Second, time.Second - time.Millisecond, http.StatusOK},
			{time.Second, time.Second, 0},
			{time.Second, time.Second + 20*time.Millisecond, http.StatusAccepted}, // the receiver is slow
			{time.Second, time.Second + 500*time.Millisecond, http.StatusConflict},
		}
		var clients sync.WaitGroup
		for i := range messages {
			clients.Go(func() {
				timing := timings[i%len(timings)]
				startAfter := time.Second + time.Duration(i)*time.Millisecond
				// Make the clients whose cancel request must succeed run last. That way, the test's
				// kill of the node comes right after a successful cancel.
				if timing.want == http.StatusOK {
					startAfter += time.Second
				}
				time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(startAfter)))
				start := time.Now()
				url := webhooks.URL
				if timing.want == http.StatusAccepted {
					url = slowReceiver.URL
				}
				fields := map[string]any{"channel": "webhook", "to": fmt.Sprintf("%s/%d", url, i), "body": "x"}
				if timing.sendAfter > 0 {
					fields["send_at"] = start.Add(timing.sendAfter)
				}
				ids[i] = n.Target().TrySubmit(fields)
				time.Sleep(time.Until(start.Add(timing.cancelAfter)))
				statuses[i] = n.Target().Send("/"+ids[i]+"/cancel", nil, nil).StatusCode
				if timing.want != 0 && statuses[i] != timing.want {
					t.Errorf("cancel after %v of a message that is due after %v: got %d, want %d",
						timing.cancelAfter, timing.sendAfter, statuses[i], timing.want)
				}
			})
		}
		clients.Wait()
		n.Kill()
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		appliancetest.WaitUntilDrained(t, n.Admin)
		canceledCount, tooLateCount := 0, 0
		for i, id := range ids {
			repeatStatus, text := n.Request("POST", "/v1/messages/"+id+"/cancel", "")
			deliveryCount := webhooks.DeliveryCountsByID()[id]
			v := n.GetMessage(id)
			switch {
			case statuses[i]/100 == 2 && repeatStatus == http.StatusOK && deliveryCount == 0 &&
				v.Status == "canceled" && v.Final:
				canceledCount++
			case (statuses[i] == http.StatusAccepted || statuses[i] == http.StatusConflict) &&
				repeatStatus == http.StatusConflict &&
				strings.Contains(text, `"not_cancelable"`) && deliveryCount == 1 && v.Status == "delivered":
				tooLateCount++
			default:
				t.Errorf("%s: cancel returned %d, then %d %s; the message was delivered %d times and is %s",
					id, statuses[i], repeatStatus, text, deliveryCount, v.Status)
			}
		}
		t.Logf("%d canceled in time, %d too late", canceledCount, tooLateCount)
	})
}

// TestAttemptsOccurOnlyBetweenSendAtAndExpiry checks that all attempts are made between send_at and
// the message's expiry. A message expires ttl_seconds after send_at.
//
// The test also checks that a waiting message shows its hold reason and the time of its next
// attempt. Finally, the usage report must count the messages' final statuses, in both JSON and CSV.
func TestAttemptsOccurOnlyBetweenSendAtAndExpiry(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		webhooks := appliancetest.NewWebhookReceiver(t)
		webhooks.FailNext("/never", 1<<30)
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, func(c *config.Config) {
			c.CircuitBreaker.FailureThreshold, c.Delivery.MaxAttempts = 1000, 100
		})...)
		sendAt := time.Now().Add(8 * time.Second).UTC().Truncate(time.Millisecond)
		submit := func(path string, extra map[string]any) string {
			fields := map[string]any{"channel": "webhook", "to": webhooks.URL + path, "body": "x"}
			for k, v := range extra {
				fields[k] = v
			}
			return n.MustSubmit(fields)
		}
		deliverableID := submit("/later", map[string]any{"send_at": sendAt.Format(time.RFC3339Nano), "ttl_seconds": 60})
		undeliverableID := submit("/never",
			map[string]any{"send_at": sendAt.Format(time.RFC3339Nano), "ttl_seconds": 5})
		farFutureID := submit("/resting", map[string]any{"send_at": sendAt.Add(time.Hour).Format(time.RFC3339Nano)})
		for _, id := range []string{deliverableID, undeliverableID, farFutureID} {
			v := n.WaitForStatus(id, "scheduled")
			if v.HoldReason != "scheduled" || v.Final || id != farFutureID && !v.NextAttemptAt.Equal(sendAt) {
				t.Errorf("%s: got %+v, want it scheduled for %v", id, v, sendAt)
			}
		}
		var view struct {
			Status    string
			ExpiresAt time.Time `json:"expires_at"`
			FailedAt  time.Time `json:"failed_at"`
			Error     struct{ Code, Category string }
			Attempts  []struct{ At time.Time }
		}
		n.WaitForStatus(deliverableID, "delivered")
		n.WaitForStatus(undeliverableID, "expired")
		for id, minAttempts := range map[string]int{deliverableID: 1, undeliverableID: 2} {
			_, text := n.Request("GET", "/v1/messages/"+id, "")
			view.Attempts, view.Error.Code = nil, ""
			must(t, "read the message", json.Unmarshal([]byte(text), &view))
			if len(view.Attempts) < minAttempts {
				t.Fatalf("got %d attempts, want at least %d", len(view.Attempts), minAttempts)
			}
			if id == deliverableID && !view.Attempts[0].At.Equal(sendAt) {
				t.Errorf("the first attempt is at %v, want %v", view.Attempts[0].At, sendAt)
			}
			for _, a := range view.Attempts {
				if a.At.Before(sendAt) || !a.At.Before(view.ExpiresAt) {
					t.Errorf("got an attempt at %v, want it between %v and %v", a.At, sendAt, view.ExpiresAt)
				}
			}
		}
		if _, text := n.Request("GET", "/v1/messages/"+undeliverableID, ""); json.Unmarshal([]byte(text),
			&view) != nil || !view.ExpiresAt.Equal(sendAt.Add(5*time.Second)) || view.FailedAt.Before(view.ExpiresAt) ||
			view.Error.Code == "" {
			t.Errorf("expired message has wrong times or no error: %s", text)
		}
		if status, text := n.Request("POST", "/v1/messages/"+farFutureID+"/cancel", ""); status != 200 ||
			!strings.Contains(text, `"status":"canceled"`) {
			t.Errorf("cancel a scheduled message: got %d %s, want 200 and canceled", status, text)
		}
		appliancetest.WaitUntilDrained(t, n.Admin)
		checkWebhookUsage(t, n, map[string]int{"delivered": 1, "expired": 1, "canceled": 1})
	})
}

// checkWebhookUsage checks that the account's usage, in both JSON and CSV, has the given number of
// webhooks for each status.
func checkWebhookUsage(t *testing.T, n *appliancetest.Node, want map[string]int) {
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
	_, csvText := n.Request("GET", "/v1/usage?format=csv", "")
	rows, err := csv.NewReader(strings.NewReader(csvText)).ReadAll()
	must(t, "read the CSV", err)
	totalCount := 0
	for name, count := range want {
		totalCount += count
		line := []string{"webhook", name, fmt.Sprint(count)}
		listedInJSON := slices.ContainsFunc(usage.Data, func(d struct {
			Channel, Status string
			Count           int
		}) bool {
			return d.Channel == line[0] && d.Status == line[1] && d.Count == count
		})
		if !listedInJSON || !slices.ContainsFunc(rows, func(r []string) bool { return slices.Equal(r[1:], line) }) {
			t.Errorf("usage: %d %s\n%s\nwant %v", status, text, csvText, line)
		}
	}
	if usage.Total != totalCount {
		t.Errorf("total usage: got %d, want %d", usage.Total, totalCount)
	}
}

// One request during a database outage stops the messages in the WAL and those in the database.
func TestCancelByReferenceWorksWhileDatabaseIsDown(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()),
			func(c *config.Config) {
				c.Database.ConnectionTimeout = 2 * time.Second
			})
		webhooks := appliancetest.NewWebhookReceiver(t)
		sendAt := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		scheduledID := n.MustSubmit(map[string]any{
			"channel": "webhook", "to": webhooks.URL + "/x", "body": "b", "client_ref": "r", "send_at": sendAt,
		})
		n.WaitForStatus(scheduledID, "scheduled")
		pg.Stop(pgtest.StopFast)
		ids := []string{scheduledID, n.MustSubmit(map[string]any{"channel": "archive", "body": "b", "client_ref": "r"}),
			n.MustSubmit(map[string]any{
				"channel": "webhook", "to": webhooks.URL + "/x", "body": "b", "client_ref": "r", "send_at": sendAt,
			})}
		otherRefMessageID := n.MustSubmit(map[string]any{
			"channel": "archive", "body": "client_ref r", "client_ref": "rr",
		})
		cancel := func(ref string) (int, string) {
			return n.Request(http.MethodPost, "/v1/messages/cancel?client_ref="+ref, "")
		}
		for _, ref := range []string{"r", "unheard"} {
			if status, text := cancel(ref); status != http.StatusAccepted || !strings.Contains(text, `"canceled":0`) {
				t.Fatalf("cancel %s while the store is down: got %d %s, want 202 and none counted", ref, status, text)
			}
		}

		time.Sleep(time.Minute)
		pg.Start()
		appliancetest.WaitUntilDrained(t, n.Admin)
		for _, id := range ids {
			n.WaitForStatus(id, "canceled")
		}
		n.WaitForStatus(otherRefMessageID, "stored")
		if status, text := cancel("r"); status != http.StatusOK || !strings.Contains(text, `"canceled":3`) ||
			strings.Contains(text, "incomplete") {
			t.Errorf("cancel again with the store up: got %d %s, want 3 canceled and not incomplete", status, text)
		}
		if len(webhooks.AcceptedBodies("/x")) != 0 {
			t.Error("a canceled message was delivered")
		}
	})
}

// TestCancelByClientRefReachesAllNodes checks that a request to any node cancels the matching
// messages on all nodes. If a node is unreachable, the response is marked incomplete. It is a 202
// only once another node has taken over that node's queue.
func TestCancelByClientRefReachesAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		futureSendAt := time.Now().Add(time.Hour).UTC().Format(time.RFC3339)
		scheduleMessage := func(n *appliancetest.Node, ref string) string {
			return n.MustSubmit(map[string]any{
				"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b", "client_ref": ref,
				"send_at": futureSendAt,
			})
		}
		var ids []string
		for _, n := range c.Nodes {
			ids = append(ids, scheduleMessage(n, "r"))
		}
		follower := c.Nodes[c.Followers()[0]]
		status, text := follower.Request(http.MethodPost, "/v1/messages/cancel?client_ref=r", "")
		if status != http.StatusOK || !strings.Contains(text, `"canceled":3`) || strings.Contains(text, "incomplete") {
			t.Fatalf("cancel on one node: got %d %s, want the messages of all 3 nodes canceled", status, text)
		}
		for nodeID, n := range c.Nodes {
			for _, id := range ids {
				if v := n.GetMessage(id); v.Status != "canceled" {
					t.Errorf("on node %d %s is %s", nodeID, id, v.Status)
				}
			}
		}
		idsByNode, lostNodeID := map[uint16]string{}, c.Followers()[1]
		for nodeID, n := range c.Nodes {
			idsByNode[nodeID] = scheduleMessage(n, "partitioned")
			scheduleMessage(n, "stopped")
			appliancetest.WaitUntilDrained(t, n.Admin)
		}
		checkIncompleteCancel := func(ref string, wantStatus, wantCanceled int) {
			t.Helper()
			status, text := follower.Request(http.MethodPost, "/v1/messages/cancel?client_ref="+ref, "")
			if status != wantStatus || !strings.Contains(text, fmt.Sprintf(`"canceled":%d,`, wantCanceled)) ||
				!strings.Contains(text, `"incomplete":true`) {
				t.Errorf("with a node %s: got %d %s, want %d with %d canceled and incomplete",
					ref, status, text, wantStatus, wantCanceled)
			}
			if status, text = follower.Request(http.MethodPost, "/v1/messages/cancel?client_ref=unheard",
				""); status != http.StatusAccepted {
				t.Errorf("cancel a reference that only the %s node may have: got %d %s, want 202", ref, status, text)
			}
		}

		// The node still reaches its store, so it keeps its queue however long the requests take.
		network := sim.NetworkOf(t)
		for nodeID := range c.Nodes {
			if nodeID != lostNodeID {
				network.Partition(appliancetest.HostName(nodeID), appliancetest.HostName(lostNodeID))
			}
		}
		checkIncompleteCancel("partitioned", http.StatusOK, 2)
		if _, err := follower.Admin.CancelMessage(t.Context(), idsByNode[lostNodeID]); err == nil ||
			!strings.Contains(err.Error(), "another node") {
			t.Errorf("cancel a message of the partitioned node through the admin API: got %v, want an error", err)
		}
		network.Heal()

		// A node that stops releases its queue in PostgreSQL. Another node takes the queue over
		// with its next heartbeat, and can then cancel the message.
		c.Stop(lostNodeID)
		time.Sleep(2 * failover.HeartbeatInterval)
		checkIncompleteCancel("stopped", http.StatusAccepted, 3)
	})
}
