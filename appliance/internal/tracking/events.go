package tracking

import (
	"context"
	"errors"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/wal/message"
)

// maxEventDeliveries limits how many deliveries of an event are listed. An event has one delivery
// per endpoint, and few plans allow this many.
const maxEventDeliveries = 1000

// listEventDeliveries returns the deliveries of a webhook event: one message for each subscribed
// endpoint. While the event is still in the WAL, the deliveries are computed from the event and
// have the status "accepted". Once the event is stored, the deliveries are read from the store.
func (t *Tracker) listEventDeliveries(
	ctx context.Context, accountID string, event *message.Record,
) (deliveries []message.Record, err error) {
	switch {
	case event.Status.IsPending():
		return event.EndpointDeliveries(), nil
	case event.Status != message.Stored:
		return nil, nil // a canceled, rejected or duplicate event has no deliveries
	}
	q := message.Query{Account: accountID, Event: event.ID, Limit: maxEventDeliveries}
	p, err := withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
		return t.listWithLiveState(ctx, q)
	})
	return p.Records, err
}

// cancelDeliveries is CancelStored for an event, whose own status remains "stored". It succeeds if
// a delivery is canceled and none is pending.
func (t *Tracker) cancelDeliveries(
	ctx context.Context, event message.Record,
) (message.Record, error) {
	cancelErr := httpapi.ErrNotCancelable
	waiting := slices.DeleteFunc(slices.Clone(event.Deliveries), func(d message.Record) bool {
		return !d.Status.IsPending() || d.Status == message.Sending
	})
	for _, r := range t.CancelBatch(ctx, event.Account, idsOf(waiting)) {
		i := slices.IndexFunc(event.Deliveries, func(d message.Record) bool { return d.ID == r.ID })
		event.Deliveries[i], cancelErr = r, nil
	}

	isAnyPending := false
	for i := range event.Deliveries {
		d := &event.Deliveries[i]
		// One durable write or read also makes all earlier cancellations durable.
		needsConfirmation := d.Status == message.Canceled && cancelErr != nil
		if !d.Status.IsPending() && !needsConfirmation {
			continue
		}
		switch current, err := t.cancelMessage(ctx, event.Account, d.ID); {
		case err == nil:
			*d, cancelErr = current, nil
		case errors.Is(err, httpapi.ErrStillPending):
			isAnyPending = true
		case errors.Is(err, httpapi.ErrNotCancelable):
			*d = current
		default:
			return event, err
		}
	}

	if isAnyPending {
		return event, httpapi.ErrStillPending
	}
	return event, cancelErr
}

// visitPendingDeliveries passes the IDs of the pending deliveries of the stored events that q
// selects to visit, oldest first and a page at a time, until visit returns false.
//
// A stored delivery has no client_ref, but its ID has the same time as its event's. The search
// therefore merges two lists by time: the events, and the account's pending webhooks. Either list
// can be very long, so each skips ahead to the other's position.
func (t *Tracker) visitPendingDeliveries(
	ctx context.Context, q message.Query, visit func([]message.ID) bool,
) error {
	q.Channel, q.Limit = message.ChannelWebhook, maxListLimit
	events, pending := q, q
	events.Status = message.Stored
	pending.ClientRef, pending.Pending = "", true

	for {
		eventPage, err := t.listStored(ctx, events)
		if err != nil {
			return err
		}
		eventIDs := idsOf(eventPage.Records)
		isUnwanted := func(r message.Record) bool {
			_, isOfEvent := slices.BinarySearchFunc(eventIDs, r.EventID, message.ID.Compare)
			return !isOfEvent || !r.Status.IsPending()
		}

		for rest, nearby := eventIDs, pending; len(rest) > 0; {
			nearby.AcceptedAfter = rest[0].Time()
			nearby.AcceptedBefore = rest[len(rest)-1].Time().Add(time.Millisecond)
			page, err := t.listStored(ctx, nearby)
			if err != nil || !visit(idsOf(slices.DeleteFunc(page.Records, isUnwanted))) {
				return err
			}
			for len(rest) > 0 && (page.Next.IsZero() || rest[0].Time().Before(page.Next.Time())) {
				rest = rest[1:]
			}
			nearby.Cursor = page.Next
		}

		if eventPage.Next.IsZero() {
			return nil
		}

		nextPending := pending
		nextPending.AcceptedAfter, nextPending.Limit = eventPage.Next.Time(), 1
		page, err := t.listStored(ctx, nextPending)
		position := page.Next
		if len(page.Records) > 0 {
			position = page.Records[0].ID
		}
		if err != nil || position.IsZero() {
			return err
		}
		events.Cursor, events.AcceptedAfter = eventPage.Next, position.Time()
	}
}
