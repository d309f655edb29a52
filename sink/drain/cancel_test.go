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

// A message that is still in the local WAL may already be in the store, because a node that holds a
// replica may have inserted the message. Cancel must then report the status of the stored message.
//
// ErrNotFound makes the caller try again, so Cancel may return that error only if the stored
// message is pending. The dispatcher can then cancel the message. With any other status, the caller
// would retry in a busy loop.
func TestCancelOfReplicatedMessageReportsStoredStatus(t *testing.T) {
	for _, test := range []struct {
		name         string
		storedStatus message.Status // the status in which another node has stored the message; 0 if not stored
		want         message.Status
		wantErr      error
	}{
		{name: "not stored", want: message.Canceled},
		{name: "already sent", storedStatus: message.Sent, want: message.Sent},
		{name: "queued", storedStatus: message.Queued, wantErr: sink.ErrNotFound},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFixture(t)
				// The only worker hangs in its first insert, so later messages stay in the WAL.
				release := make(chan struct{})
				var insertCount atomic.Int32
				f.store.BeforeInsert = func(context.Context) error {
					if insertCount.Add(1) == 1 {
						<-release
					}
					return nil
				}
				f.appendMessageCopies(webhookMessage("a"), 1)
				p := f.start(drain.Config{
					Workers: 1, Settings: drain.Settings{BatchSize: 1}, Replicator: fakePeers{haveStaleReplicas: true},
				})
				defer p.stop()
				defer close(release)
				synctest.Wait()
				id := f.appendMessageCopies(webhookMessage("a"), 1)[0]
				if test.storedStatus != 0 {
					f.store.records[id] = message.Record{State: message.State{Status: test.storedStatus}}
				}

				got, err := p.Cancel(t.Context(), id)
				if !errors.Is(err, test.wantErr) || err == nil && got.Status != test.want {
					t.Errorf("got %v, %v; want %v, %v", got.Status, err, test.want, test.wantErr)
				}
			})
		})
	}
}

// To cancel a replicated message, Cancel performs its own insert into the store. During a store
// outage, Cancel abandons that insert when its context times out. The drain workers must resume
// after the outage, even if no other insert detected the outage.
func TestDrainResumesAfterMessageCancellationTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.store.SetDown("connection refused")
		p := f.start(drain.Config{Workers: 1, Replicator: fakePeers{haveStaleReplicas: true}})
		defer p.stop()
		ids := f.appendMessageCopies(webhookMessage("a"), 2)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if _, err := p.Cancel(ctx, ids[0]); !errors.Is(err, message.ErrUnavailable) {
			t.Fatalf("cancel during the outage: %v", err)
		}

		f.store.SetDown("")
		time.Sleep(time.Second)
		if got := f.store.count(); got != len(ids) {
			t.Errorf("%d of %d messages are stored a second after the outage", got, len(ids))
		}
	})
}

// startDuringOutage returns a drain whose only worker has read a message and keeps failing to insert
// it. The worker's copy of the message lacks any later change to the WAL.
func startDuringOutage(t *testing.T, peers fakePeers) (p *simulatedProcess, id message.ID, endOutage func()) {
	f := newFixture(t)
	var isUp atomic.Bool
	f.store.BeforeInsert = func(context.Context) error {
		if isUp.Load() {
			return nil
		}
		return &sink.UnavailableError{Err: errors.New("connection refused")}
	}

	p = f.start(drain.Config{Workers: 1, Replicator: peers})
	id = f.appendMessageCopies(webhookMessage("a"), 1)[0]
	time.Sleep(5 * time.Second)

	return p, id, func() {
		isUp.Store(true)
		time.Sleep(5 * time.Second)
	}
}

// Lookups have shown the message as canceled, although Cancel's own insert has failed.
func TestMessageStaysCanceledWhicheverInsertSucceeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, id, endOutage := startDuringOutage(t, fakePeers{haveStaleReplicas: true})
		defer p.stop()

		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
		defer cancel()
		if _, err := p.Cancel(ctx, id); !errors.Is(err, message.ErrUnavailable) {
			t.Fatalf("cancel during the outage: %v", err)
		}

		endOutage()
		if got := p.store.status(id); got != message.Canceled {
			t.Errorf("the message was stored as %v", got)
		}
	})
}

func TestMessageStaysCanceledIfRepeatedCancellationFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, id, endOutage := startDuringOutage(t, fakePeers{})
		defer p.stop()
		if _, err := p.Cancel(t.Context(), id); err != nil {
			t.Fatal(err)
		}

		p.mu.Lock()
		p.walFull = true
		p.mu.Unlock()
		if _, err := p.Cancel(t.Context(), id); err == nil {
			t.Fatal("Cancel succeeded although the WAL is full")
		}

		endOutage()
		if got := p.store.status(id); got != message.Canceled {
			t.Errorf("the message was stored as %v", got)
		}
	})
}

// A message that may have been stored may also have been sent, even if the store lacks the message,
// because a failover may have lost it.
func TestMessageFromBeforeRestartIsMaybeSentIfDue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		release := make(chan struct{})
		f.store.BeforeInsert = func(context.Context) error { <-release; return nil }
		scheduled := webhookMessage("a")
		scheduled.SendAt = time.Now().Add(time.Hour)
		ids := f.appendMessageCopies(webhookMessage("a"), 2)
		notDue := f.appendMessageCopies(scheduled, 1)[0]
		// The only worker hangs in the insert of the first message.
		p := f.start(drain.Config{Workers: 1, Settings: drain.Settings{MaxBatchBytes: 1}})
		defer p.stop()
		synctest.Wait()
		afterRestart := f.appendMessageCopies(webhookMessage("a"), 1)[0]
		want := map[message.ID]bool{ids[1]: true, notDue: false, afterRestart: false}
		for id, maybeSent := range want {
			if r, err := p.Cancel(t.Context(), id); err != nil || r.MaybeSent != maybeSent {
				t.Errorf("cancel message %d: got %+v, %v; want MaybeSent %v", r.Seq, r.State, err, maybeSent)
			}
		}
		close(release)
		time.Sleep(time.Second)
		want[ids[0]] = true
		for id, maybeSent := range want {
			if r, err := f.store.Get(t.Context(), "", id); err != nil || r.MaybeSent != maybeSent {
				t.Errorf("stored message %d: got %+v, %v; want MaybeSent %v", r.Seq, r.State, err, maybeSent)
			}
		}
	})
}

func TestMessageOfPartlyStoredBatchIsNotCanceledInWAL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.store.BeforeInsert = func(context.Context) error {
			return errors.Join(sink.ErrPartlyStored, &sink.UnavailableError{Err: errors.New("disk full")})
		}
		p := f.start(drain.Config{})
		defer p.stop()
		id := f.appendMessageCopies(webhookMessage("a"), 1)[0]
		time.Sleep(time.Second)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		if r, err := p.Cancel(ctx, id); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("got %v, %v; want a timeout", r.Status, err)
		}
	})
}
