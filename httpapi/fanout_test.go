package httpapi

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"forebay/wal/message"
)

// platformKeyHeaders are the request headers with which a platform key acts for the account "shop".
// That account's plan includes webhooks.
var platformKeyHeaders = []string{
	"Authorization", "Bearer " + multiAccountAPIKey, "Forebay-Account", "shop", "Forebay-Plan", "premium",
}

// A webhook event that is submitted alone or in a batch gets the IDs of the endpoints that
// subscribe to its type. These IDs are not part of the idempotency fingerprint. A retried
// submission is therefore recognized even if the endpoints have changed.
func TestEventGetsIDsOfSubscribedEndpoints(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		const event = `{"channel":"webhook","type":"invoice.paid","payload":{"a":1}}`
		if rec := f.do("POST", "/v1/messages", event, platformKeyHeaders...); rec.Code != 202 {
			t.Fatalf("got %d %s", rec.Code, rec.Body)
		}
		batch := sendBatch(t, f.serve(t), strings.NewReader(event+"\n"), platformKeyHeaders...)
		if lines := readBatchResults(t, batch.Body); len(lines) != 1 || lines[0].Status != "accepted" {
			t.Fatalf("got %+v", lines)
		}
		for _, r := range f.wal.allRecords() {
			if !slices.Equal(r.EndpointIDs, []string{"ep_of invoice.paid"}) || r.Body != `{"a":1}` {
				t.Errorf("accepted as %+v", r.Message)
			}
			withoutEndpoints := r.Message
			withoutEndpoints.EndpointIDs = nil
			if withoutEndpoints.PayloadFingerprint() != r.PayloadFingerprint() {
				t.Error("the endpoints are part of the fingerprint")
			}
		}
	})
}

// The JSON representation of a webhook event lists its delivery to each endpoint.
func TestEventViewListsDeliveries(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		f.do("POST", "/v1/messages", `{"channel":"webhook","type":"invoice.paid","payload":{"a":1}}`,
			platformKeyHeaders...)
		event := f.wal.allRecords()[0]
		event.Deliveries = event.EndpointDeliveries()
		event.Deliveries[0].State = message.State{
			Status: message.Failed, Error: &message.Failure{Code: "endpoint_disabled"},
		}
		v := NewMessageView(&event)
		if len(v.Deliveries) != 1 {
			t.Fatalf("got %d deliveries, want 1", len(v.Deliveries))
		}
		got := fmt.Sprint(v.Deliveries[0].Endpoint, v.Deliveries[0].Status, v.Deliveries[0].Final,
			v.Deliveries[0].Error.Code)
		if got != "ep_of invoice.paidfailedtrueendpoint_disabled" || v.Type != "invoice.paid" {
			t.Errorf("got view %+v", v)
		}
	})
}

// An API key whose only permission is to manage webhook endpoints (the scope "endpoints") can list
// only the messages that were sent to such an endpoint.
func TestKeyWithEndpointsScopeListsOnlyMessagesToEndpoints(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f := newFixture(t)
		for query, want := range map[string]int{"": 403, "?to=a@b.example": 403, "?channel=webhook": 403,
			"?endpoint=x":                   422,
			"?endpoint=ep_abcdefgh23456777": 200} {
			if rec := f.do("GET", "/v1/messages"+query, "", "Authorization",
				"Bearer "+endpointsScopeAPIKey); rec.Code != want {
				t.Errorf("%q: got %d %s, want %d", query, rec.Code, rec.Body, want)
			}
		}
	})
}
