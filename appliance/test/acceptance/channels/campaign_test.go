package channels

import (
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

func submitCampaign(t *testing.T, n *appliancetest.Node, clientRef string, count int) {
	t.Helper()
	var lines strings.Builder
	for i := range count {
		fmt.Fprintf(&lines, `{"channel":"sms","to":"+49151%d","body":"Sale","client_ref":%q}`+"\n",
			20_000_000+i, clientRef)
	}
	status, text := n.Request("POST", "/v1/messages/batch", lines.String(), "Content-Type", "application/x-ndjson")
	if status != http.StatusOK || strings.Contains(text, `"error"`) {
		t.Fatalf("submit the campaign: got %d %.300s", status, text)
	}
}

func cancelCampaign(t *testing.T, n *appliancetest.Node, clientRef string) (resp httpapi.CancelResponse) {
	t.Helper()
	status, text := n.Request("POST", "/v1/messages/cancel?client_ref="+clientRef, "")
	if status != http.StatusOK {
		t.Fatalf("cancel the campaign: got %d %s", status, text)
	}
	must(t, "decode the response", json.Unmarshal([]byte(text), &resp))
	return resp
}

// cancelAsClient repeats the request, and adds up the responses as the clients do.
func cancelAsClient(t *testing.T, n *appliancetest.Node, clientRef string) (total int) {
	t.Helper()
	isSeen := map[message.ID]bool{}
	for {
		resp := cancelCampaign(t, n, clientRef)
		total += resp.Canceled
		for _, m := range resp.Data {
			if m.ClientRef != clientRef {
				t.Fatalf("the response lists %+v", m)
			}
			if isSeen[m.ID] {
				total--
			}
			isSeen[m.ID] = true
		}
		if !resp.HasMore && !resp.Incomplete {
			return total
		}
	}
}

func checkCampaignCounts(t *testing.T, n *appliancetest.Node, clientRef, want string) {
	t.Helper()
	var counts httpapi.CountsView
	must(t, "count", json.Unmarshal([]byte(n.MustGet("/v1/messages/counts?client_ref="+clientRef)), &counts))
	var rows []string
	for _, row := range counts.Data {
		rows = append(rows, fmt.Sprint(row.Count, " ", row.Channel, " ", row.Status))
	}
	if got := strings.Join(rows, ", "); got != want {
		t.Errorf("got the counts %q, want %q", got, want)
	}
}

// countRequests must be called before the first request.
func (v *smsVendors) countRequests() *atomic.Int64 {
	count := new(atomic.Int64)
	v.onRequest(func(http.ResponseWriter, smsRequest) bool {
		count.Add(1)
		return false
	})
	return count
}

func useUnlimitedPlan(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	_, err := admin.Call[any](t.Context(), n.Admin.Client, "PATCH /accounts/acme",
		map[string]any{"plan": "development"})
	must(t, "change the plan", err)
	time.Sleep(time.Second)
}

// The campaign is too large for one request. Nothing is sent between the requests, on any node.
func TestCampaignStopsWithTheFirstRequestToCancel(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		const perNode = 3600
		v := newSMSVendors(t, "sms", "preset: twilio, per_second: 3")
		requests := v.countRequests()
		c := acceptance.StartNodes(t, 3, append(options, v.configure)...)
		n := v.assignProviders(c.Nodes[1])
		useUnlimitedPlan(t, n)
		for _, n := range c.Nodes {
			submitCampaign(t, n, "sale", perNode)
			appliancetest.WaitUntilDrained(t, n.Admin)
		}
		time.Sleep(2 * time.Second)

		if first := cancelCampaign(t, n, "sale"); !first.HasMore || first.Canceled < 9900 {
			t.Fatalf("the first request canceled %d messages, has_more %t", first.Canceled, first.HasMore)
		}
		time.Sleep(time.Second)
		sent := requests.Load()
		time.Sleep(20 * time.Second)
		if second := cancelCampaign(t, c.Nodes[2], "sale"); second.HasMore || second.Incomplete {
			t.Errorf("the second request has has_more %t, incomplete %t", second.HasMore, second.Incomplete)
		}
		checkCampaignCounts(t, c.Nodes[3], "sale", fmt.Sprintf("%d sms canceled, %d sms sent", 3*perNode-sent, sent))

		submitCampaign(t, n, "sale", 1) // a corrected message is not paused
		time.Sleep(3 * time.Second)
		if got := requests.Load(); got != sent+1 {
			t.Errorf("the vendor got %d requests, want %d", got, sent+1)
		}
	})
}

// The one request cancels 10,000 SMS. The rest of them, and the events, are left to the nodes.
func TestOneRequestStopsCampaignForGood(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		const smsCount, eventCount = 10_500, 150
		v, receiver := newSMSVendors(t, "sms", "preset: twilio, per_second: 3"), appliancetest.NewWebhookReceiver(t)
		requests := v.countRequests()
		c := acceptance.StartNodes(t, 3, append(options, v.configure, appliancetest.WithWebhooks)...)
		n := v.assignProviders(c.Nodes[1])
		n.AddEndpoint(receiver.URL + "/events")
		useUnlimitedPlan(t, n)
		for _, n := range c.Nodes {
			submitCampaign(t, n, "sale", smsCount/3)
			appliancetest.WaitUntilDrained(t, n.Admin)
		}
		submitEvents(t, c.Nodes[3], eventCount, time.Now().Add(20*time.Second), "sale")

		_, text := n.Request("POST", "/v1/messages/cancel?client_ref=sale", "")
		if !strings.Contains(text[:min(len(text), 80)], `"has_more":true`) {
			t.Fatalf("got %.200s, want has_more at the start", text)
		}
		for _, n := range c.Nodes {
			n.MustSubmit(map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(1), "body": "Corrected",
				"client_ref": "sale", "send_at": time.Now().Add(time.Hour)})
		}
		time.Sleep(time.Second)
		sent := requests.Load()
		time.Sleep(50 * time.Second)
		checkCampaignCounts(t, n, "sale", fmt.Sprintf(
			"%d sms canceled, 3 sms scheduled, %d sms sent, %d webhook stored", smsCount-sent, sent, eventCount))
		if arrived, waiting := len(receiver.AcceptedBodies("/events")), countScheduled(t, n); arrived+waiting > 0 {
			t.Errorf("%d events have arrived, and %d are scheduled", arrived, waiting)
		}
		if text := n.MustGet("/v1/messages?channel=webhook&status=queued"); !strings.Contains(text, `"data":[]`) {
			t.Errorf("events are queued: %.300s", text)
		}
	})
}

// The cancellation meets an attempt in flight, which fails. The account's other retries must not wait
// behind that message.
func TestAttemptInFlightIsTheLastAndHoldsUpNoOtherRetry(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v, receiver := newSMSVendors(t, "sms", "preset: twilio"), appliancetest.NewWebhookReceiver(t)
		n := v.start(append(options, appliancetest.WithWebhooks, withDefaultBackoff)...)
		n.AddEndpoint(receiver.URL + "/events")
		useUnlimitedPlan(t, n)
		submitCampaign(t, n, "after-sms", 110)
		submitEvents(t, n, 110, time.Now(), "after-events")
		time.Sleep(time.Minute)

		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			if r.number == 1 {
				time.Sleep(2 * time.Second)
				acceptance.RespondJSON(w, http.StatusServiceUnavailable, `{}`)
			}
			return r.number == 1
		})
		for i, clientRef := range []string{"after-sms", "after-events"} {
			missedTo, otherTo := acceptance.PhoneNumber(2*i), acceptance.PhoneNumber(2*i+1)
			missed := smsSubmission("sms", missedTo)
			missed["client_ref"] = clientRef
			n.MustSubmit(missed)
			time.Sleep(500 * time.Millisecond)

			status, text := n.Request("POST", "/v1/messages/cancel?client_ref="+clientRef, "")
			if status != http.StatusAccepted {
				t.Errorf("%s: the cancellation has not met an attempt in flight: %d %s", clientRef, status, text)
			}
			time.Sleep(2 * time.Second)
			n.MustSubmit(smsSubmission("sms", otherTo))

			time.Sleep(5 * time.Second)
			if got := len(v.requestsFor(otherTo)); got != 2 {
				t.Errorf("%s: another person's SMS has had %d attempts, want 2", clientRef, got)
			}
			time.Sleep(time.Minute)
			if got := len(v.requestsFor(missedTo)); got != 1 {
				t.Errorf("%s: the stopped SMS has had %d attempts, want 1", clientRef, got)
			}
		}
	})
}

// An application's tests may use the same references as its production code.
func TestTestKeyDoesNotPauseLiveCampaign(t *testing.T) {
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const liveCount, testCount = 30, 150
		v := newSMSVendors(t, "sms", "preset: twilio, per_second: 3")
		requests := v.countRequests()
		n := v.assignProviders(appliancetest.Start(t, v.configure))
		useUnlimitedPlan(t, n)
		submitCampaign(t, n, "sale", liveCount)
		useTestKey(t, n)
		for range testCount {
			n.MustSubmit(map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(1), "body": "Sale",
				"client_ref": "sale", "send_at": time.Now().Add(time.Hour)})
		}
		time.Sleep(time.Second)

		if got := cancelCampaign(t, n, "sale").Canceled; got != testCount || requests.Load() == liveCount {
			t.Fatalf("canceled %d messages after %d were sent, want %d while the live campaign runs",
				got, requests.Load(), testCount)
		}
		time.Sleep(liveCount / 3 * time.Second)
		if got := requests.Load(); got != liveCount {
			t.Errorf("the vendor got %d requests, want %d", got, liveCount)
		}
	})
}

// One request stops a campaign, whichever node gets it.
func TestCampaignInAnotherNodesWALIsCanceledWithoutTheStore(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, v := pgtest.StartPostgres(t), newSMSVendors(t, "sms", "preset: twilio")
		c := acceptance.StartNodes(t, 3, v.configure, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Database.ConnectionTimeout = 2 * time.Second
		})
		useUnlimitedPlan(t, v.assignProviders(c.Nodes[1]))
		pg.Stop(pgtest.StopFast)
		time.Sleep(10 * time.Second)
		submitCampaign(t, c.Nodes[1], "sale", 2200)
		status, text := c.Nodes[2].Request("POST", "/v1/messages/cancel?client_ref=sale", "")
		if status != http.StatusAccepted || !strings.Contains(text, `"canceled":0,"has_more":false`) {
			t.Fatalf("got %d %s, want 202 with nothing to repeat", status, text)
		}

		time.Sleep(time.Minute)
		pg.Start()
		appliancetest.WaitUntilDrained(t, c.Nodes[1].Admin)
		c.Nodes[1].WaitForStore()
		checkCampaignCounts(t, c.Nodes[1], "sale", "2200 sms canceled")
	})
}
