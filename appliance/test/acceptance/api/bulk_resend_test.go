package api

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/wal/message"
)

const shortIdempotencyTTL = 2 * time.Second

func withShortIdempotencyTTL(c *config.Config) { c.Buffer.IdempotencyTTL = shortIdempotencyTTL }

// resendFixture sets up an endpoint that starts out disabled, so that messages to the endpoint fail
// immediately.
type resendFixture struct {
	t          *testing.T
	node       *appliancetest.Node
	receiver   *appliancetest.WebhookReceiver
	endpointID string
	eventIDs   []string
	isFailing  bool // makes resendAll use failResendsOf
}

func newResendFixture(t *testing.T, n *appliancetest.Node) *resendFixture {
	f := &resendFixture{t: t, node: n, receiver: appliancetest.NewWebhookReceiver(t)}
	f.endpointID, _ = n.AddEndpoint(f.receiver.URL + "/in")
	f.postEndpointAction("disable")
	return f
}

func (f *resendFixture) postEndpointAction(action string) {
	appliancetest.MustCallEndpointsAPI[any](f.node, "POST", "/"+f.endpointID+"/"+action, nil)
}

// failResendsOf makes the resends of request fail at once. The endpoint must be disabled, and is so
// again afterward.
func (f *resendFixture) failResendsOf(request func()) {
	setBreaker := func(state string) {
		_, err := f.node.Admin.ForceBreaker(f.t.Context(), "webhook", state)
		must(f.t, "set the breaker", err)
	}

	setBreaker("open")
	f.postEndpointAction("enable")
	request()
	f.postEndpointAction("disable")
	setBreaker("auto")
}

// submitEvent submits an event and appends its ID to f.eventIDs. The payload is the event's index
// in that slice.
func (f *resendFixture) submitEvent(n *appliancetest.Node) {
	f.eventIDs = append(f.eventIDs,
		n.MustSubmit(map[string]any{"channel": "webhook", "type": "a", "payload": len(f.eventIDs)}))
	time.Sleep(time.Millisecond)
}

// waitForIdempotencyKeyExpiry waits until all attempts have been made and all idempotency keys have
// expired.
func (f *resendFixture) waitForIdempotencyKeyExpiry() { time.Sleep(2 * shortIdempotencyTTL) }

// resendOne resends a message or event with POST /v1/messages/ID/resend, and returns the new ID.
func (f *resendFixture) resendOne(n *appliancetest.Node, id, body string) string {
	f.t.Helper()
	var receipt appliancetest.ResponseBody
	status, text := n.Request("POST", "/v1/messages/"+id+"/resend", body)
	if status != http.StatusAccepted || json.Unmarshal([]byte(text), &receipt) != nil {
		f.t.Fatalf("resend %s: %d %s", id, status, text)
	}
	return receipt.ID
}

// resendAll requests a bulk resend, follows its cursors, and returns the number of resent messages.
// If fields omits "since", resendAll uses a time before all messages.
func (f *resendFixture) resendAll(n *appliancetest.Node, fields map[string]any) (resent int) {
	f.t.Helper()
	body := map[string]any{"since": "2000-01-01T00:00:00Z"}
	maps.Copy(body, fields)
	for range 10 {
		var resp httpapi.BulkResendResponse
		request := func() {
			resp = appliancetest.MustCallEndpointsAPI[httpapi.BulkResendResponse](n, "POST",
				"/"+f.endpointID+"/resend", body)
		}
		if f.isFailing {
			f.failResendsOf(request)
		} else {
			request()
		}

		resent += resp.Resent
		if !resp.HasMore {
			return resent
		}
		body["cursor"] = resp.NextCursor
		f.waitForIdempotencyKeyExpiry()
	}
	f.t.Fatalf("the bulk resend does not end; it has resent %d messages", resent)
	return resent
}

func (f *resendFixture) checkResendAll(n *appliancetest.Node, label string, fields map[string]any, want int) {
	f.t.Helper()
	if got := f.resendAll(n, fields); got != want {
		f.t.Errorf("%s: resent %d messages, want %d", label, got, want)
	}
}

// checkDeliveryCounts checks how many times the receiver has accepted each event.
func (f *resendFixture) checkDeliveryCounts(want ...int) {
	f.t.Helper()
	var got []int
	for _, id := range f.eventIDs {
		got = append(got, f.receiver.DeliveryCount(id))
	}
	if !slices.Equal(got, want) {
		f.t.Errorf("the events arrived %v times, want %v", got, want)
	}
}

// listMessages returns up to 100 of the endpoint's newest messages, oldest first.
func (f *resendFixture) listMessages() []httpapi.MessageView {
	var page httpapi.Page[httpapi.MessageView]
	must(f.t, "list messages",
		json.Unmarshal([]byte(f.node.MustGet("/v1/messages?limit=100&endpoint="+f.endpointID)), &page))
	slices.Reverse(page.Data)
	return page.Data
}

// checkResendOrder checks that the endpoint's newest messages are resends of the given events, in
// this order.
func (f *resendFixture) checkResendOrder(wantEventIDs ...string) {
	f.t.Helper()
	var got []string
	messages := f.listMessages()
	for _, m := range messages[len(messages)-len(wantEventIDs):] {
		got = append(got, m.ResendOf.String())
	}
	if !slices.Equal(got, wantEventIDs) {
		f.t.Errorf("resent %v, want %v", got, wantEventIDs)
	}
}

// The test gets events to the endpoint in several ways (as the original, as a resend, as a resend
// of a resend), often through different nodes. A bulk resend must skip all of these events, even
// after the idempotency keys have expired.
func TestBulkResendSkipsEventsThatHaveArrivedOrAreBeingResent(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		c := acceptance.StartNodes(t, 3,
			append(options, appliancetest.WithWebhooks, withShortIdempotencyTTL, acceptance.WithLongBackoff)...)
		one, two, three := c.Nodes[1], c.Nodes[2], c.Nodes[3]
		f := newResendFixture(t, one)
		toEndpoint := `{"endpoint":"` + f.endpointID + `"}`
		// Add a second endpoint, which receives every event. Those deliveries must not count as
		// deliveries to the first endpoint.
		one.AddEndpoint(appliancetest.NewWebhookReceiver(t).URL)
		for i := range uint16(7) {
			f.submitEvent(c.Nodes[1+i%3])
		}
		f.waitForIdempotencyKeyExpiry()
		// Only a resend to all endpoints is accepted while the first is disabled, and fails there.
		failedResendID := f.resendOne(two, f.eventIDs[0], "")
		// This resend fails too. The bulk resend must still resend the event only once.
		f.resendOne(three, f.eventIDs[5], "")
		f.waitForIdempotencyKeyExpiry()

		f.postEndpointAction("enable")
		f.resendOne(three, failedResendID, toEndpoint)
		f.resendOne(one, f.listMessages()[1].ID.String(), "")
		f.resendOne(two, f.eventIDs[2], "") // resend the event to both endpoints
		f.submitEvent(two)                  // event 7 is delivered without needing a resend
		f.waitForIdempotencyKeyExpiry()
		f.postEndpointAction("disable")
		// The next two resends fail, but the endpoint has already received both events.
		f.resendOne(one, f.eventIDs[1], "")
		f.resendOne(one, f.eventIDs[7], "")
		f.waitForIdempotencyKeyExpiry()
		f.postEndpointAction("enable")
		time.Sleep(time.Second) // until every node has reacted, which ends the endpoint's backoffs
		f.receiver.FailNext("/in", 1)
		f.resendOne(two, f.eventIDs[3], toEndpoint) // this resend fails once and then waits an hour for its retry
		f.waitForIdempotencyKeyExpiry()
		// Keep the resend of event 4 in the WAL of node 3 until the bulk resend starts. To do so,
		// submit another message first. After node 3 has stored that message, it waits a few
		// milliseconds before it stores the next batch.
		three.MustSubmit(map[string]any{"channel": "archive", "body": "x"})
		time.Sleep(time.Millisecond)
		f.resendOne(three, f.eventIDs[4], toEndpoint)
		time.Sleep(time.Millisecond) // IDs from different nodes have no order within a millisecond

		f.checkResendAll(one, "first request", nil, 2)
		f.checkResendAll(two, "immediate repetition", nil, 0)
		f.waitForIdempotencyKeyExpiry()
		f.checkResendOrder(f.eventIDs[5], f.eventIDs[6])
		f.checkResendAll(three, "repetition after the idempotency TTL", nil, 0)
		f.checkDeliveryCounts(1, 1, 1, 0, 1, 1, 1, 1)
	})
}

// With PostgreSQL, several nodes may accept a resend of the same event at the same moment. These
// resends share an idempotency key, so the store marks all but one of them as duplicates.
func TestConcurrentBulkResendsSendEachEventOnce(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		c := acceptance.StartNodes(t, 3, append(options, appliancetest.WithWebhooks)...)
		f := newResendFixture(t, c.Nodes[1])
		for range 5 {
			f.submitEvent(c.Nodes[1])
		}
		f.waitForIdempotencyKeyExpiry()
		f.postEndpointAction("enable")
		var clients sync.WaitGroup
		for _, n := range c.Nodes {
			clients.Go(func() { f.resendAll(n, nil) })
		}
		clients.Wait()
		f.waitForIdempotencyKeyExpiry()
		f.checkDeliveryCounts(1, 1, 1, 1, 1)
	})
}

// A bulk resend must skip messages that have already been resent, even if the node that resent them
// is down.
func TestBulkResendSkipsResendOfUnreachableNode(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, withShortIdempotencyTTL)
		f := newResendFixture(t, c.Nodes[1])
		f.submitEvent(c.Nodes[1])
		f.waitForIdempotencyKeyExpiry()
		failedID := f.listMessages()[0].ID
		f.postEndpointAction("enable")
		f.checkResendAll(c.Nodes[3], "first request", nil, 1)
		f.waitForIdempotencyKeyExpiry()
		c.Stop(3)
		f.checkResendAll(f.node, "without node 3", nil, 0)
		resp, err := f.node.Admin.ResendMessages(t.Context(), tracking.ResendRequest{IDs: []message.ID{failedID}})
		if err != nil || resp.ResentCount != 0 {
			t.Errorf("the operator's request returned %+v, %v; want nothing resent", resp, err)
		}
		f.waitForIdempotencyKeyExpiry()
		f.checkDeliveryCounts(1)
	})
}

// The endpoint is disabled at first, so every resend fails. A bulk resend must not pick up its own
// failed resends, or it would never end. The test submits more events than one request can resend,
// so each bulk resend takes several requests.
func TestBulkResendDoesNotLoopOverItsOwnFailedResends(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const eventCount = 230
		f := newResendFixture(t, appliancetest.Start(t, appliancetest.WithWebhooks))
		for range eventCount {
			f.submitEvent(f.node)
		}
		f.isFailing = true
		for pass := range 2 {
			f.waitForIdempotencyKeyExpiry()
			f.checkResendAll(f.node, fmt.Sprint("pass ", pass), nil, eventCount)
		}
		f.waitForIdempotencyKeyExpiry()
		f.isFailing = false
		f.postEndpointAction("enable")
		f.checkResendAll(f.node, "enabled endpoint", nil, eventCount)
		f.waitForIdempotencyKeyExpiry()
		f.checkDeliveryCounts(slices.Repeat([]int{1}, eventCount)...)
		f.checkResendOrder(f.eventIDs[eventCount-100:]...)
	})
}

// The receiver is slow, so the resends queue up. They must arrive in the order of the original
// events, each with its original event time and payload. Requests that arrive at the same instant
// count as being in order.
//
// The test covers two difficult cases: each event has already been resent once without success, and
// its payload is one that a strict JSON decoder rejects.
func TestResentEventsArriveInOrderWithOriginalTimeAndPayload(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		const eventCount, payload = 80, `{"a":1, "a":"\ud83d\u0000"}`
		type arrival struct {
			at              time.Time
			eventTime, body string
		}
		var arrivalsByID sync.Map
		receiver := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			arrivalsByID.Store(r.Header.Get("webhook-id"),
				arrival{time.Now(), r.Header.Get("forebay-event-time"), string(body)})
			time.Sleep(time.Second)
		}))
		f := &resendFixture{
			t:    t,
			node: appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...),
		}
		f.endpointID, _ = f.node.AddEndpoint(receiver.URL)
		f.postEndpointAction("disable")
		for range eventCount {
			_, receipt := f.node.Submit(`{"channel":"webhook","type":"a","payload":` + payload + `}`)
			f.eventIDs = append(f.eventIDs, receipt.ID)
			time.Sleep(time.Millisecond)
		}
		f.waitForIdempotencyKeyExpiry()
		sinceNowFilter := map[string]any{"since": time.Now()}
		f.failResendsOf(func() { f.checkResendAll(f.node, "disabled endpoint", nil, eventCount) })
		f.waitForIdempotencyKeyExpiry()
		f.postEndpointAction("enable")
		// This event keeps the endpoint busy until all resends are in the queue.
		f.node.MustSubmit(map[string]any{"channel": "webhook", "type": "a", "payload": 0})
		time.Sleep(100 * time.Millisecond)
		f.checkResendAll(f.node, "failed resends", sinceNowFilter, eventCount)
		time.Sleep(eventCount * time.Second)

		var previous arrival
		for i, id := range f.eventIDs {
			value, _ := arrivalsByID.Load(id)
			got, _ := value.(arrival)
			wantTime := f.node.GetMessage(id).AcceptedAt.Format(message.TimestampLayout)
			if got.at.Before(previous.at) || got.eventTime != wantTime || got.body != payload {
				t.Fatalf("event %d of %s arrived as %v, and the event before it as %v", i, wantTime, got, previous)
			}
			previous = got
		}
	})
}

func TestBulkResendSelectsByPeriodAndStatus(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newResendFixture(t, appliancetest.Start(t, appliancetest.WithWebhooks, withShortIdempotencyTTL))
		for range 4 {
			f.submitEvent(f.node)
		}
		f.waitForIdempotencyKeyExpiry()
		f.postEndpointAction("enable")
		eventTime := func(i int) time.Time { return f.node.GetMessage(f.eventIDs[i]).AcceptedAt }
		f.checkResendAll(f.node, "period", map[string]any{"since": eventTime(1), "until": eventTime(3)}, 2)
		f.waitForIdempotencyKeyExpiry()
		f.checkDeliveryCounts(0, 1, 1, 0)

		all := map[string]any{"status": "all"}
		f.checkResendAll(f.node, "status all", all, 4)
		f.waitForIdempotencyKeyExpiry()
		f.checkResendAll(f.node, "status all, repeated", all, 0)
		f.checkDeliveryCounts(1, 2, 2, 1)
	})
}

func TestOperatorResendsOldestFirstAndSkipsDeliveredMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newResendFixture(
			t,
			appliancetest.Start(
				t,
				append(options, appliancetest.WithWebhooks, withShortIdempotencyTTL)...),
		)
		for range 3 {
			f.submitEvent(f.node)
		}
		resend := func(ids []message.ID, want string) {
			t.Helper()
			resp, err := f.node.Admin.ResendMessages(t.Context(), tracking.ResendRequest{IDs: ids})
			must(t, "resend", err)
			if got := fmt.Sprintf("%d resent, %d skipped", resp.ResentCount, resp.AlreadyResentCount); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
			f.waitForIdempotencyKeyExpiry()
		}
		failedIDsNewestFirst := func() (ids []message.ID) {
			for _, m := range slices.Backward(f.listMessages()) {
				if m.Status == "failed" {
					ids = append(ids, m.ID)
				}
			}
			return ids
		}
		f.waitForIdempotencyKeyExpiry()
		f.failResendsOf(func() { resend(failedIDsNewestFirst(), "3 resent, 0 skipped") })
		f.waitForIdempotencyKeyExpiry()
		f.postEndpointAction("enable")
		f.resendOne(f.node, f.listMessages()[1].ID.String(), "")
		resend(failedIDsNewestFirst(), "2 resent, 4 skipped")
		f.checkResendOrder(f.eventIDs[0], f.eventIDs[2])
		resend(failedIDsNewestFirst(), "0 resent, 6 skipped")
		f.checkDeliveryCounts(1, 1, 1)

		eventID, err := message.ParseID(f.eventIDs[0])
		must(t, "parse the event's ID", err)
		resend([]message.ID{eventID}, "1 resent, 0 skipped")
		resend([]message.ID{eventID}, "0 resent, 1 skipped")
		f.checkDeliveryCounts(2, 1, 1)
	})
}
