package postgres

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/wal/message"
)

// insertDueMessageToListedNumber returns a scheduled message that has not been promoted yet.
func (f *fixture) insertDueMessageToListedNumber(t *testing.T) message.ID {
	t.Helper()
	r := f.gen.record("text")
	r.Channel, r.To, r.Destination = message.ChannelWhatsApp, "+4915112345678", "whatsapp"
	r.SendAt = r.AcceptedAt().Add(time.Second)
	mustSucceed(t, f.UpdateSuppressions(t.Context(), []message.Suppression{
		{Account: r.Account, Address: r.To, Reason: message.ReasonManual, CreatedAt: time.Now()}}, 0))
	f.insert(t, r)
	time.Sleep(time.Second)
	f.wantStatus(t, r.ID, message.Scheduled)
	return r.ID
}

func (f *fixture) wantStatus(t *testing.T, id message.ID, want message.Status) {
	t.Helper()
	if r, err := f.Get(t.Context(), "", id); err != nil || r.Status != want {
		t.Errorf("got the status %v and the error %v, want %v", r.Status, err, want)
	}
}

func (f *fixture) wantSuppressedWhenPromoted(t *testing.T, id message.ID) {
	t.Helper()
	if ready, _, err := f.MarkDueDeliveriesReady(t.Context(), 10); err != nil || len(ready) > 0 {
		t.Errorf("got %d ready deliveries and the error %v, want neither", len(ready), err)
	}
	f.wantStatus(t, id, message.Suppressed)
}

// testDueMessageIsCheckedAfterTakeover lets a node promote a message that it listed before it lost
// its queue.
func testDueMessageIsCheckedAfterTakeover(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	a := startNode(t, pg, url, 1)
	id, lostQueue := a.insertDueMessageToListedNumber(t), a.Ownership().Queues[0]
	b := startNode(t, pg, url, 2)
	a.setHeartbeatsStopped(true)
	b.waitForTakeover(t, lostQueue)
	promoted, err := a.markDeliveriesReady(t.Context(), []message.ID{id}, sink.MaxBatchBytes)
	if err != nil || len(promoted) > 0 {
		t.Errorf("the previous owner promoted %d deliveries, error %v", len(promoted), err)
	}
	b.wantStatus(t, id, message.Scheduled)
	b.wantSuppressedWhenPromoted(t, id)
}

// testDueMessageWaitsUntilItCanBeChecked makes first the suppression list unreadable, and then the
// message.
func testDueMessageWaitsUntilItCanBeChecked(t *testing.T, pg *pgtest.Postgres) {
	f := startNode(t, pg, pg.NewDatabase(), 1)
	id := f.insertDueMessageToListedNumber(t)
	f.exec(t, "ALTER TABLE suppressions RENAME reason TO hidden")
	if ready, _, err := f.MarkDueDeliveriesReady(t.Context(), 10); err == nil || len(ready) > 0 {
		t.Errorf("got %d ready deliveries and the error %v, want only an error", len(ready), err)
	}
	f.exec(t, "ALTER TABLE suppressions RENAME hidden TO reason")
	eventually(t, "the store is up", f.healthProbe(true))

	f.exec(t, `UPDATE messages SET attempts = '"odd"'`)
	if ready, _, err := f.MarkDueDeliveriesReady(t.Context(), 10); err != nil || len(ready) > 0 {
		t.Errorf("got %d ready deliveries and the error %v, want neither", len(ready), err)
	}
	f.exec(t, "UPDATE messages SET attempts = NULL")
	restarted := startNode(t, pg, f.url, 1)
	if n := len(restarted.readyDeliveries(t)); n > 0 {
		t.Errorf("%d deliveries are ready after the repair, want none", n)
	}
	restarted.wantSuppressedWhenPromoted(t, id)
}
