package api

import (
	"encoding/json"
	"maps"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

// fetchMessageJSONByID reads all pages of GET /v1/messages and returns each message's raw JSON by
// ID.
func fetchMessageJSONByID(t *testing.T, n *appliancetest.Node, query url.Values) map[string]string {
	t.Helper()
	all := map[string]string{}
	for query = maps.Clone(query); ; {
		text := n.MustGet("/v1/messages?" + query.Encode())
		var page struct {
			Data []json.RawMessage
			More bool   `json:"has_more"`
			Next string `json:"next_cursor"`
		}
		must(t, "read "+text, json.Unmarshal([]byte(text), &page))
		for _, m := range page.Data {
			var v struct{ ID string }
			must(t, "read a message", json.Unmarshal(m, &v))
			all[v.ID] = string(m)
		}
		if !page.More {
			return all
		}
		query.Set("cursor", page.Next)
	}
}

// startBlockingReceiver starts a webhook receiver that does not respond until release is called.
func startBlockingReceiver(t *testing.T) (receiverURL string, release func()) {
	unblock := make(chan struct{})
	server := sim.NewServer(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) { <-unblock }))
	released := false
	release = func() {
		if !released {
			released = true
			close(unblock)
		}
	}
	t.Cleanup(func() { release(); server.Close() })
	return server.URL, release
}

func withLongTimeouts(c *config.Config) {
	c.Channels.Webhook.Timeout, c.CircuitBreaker.Timeout = time.Minute, time.Minute
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Hour, time.Hour // no retry happens during the test
}

// GET /v1/messages lists a message as soon as the message has been accepted, even though messages
// reach the store only later, in batches.
func TestListIncludesJustAcceptedMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, withLongTimeouts)
		blockingURL, release := startBlockingReceiver(t)
		defer release()
		for range 3 {
			for _, fields := range []map[string]any{
				{"channel": "archive", "body": "b"}, {"channel": "webhook", "to": blockingURL, "body": "b"},
			} {
				if id := n.MustSubmit(fields); fetchMessageJSONByID(t, n, url.Values{"limit": {"100"}})[id] == "" {
					t.Errorf("%v is not in the list", fields)
				}
			}
		}
	})
}

// A message's status in the message list must agree with GET /v1/messages/{id}, and filtering the
// list by that status must find the message. Both must hold even if the status in the store is out
// of date. The test covers three such cases: a scheduled message that has become due, a message
// that is being sent, and a message that waits for a retry.
func TestListShowsCurrentStatus(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		options = append(options, appliancetest.WithWebhooks, withLongTimeouts)
		n := appliancetest.Start(t, options...)
		r, template := appliancetest.NewWebhookReceiver(t),
			map[string]any{"channel": "webhook", "body": "b", "client_ref": "r"}
		slowReceiver, release := startBlockingReceiver(t)
		// Use a second receiver host, so that two blocked requests can be in flight at once.
		// Forebay sends only one request at a time to a host that it has not contacted before.
		secondSlowReceiver, releaseLater := startBlockingReceiver(t)
		r.FailNext("/due", 1000)
		r.FailNext("/retry", 1000)
		submit := func(to string, delay time.Duration) string {
			fields := maps.Clone(template)
			fields["to"] = to
			if delay > 0 {
				fields["send_at"] = time.Now().Add(delay).UTC().Format(time.RFC3339Nano)
			}
			return n.MustSubmit(fields)
		}
		want := map[string]string{
			submit(r.URL+"/due", 2*time.Second):     "queued",
			submit(r.URL+"/later", time.Hour):       "scheduled",
			submit(r.URL+"/retry", 0):               "queued",
			submit(slowReceiver, 0):                 "sending",
			submit(secondSlowReceiver, time.Second): "sending",
			submit(r.URL+"/ok", 0):                  "delivered",
		}
		for id, status := range want {
			appliancetest.Eventually(t, time.Minute, id+" is "+status, func() bool {
				v := n.GetMessage(id)
				return v.Status == status && (status != "queued" || v.HoldReason == "retry")
			})
		}
		for _, limit := range []string{"1", "100"} {
			byStatus := map[string]string{}
			for _, status := range []string{
				"accepted", "queued", "scheduled", "sending", "sent", "delivered", "failed",
			} {
				for id := range fetchMessageJSONByID(t, n,
					url.Values{"status": {status}, "client_ref": {"r"}, "limit": {limit}}) {
					byStatus[id] += status
				}
			}
			if diff := cmp.Diff(want, byStatus); diff != "" {
				t.Errorf("limit %s: listed by status (-want +got):\n%s", limit, diff)
			}
			for id, text := range fetchMessageJSONByID(t, n, url.Values{"channel": {"webhook"}, "limit": {limit}}) {
				if fetchedJSON := n.MustGet("/v1/messages/" + id); fetchedJSON != text {
					t.Errorf("limit %s: listed as %s\nbut shown as %s", limit, text, fetchedJSON)
				}
			}
		}
		release()
		releaseLater()
		for id, status := range want {
			if status == "sending" {
				n.WaitForStatus(id, "delivered")
			}
		}
		if sendingMessages := fetchMessageJSONByID(t, n, url.Values{"status": {"sending"}}); len(sendingMessages) != 0 {
			t.Errorf("still listed as sending after all were delivered: %v", sendingMessages)
		}
	})
}

// With a shared database, every node lists the current status of every other node's messages.
func TestEveryNodeListsCurrentStatusOfOtherNodesMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, withLongTimeouts,
			appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		blockingReceiver, _ := startBlockingReceiver(t)
		r := appliancetest.NewWebhookReceiver(t)
		r.FailNext("/x", 1000)
		want := map[string]string{}
		for _, n := range c.Nodes {
			want[n.MustSubmit(map[string]any{"channel": "webhook", "to": blockingReceiver, "body": "b"})] = "sending"
			want[n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/x", "body": "b"})] = "queued"
		}
		for _, n := range c.Nodes {
			for id, status := range want {
				appliancetest.Eventually(t, time.Minute, id+" is "+status, func() bool {
					v := n.GetMessage(id)
					return v.Status == status && (status != "queued" || v.HoldReason == "retry")
				})
			}
			got := map[string]string{}
			for _, status := range []string{"queued", "sending"} {
				for id, text := range fetchMessageJSONByID(t, n, url.Values{"status": {status}, "limit": {"2"}}) {
					got[id] += status
					if fetched := n.MustGet("/v1/messages/" + id); fetched != text {
						t.Errorf("%s: listed as %s\nbut shown as %s", n.URL, text, fetched)
					}
				}
			}
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("%s: listed by status (-want +got):\n%s", n.URL, diff)
			}
		}

		// To list messages, a node asks the other nodes for the messages' current status. Those
		// responses must not include the message bodies. The test submits bodies that together
		// exceed the size limit of a response between nodes, so a response that included them would
		// fail.
		_, err := c.Nodes[1].Admin.ForceBreaker(t.Context(), "webhook:"+strings.TrimPrefix(r.URL, "http://"), "open")
		// The receiver's circuit breaker is now forced open, which blocks delivery. The nodes
		// therefore spend no time sending the large messages below.
		must(t, "force the receiver's breaker open", err)
		largeBody := strings.Repeat("x", 200<<10)
		for range 90 {
			c.Nodes[1].MustSubmit(map[string]any{
				"channel": "webhook", "to": r.URL + "/x", "body": largeBody, "client_ref": "large",
			})
		}
		appliancetest.Eventually(t, time.Minute, "another node lists the messages with their hold reasons",
			func() bool {
				heldCount := 0
				for _, text := range fetchMessageJSONByID(t, c.Nodes[2],
					url.Values{"client_ref": {"large"}, "status": {"queued"}, "limit": {"100"}}) {
					if strings.Contains(text, `"hold_reason":`) {
						heldCount++
					}
				}
				return heldCount == 90
			})
	})
}

func TestListFiltersByTypeWebhookIDAndHost(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		receiver, other := appliancetest.NewWebhookReceiver(t), appliancetest.NewWebhookReceiver(t)
		visible, _ := n.AddEndpoint(receiver.URL)
		hidden := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "POST", "",
			map[string]any{"url": other.URL, "hide_from_portal": true}).ID
		event := n.MustSubmit(map[string]any{"channel": "webhook", "type": "a", "body": "{}"})
		n.MustSubmit(map[string]any{"channel": "webhook", "type": "b", "body": "{}"})
		toURL := n.MustSubmit(map[string]any{"channel": "webhook", "to": receiver.URL, "body": "b"})
		n.WaitForStatus(toURL, "delivered")

		host := "host=" + strings.TrimPrefix(receiver.URL, "http://")
		for query, want := range map[string]int{
			host: 3, host + "&type=a": 1, "type=a": 3, "host=example.org&status=queued": 0,
		} {
			page, err := admin.Call[httpapi.Page[any]](t.Context(), n.Admin.Client,
				"GET /messages?"+query, nil)
			if err != nil || len(page.Data) != want {
				t.Errorf("operator, %s: got %v, %v; want %d messages", query, page.Data, err, want)
			}
		}

		_, link := acceptance.CreatePortalLink(t, n)
		for query, want := range map[string]struct{ status, count int }{
			"endpoint=" + visible + "&type=a":              {200, 1},
			"endpoint=" + visible + "&webhook_id=" + event: {200, 1},
			"endpoint=" + visible + "&webhook_id=" + toURL: {200, 0},
			"endpoint=" + hidden + "&webhook_id=" + event:  {200, 0},
			"endpoint=" + visible + "&type=a.*":            {422, 0},
			"endpoint=" + visible + "&webhook_id=1":        {422, 0},
			"endpoint=" + visible + "&" + host:             {400, 0},
			"webhook_id=" + event:                          {403, 0},
			"type=a":                                       {403, 0},
		} {
			status, text := n.Request(http.MethodGet, "/v1/messages?"+query, "", link...)
			if status != want.status || strings.Count(text, `"accepted_at"`) != want.count {
				t.Errorf("link, %s: got %d %s, want %+v", query, status, text, want)
			}
		}
	})
}
