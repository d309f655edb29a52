package drain_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal/message"
)

// If another node may have a replica of a message, the store decides about its cancellation. Cancel
// must report that decision even while the message is still in the WAL. ErrNotFound is only for a
// message that the dispatcher can cancel: for any other, the caller would ask again without a pause.
func TestCancelOfReplicatedMessageReportsWhatTheStoreHas(t *testing.T) {
	for _, test := range []struct {
		name    string
		stored  message.Status // by the other node; 0 means that it has not stored the message
		want    message.Status
		wantErr error
	}{
		{name: "not stored", want: message.Canceled},
		{name: "already sent", stored: message.Sent, want: message.Sent},
		{name: "queued", stored: message.Queued, wantErr: sink.ErrNotFound},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t)
				// The only worker hangs in its first insert, so later messages stay in the WAL.
				release := make(chan struct{})
				var inserts atomic.Int32
				w.store.Intercept = func(context.Context) error {
					if inserts.Add(1) == 1 {
						<-release
					}
					return nil
				}
				w.accept(toHook("a"), 1)
				p := w.start(drain.Config{
					Workers: 1, Settings: drain.Settings{BatchSize: 1}, IsUnreplicated: func(message.ID) bool { return false },
				})
				defer p.stop()
				defer close(release)
				synctest.Wait()
				id := w.accept(toHook("a"), 1)[0]
				if test.stored != 0 {
					w.store.records[id] = message.Record{State: message.State{Status: test.stored}}
				}

				got, err := p.Cancel(t.Context(), id)
				if !errors.Is(err, test.wantErr) || err == nil && got.Status != test.want {
					t.Errorf("got %v, %v; want %v, %v", got.Status, err, test.want, test.wantErr)
				}
			})
		})
	}
}

// A cancellation may be the only insert that notices an outage, and it gives up when its request
// times out. The workers must not wait for that insert to succeed.
func TestDrainResumesAfterACancellationGaveUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t)
		w.store.SetDown("connection refused")
		p := w.start(drain.Config{Workers: 1, IsUnreplicated: func(message.ID) bool { return false }})
		defer p.stop()
		ids := w.accept(toHook("a"), 2)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if _, err := p.Cancel(ctx, ids[0]); !errors.Is(err, message.ErrUnavailable) {
			t.Fatalf("cancel during the outage: %v", err)
		}

		w.store.SetDown("")
		time.Sleep(time.Second)
		if got := w.store.count(); got != len(ids) {
			t.Errorf("%d of %d messages are stored a second after the outage", got, len(ids))
		}
	})
}
