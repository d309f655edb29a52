package tracking

import (
	"context"
	"errors"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

const mostDeliveries = 1000 // of an event that are listed; no account has as many endpoints

// deliveries returns those of an event. Before the event is stored, they are accepted like itself.
// Then they are in its store.
func (t *Tracker) deliveries(
	ctx context.Context, owner string, event *message.Record,
) (all []message.Record, err error) {
	var p message.Page
	switch {
	case event.Status.IsPending():
		return event.Fanout(), nil
	case event.Status != message.Stored:
		return nil, nil // it was canceled or refused before, or is a duplicate
	case t.cfg.Shared, event.ID.Node() == t.cfg.Node:
		p, err = t.deliveriesHere(ctx, owner, event.ID)
	default:
		q := request(routeDeliveries, owner, event.ID)
		p, err = admin.CallNode[message.Page](ctx, t.cfg.Nodes, event.ID.Node(), q)
	}
	return p.Records, err
}

func (t *Tracker) deliveriesHere(
	ctx context.Context, owner string, id message.ID,
) (message.Page, error) {
	return look(ctx, t, owner, func(ctx context.Context) (message.Page, error) {
		return t.list(ctx, message.Query{Account: owner, Event: id, Limit: mostDeliveries})
	})
}

// cancelDeliveries cancels those of an event that can still be. The event itself is stored, and
// stays so.
func (t *Tracker) cancelDeliveries(
	ctx context.Context, event message.Record,
) (message.Record, error) {
	refusal := httpapi.ErrNotCancelable
	for i := range event.Deliveries {
		d := &event.Deliveries[i]
		now, err := t.cancel(ctx, event.Account, d.ID)
		switch {
		case err == nil:
			*d, refusal = now, nil
		case !errors.Is(err, httpapi.ErrNotCancelable):
			return event, err
		}
	}
	return event, refusal
}
