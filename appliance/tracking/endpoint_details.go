package tracking

import (
	"context"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// unmatchedEventsTimeout limits how long findUnmatchedEvents delays a list of messages.
const unmatchedEventsTimeout = 2 * time.Second

// addEndpointURLs adds the current URLs of the endpoints that v refers to. The path and query of a
// URL may hold a secret. As in lists of endpoints, they are included only if the caller may read
// secrets and the response is about a single account.
func (t *Tracker) addEndpointURLs(req *admin.Request, v *httpapi.MessageView, isOneAccount bool) {
	urlOf := func(id string) string {
		e, _ := t.cfg.Cluster.Endpoints.Get(id)
		if e == nil || v.Channel != message.ChannelWebhook.String() {
			return ""
		}
		if isOneAccount && req.AuthorizeSecretRead() {
			if url, err := t.cfg.Cluster.Encryption.Keyring.Decrypt(e.URL.Text()); err == nil {
				return url
			}
		}
		return e.URL.Origin() + "/…"
	}
	v.EndpointURL = urlOf(v.To)
	for i := range v.Deliveries {
		v.Deliveries[i].EndpointURL = urlOf(v.Deliveries[i].Endpoint)
	}
}

// isFannedOut reports whether r is an event whose deliveries, if it has any, are in the store.
func isFannedOut(r *message.Record) bool { return r.IsEvent() && r.Status == message.Stored }

// findUnmatchedEvents returns the events among records that are known to have matched no endpoint.
// Most events are listed next to their deliveries, and need no query.
func (t *Tracker) findUnmatchedEvents(
	ctx context.Context, records []message.Record,
) map[message.ID]bool {
	ctx, cancel := context.WithTimeout(ctx, unmatchedEventsTimeout)
	defer cancel()
	hasDelivery, unmatched := map[message.ID]bool{}, map[message.ID]bool{}
	for i := range records {
		hasDelivery[records[i].EventID] = true
	}
	for i := range records {
		if r := &records[i]; isFannedOut(r) && !hasDelivery[r.ID] && ctx.Err() == nil {
			deliveries, err := t.listEventDeliveries(ctx, "", r)
			unmatched[r.ID] = err == nil && len(deliveries) == 0
		}
	}
	return unmatched
}
