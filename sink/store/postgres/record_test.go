package postgres

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/wal/message"
)

// An early report has changed the first message. A batch of reports now locks both, in order.
func testOutcomesDoNotDeadlockWithReports(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	records := f.gen.webhookRecords(2)
	records[0].Channel, records[1].Channel = message.ChannelSMS, message.ChannelSMS
	f.insert(t, records...)
	var changes []sink.DeliveryChange
	for _, d := range f.readyDeliveries(t) {
		changes = append(changes, sink.DeliveryChange{Delivery: d, State: message.State{Status: message.Sent}})
	}
	f.exec(t, "UPDATE messages SET status = 'sent' WHERE id = $1", records[0].ID)
	const lockSQL = "SELECT FROM messages WHERE id = $1 FOR UPDATE NOWAIT"
	f.exec(t, "BEGIN")
	f.exec(t, lockSQL, records[0].ID)
	recordErr := make(chan error)
	go func() { recordErr <- f.RecordChanges(t.Context(), changes) }()
	time.Sleep(100 * time.Millisecond)
	if _, err := f.conn.Exec(t.Context(), lockSQL, records[1].ID); err != nil {
		t.Errorf("the outcomes hold the later message while they wait for the earlier one: %v", err)
	}
	f.exec(t, "ROLLBACK")
	mustSucceed(t, <-recordErr)
}
