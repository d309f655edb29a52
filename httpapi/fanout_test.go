package httpapi

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"forebay/wal/message"
)

// platform names an account whose plan has webhooks.
var platform = []string{"Authorization", "Bearer " + platformKey, "Forebay-Account", "shop", "Forebay-Plan", "premium"}

// TestEventsGetTheirEndpoints: one request, a plain one and a line of a batch alike. A repeat is the same request, whichever
// endpoints there are by then.
func TestEventsGetTheirEndpoints(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		const event = `{"channel":"webhook","type":"invoice.paid","payload":{"a":1}}`
		if rec := w.do("POST", "/v1/messages", event, platform...); rec.Code != 202 {
			t.Fatalf("got %d %s", rec.Code, rec.Body)
		}
		batch := batchRequest(t, w.serve(t), strings.NewReader(event+"\n"), platform...)
		if lines := batchLines(t, batch.Body); len(lines) != 1 || lines[0].Status != "accepted" {
			t.Fatalf("got %+v", lines)
		}
		for _, r := range w.log.all() {
			if !slices.Equal(r.EndpointIDs, []string{"ep_of invoice.paid"}) || r.Body != `{"a":1}` {
				t.Errorf("accepted as %+v", r.Message)
			}
			other := r.Message
			other.EndpointIDs = nil
			if other.PayloadFingerprint() != r.PayloadFingerprint() {
				t.Error("the endpoints are part of the fingerprint")
			}
		}
	})
}

// TestDeliveriesShown: an event lists its deliveries, to a key that may read.
func TestDeliveriesShown(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		w.do("POST", "/v1/messages", `{"channel":"webhook","type":"invoice.paid","payload":{"a":1}}`, platform...)
		event := w.log.all()[0]
		event.Deliveries = event.Fanout()
		event.Deliveries[0].State = message.State{Status: message.Failed, Error: &message.Failure{Code: "endpoint_disabled"}}
		v := NewMessageView(&event)
		if len(v.Deliveries) != 1 {
			t.Fatalf("%d deliveries", len(v.Deliveries))
		}
		got := fmt.Sprint(v.Deliveries[0].Endpoint, v.Deliveries[0].Status, v.Deliveries[0].Final, v.Deliveries[0].Error.Code)
		if got != "ep_of invoice.paidfailedtrueendpoint_disabled" || v.Type != "invoice.paid" {
			t.Errorf("shown as %+v", v)
		}
	})
}

// TestKeyForEndpointsLists: it sees what was sent to an endpoint, and no other messages.
func TestKeyForEndpointsLists(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w := newWorld(t)
		for query, want := range map[string]int{"": 403, "?to=a@b.example": 403, "?channel=webhook": 403, "?endpoint=x": 422,
			"?endpoint=ep_abcdefgh23456777": 200} {
			if rec := w.do("GET", "/v1/messages"+query, "", "Authorization", "Bearer "+endpointsKey); rec.Code != want {
				t.Errorf("%q: got %d %s, want %d", query, rec.Code, rec.Body, want)
			}
		}
	})
}
