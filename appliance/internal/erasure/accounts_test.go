package erasure

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/internal/tracking"
	"forebay/sink"
	"forebay/wal/message"
)

type downStore struct{ tracking.Store }

func (downStore) Health() sink.Health { return sink.Health{} }

// The Eraser has no WAL, so any attempt to search the WAL would panic.
func TestAccountCancellationFailsBeforeReadingWALIfStoreIsDown(t *testing.T) {
	eraser := New(Config{Store: downStore{}})
	_, err := eraser.cancelLocalAccountMessages(t.Context(), "acme")
	if !errors.Is(err, errCancelNeedsStore) {
		t.Errorf("got %v, want errCancelNeedsStore", err)
	}
}

// slowSearchWAL is a fake WAL whose FindByPayload takes a minute, as if the WAL had millions of
// messages.
type slowSearchWAL struct{ tracking.WAL }

func (slowSearchWAL) FindByPayload(ctx context.Context, _ func([]byte) bool) ([]message.ID, error) {
	select {
	case <-time.After(time.Minute):
		return nil, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

type emptyStore struct{ tracking.Store }

func (emptyStore) VisitPending(context.Context, sink.PendingFilter, func([]*sink.Delivery) error) error {
	return nil
}

// The search for an account's pending messages must run to completion, however long it takes.
func TestPendingMessageSearchOfLargeWALDoesNotTimeOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracker := tracking.New(tracking.Config{WAL: slowSearchWAL{}})
		eraser := New(Config{Tracker: tracker, Store: emptyStore{}})
		if hasPending, err := eraser.hasLocalPendingMessages(t.Context(), "acme"); err != nil || hasPending {
			t.Errorf("hasPendingLocal = %+v, %v; want false, nil", hasPending, err)
		}
	})
}
