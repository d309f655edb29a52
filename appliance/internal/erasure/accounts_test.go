package erasure

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/internal/tracking"
	"forebay/raftstate/stop"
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

// listWAL holds emails, whose IDs start with their index.
type listWAL struct {
	tracking.WAL
	messages []message.Message
}

func (w listWAL) FindByPayload(_ context.Context, match func([]byte) bool) (ids []message.ID, _ error) {
	for i, m := range w.messages {
		m.Channel = message.ChannelEmail
		if match(m.AppendEncoded(nil)) {
			ids = append(ids, message.ID{byte(i)})
		}
	}
	return ids, nil
}

// Deleting an account cancels the messages that this search finds.
func TestWALSearchOmitsOtherAccountsThatMentionTheName(t *testing.T) {
	wal := listWAL{messages: []message.Message{
		{Account: "acme2"}, {Account: "acme"}, {Account: "acme~2"}, {Account: "other", Body: "acme"},
	}}
	eraser := New(Config{Tracker: tracking.New(tracking.Config{WAL: wal})})

	ids, err := eraser.listAccountIDsInWAL(t.Context(), "acme")
	if want := []message.ID{{1}}; err != nil || !slices.Equal(ids, want) {
		t.Errorf("got %v, %v, want %v", ids, err, want)
	}
}

// Node 1 has reported its last ID. Node 2 has not, and is judged by the time of the first request.
func TestRenewedCutoffCoversNoLaterMessage(t *testing.T) {
	at := time.Now().Add(-time.Minute)
	idAt := func(node uint16, offset time.Duration, counter uint16) message.ID {
		return message.NewID(uint64(at.Add(offset).UnixMilli()), counter, node, message.Normal, 1)
	}
	original := stop.Stop{At: at, Account: "acme", Cutoff: &stop.Cutoff{LastIDs: []message.ID{idAt(1, 0, 7)}}}

	renewed := renewCutoff(original, []uint16{1, 2})
	if !renewed.At.After(at) || renewed.Account != "acme" {
		t.Errorf("got %+v, want a later stop of the same account", renewed)
	}
	for id, want := range map[message.ID]bool{
		idAt(1, 0, 7): true, idAt(1, 0, 8): false, idAt(2, -time.Millisecond, 4095): true, idAt(2, 0, 0): false,
	} {
		if got := renewed.IsAfter(id); got != want {
			t.Errorf("covers %s of node %d: got %v, want %v", id, id.Node(), got, want)
		}
	}
}
