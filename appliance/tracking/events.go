package tracking

import (
	"context"
	"errors"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

const maxEventDeliveries = 1000 // of an event that are listed; no account has as many endpoints

// eventDeliveries returns those of an event. Before the event is stored, they are accepted like itself.
// Then they are in its store.
func (t *Tracker) eventDeliveries(
	ctx context.Context, accountID string, event *message.Record,
) (deliveries []message.Record, err error) {
	var p message.Page
	switch {
	case event.Status.IsPending():
		return event.Fanout(), nil
	case event.Status != message.Stored:
		return nil, nil // it was canceled or refused before, or is a duplicate
	case t.cfg.SharedStore, event.ID.Node() == t.cfg.Node:
		p, err = t.eventDeliveriesLocal(ctx, accountID, event.ID)
	default:
		q := newNodeRequest(routeDeliveries, accountID, event.ID)
		p, err = admin.CallNode[message.Page](ctx, t.cfg.Nodes, event.ID.Node(), q)
	}
	return p.Records, err
}

func (t *Tracker) eventDeliveriesLocal(
	ctx context.Context, accountID string, id message.ID,
) (message.Page, error) {
	return withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
		return t.listWithLiveState(ctx, message.Query{Account: accountID, Event: id, Limit: maxEventDeliveries})
	})
}

// cancelDeliveries cancels those of an event that can still be. The event itself is stored, and
// stays so.
func (t *Tracker) cancelDeliveries(
	ctx context.Context, event message.Record,
) (message.Record, error) {
	cancelErr := httpapi.ErrNotCancelable
	for i := range event.Deliveries {
		d := &event.Deliveries[i]
		canceled, err := t.cancelMessage(ctx, event.Account, d.ID)
		switch {
		case err == nil:
			*d, cancelErr = canceled, nil
		case !errors.Is(err, httpapi.ErrNotCancelable):
			return event, err
		}
	}
	return event, cancelErr
}
