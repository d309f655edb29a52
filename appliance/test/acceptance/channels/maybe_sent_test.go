package channels

import (
	"encoding/json"
	"io"
	"net/http"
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
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// silentReceiver reads each webhook and never responds to the first request for a message, so the
// sender cannot know that the message has arrived. Later requests get a 503 that defers the next
// attempt for an hour. Requests to /callbacks succeed.
type silentReceiver struct {
	URL       string
	mu        sync.Mutex
	requests  map[string]int // by webhook-id
	callbacks []string
}

func startSilentReceiver(t *testing.T) *silentReceiver {
	r := &silentReceiver{requests: map[string]int{}}
	r.URL = sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		id := req.Header.Get("webhook-id")
		r.mu.Lock()
		r.requests[id]++
		isFirst := r.requests[id] == 1
		if req.URL.Path == "/callbacks" {
			r.callbacks = append(r.callbacks, string(body))
		}
		r.mu.Unlock()
		switch {
		case req.URL.Path == "/callbacks":
		case isFirst && req.URL.Path != "/rejects":
			<-req.Context().Done()
		default:
			w.Header().Set("Retry-After", "3600")
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})).URL
	return r
}

func (r *silentReceiver) awaitRequests(t *testing.T, count int, ids ...string) {
	t.Helper()
	for _, id := range ids {
		appliancetest.Eventually(t, 10*time.Minute, "the receiver gets "+id, func() bool {
			r.mu.Lock()
			defer r.mu.Unlock()
			return r.requests[id] >= count
		})
	}
}

func (r *silentReceiver) hasCallback(substrings ...string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, body := range r.callbacks {
		matches := true
		for _, s := range substrings {
			matches = matches && strings.Contains(body, s)
		}
		if matches {
			return true
		}
	}
	return false
}

const maybeSentField = `"maybe_sent":true`

// checkCancel cancels a message, and checks maybe_sent in the response and in the message.
func checkCancel(t *testing.T, n *appliancetest.Node, what, id string, wantMaybeSent bool) {
	t.Helper()
	status, text := n.Request("POST", "/v1/messages/"+id+"/cancel", "")
	if status != http.StatusOK || strings.Contains(text, maybeSentField) != wantMaybeSent {
		t.Errorf("cancel %s: got %d %s, want 200 and maybe_sent %v", what, status, text, wantMaybeSent)
	}
	checkMaybeSent(t, n, what, id, "canceled", wantMaybeSent)
}

func checkMaybeSent(t *testing.T, n *appliancetest.Node, what, id, status string, want bool) {
	t.Helper()
	n.WaitForStatus(id, status)
	if text := n.MustGet("/v1/messages/" + id); strings.Contains(text, maybeSentField) != want {
		t.Errorf("%s: got %s, want maybe_sent %v", what, text, want)
	}
}

// checkEveryWayToCancel leaves one request in flight on n for each way in which a pending message
// can end. It then calls loseOutcomes, which returns the node to continue with. Each of the
// messages must be marked as maybe sent. Messages that were not due or did not exist yet must not
// be.
func checkEveryWayToCancel(t *testing.T, n *appliancetest.Node, loseOutcomes func() *appliancetest.Node) {
	r := startSilentReceiver(t)
	endpoint, _ := n.AddEndpoint(r.URL + "/endpoint")
	inFiveHours := map[string]any{"send_at": time.Now().Add(5 * time.Hour)}
	var (
		single    = acceptance.SubmitWebhook(n, r.URL+"/single", map[string]any{"callback_url": r.URL + "/callbacks"})
		byRef     = acceptance.SubmitWebhook(n, r.URL+"/ref", map[string]any{"client_ref": "ref"})
		deleted   = acceptance.SubmitWebhook(n, endpoint, nil)
		byAccount = acceptance.SubmitWebhook(n, r.URL+"/account", nil)
		notDue    = acceptance.SubmitWebhook(n, r.URL+"/later", inFiveHours)
	)
	acceptance.SubmitWebhook(n, r.URL+"/later", inFiveHours)
	r.awaitRequests(t, 1, single, byRef, deleted, byAccount)

	n = loseOutcomes()
	r.awaitRequests(t, 2, single, byRef, deleted, byAccount)
	time.Sleep(10 * time.Second) // the outcomes are recorded, and every node has sent a heartbeat
	submittedLater := acceptance.SubmitWebhook(n, r.URL+"/rejects", nil)
	r.awaitRequests(t, 1, submittedLater)
	time.Sleep(time.Second)

	checkCancel(t, n, "a message that arrived", single, true)
	checkCancel(t, n, "a message that was not due", notDue, false)
	checkCancel(t, n, "a message that was submitted later", submittedLater, false)
	appliancetest.Eventually(t, 10*time.Minute, "the callback has maybe_sent", func() bool {
		return r.hasCallback("message.canceled", single, maybeSentField)
	})

	_, text := n.Request("POST", "/v1/messages/cancel?client_ref=ref", "")
	var response struct {
		MaybeSent int `json:"maybe_sent"`
	}
	must(t, "decode the response", json.Unmarshal([]byte(text), &response))
	if response.MaybeSent != 1 || !strings.Contains(text, maybeSentField) {
		t.Errorf("cancel by client_ref: got %s, want 1 maybe sent", text)
	}

	if status, text := n.Request("DELETE", "/v1/endpoints/"+endpoint, ""); status >= 300 {
		t.Fatalf("delete the endpoint: %d %s", status, text)
	}
	checkMaybeSent(t, n, "a message to a deleted endpoint", deleted, "canceled", true)

	counts, err := n.Admin.CancelAccountMessages(t.Context(), "acme")
	if want := (message.CancelCounts{Canceled: 2, MaybeSent: 1}); err != nil || counts.CancelCounts != want {
		t.Errorf("cancel the account's messages: got %+v, %v; want %+v", counts, err, want)
	}
	checkMaybeSent(t, n, "a message of the canceled account", byAccount, "canceled", true)
}

func TestCancelSaysMaybeSentAfterKill(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, acceptance.WithoutBreakers)...)
		checkEveryWayToCancel(t, n, func() *appliancetest.Node {
			n.Kill()
			// The second, graceful restart must not make the node forget the crash.
			n = appliancetest.StartWithConfig(t, n.StartupConfig())
			time.Sleep(time.Minute)
			return n.Restart()
		})
	})
}

func TestCancelSaysMaybeSentAfterTimeout(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks, acceptance.WithoutBreakers)...)
		checkEveryWayToCancel(t, n, func() *appliancetest.Node { return n })
	})
}

func TestCancelSaysMaybeSentAfterTakeover(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, acceptance.WithoutBreakers,
			appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		checkEveryWayToCancel(t, c.Nodes[1], func() *appliancetest.Node {
			c.Kill(1)
			time.Sleep(2 * time.Minute)
			c.Start(1)
			return c.Nodes[2]
		})
	})
}

// TestCancelSaysMaybeSentAfterFailover loses the record of an attempt in a failover, while the node
// keeps running.
func TestCancelSaysMaybeSentAfterFailover(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()))
		r := appliancetest.NewWebhookReceiver(t)
		id := acceptance.SubmitWebhook(n, r.URL+"/", map[string]any{"send_at": time.Now().Add(2 * time.Second)})
		n.WaitForStatus(id, "scheduled")
		standby := pg.StartStandby()
		pg.DetachStandby(standby)
		n.WaitForStatus(id, "delivered")
		// A suspended account's messages are not dispatched, so the message stays pending.
		setSuspended(t, n, true)
		pg.FailOver(standby)
		var text []byte
		appliancetest.Eventually(t, time.Minute, "the message is canceled", func() bool {
			var err error
			text, err = n.Admin.CancelMessage(t.Context(), id)
			return err == nil && strings.Contains(string(text), `"canceled"`)
		})
		if !strings.Contains(string(text), maybeSentField) {
			t.Errorf("got %s, want maybe_sent", text)
		}
	})
}

func setSuspended(t *testing.T, n *appliancetest.Node, suspended bool) {
	t.Helper()
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Suspended: &suspended})
	must(t, "suspend or resume the account", err)
}

func TestCancelIsCertainAfterGracefulRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		r := startSilentReceiver(t)
		id := acceptance.SubmitWebhook(n, r.URL+"/rejects", nil)
		r.awaitRequests(t, 1, id)
		n = n.Restart()
		time.Sleep(10 * time.Second)
		checkCancel(t, n, "a rejected message", id, false)
	})
}

func TestExpiredMessageSaysMaybeSentAfterKill(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		r := startSilentReceiver(t)
		id := acceptance.SubmitWebhook(n, r.URL+"/", map[string]any{"ttl_seconds": 5})
		r.awaitRequests(t, 1, id)
		n.Kill()
		time.Sleep(time.Minute)
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		checkMaybeSent(t, n, "an expired message", id, "expired", true)
	})
}

// TestCancelLeavesOutcomeOpenAfterFollowerSentTheMessage isolates a node whose WAL holds a message, until
// the follower has stored and sent the replica. When the node returns, it still has the message in
// its WAL, and the database is down.
func TestCancelLeavesOutcomeOpenAfterFollowerSentTheMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, r := pgtest.StartPostgres(t), appliancetest.NewWebhookReceiver(t)
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(pg.URL()),
			func(c *config.Config) { c.Buffer.Replicas = 2 })
		n, network := c.Nodes[1], sim.NetworkOf(t)
		pg.Stop(pgtest.StopFast)
		time.Sleep(10 * time.Second)
		id := acceptance.SubmitWebhook(n, r.URL+"/", nil)
		network.Isolate(appliancetest.HostName(1))
		pg.Start()
		appliancetest.Eventually(t, 10*time.Minute, "the follower sends the message", func() bool {
			return r.DeliveryCount(id) > 0
		})
		time.Sleep(time.Second)
		pg.Stop(pgtest.StopFast)
		network.Heal()
		time.Sleep(time.Minute)
		if status, text := n.Request("POST", "/v1/messages/"+id+"/cancel",
			""); status != http.StatusAccepted || strings.Contains(text, "canceled") {
			t.Errorf("cancel without the database: got %d %s, want 202", status, text)
		}
		pg.Start()
		n.WaitForStatus(id, "delivered")
	})
}
