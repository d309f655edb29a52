package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// testRejectedRowsAreQuarantined adds constraints and triggers that make PostgreSQL reject some
// rows. The messages in those rows must be quarantined, that is, stored as failed and without their
// content. No other message may be quarantined. The log output must give the cause, whereas the
// client gets a generic error.
func testRejectedRowsAreQuarantined(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	for name, rule := range map[string]struct{ createSQL, dropSQL string }{
		"check": {"ALTER TABLE messages ADD CONSTRAINT no_secrets CHECK (body NOT LIKE 'bad%')",
			"ALTER TABLE messages DROP CONSTRAINT no_secrets"},
		"trigger": {`CREATE OR REPLACE FUNCTION complain() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no_secrets'; END $$;
			CREATE TRIGGER complain BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.body LIKE 'bad%') EXECUTE FUNCTION complain()`,
			pgtest.DropTriggerSQL("complain")},
		"unique": {"CREATE UNIQUE INDEX no_secrets ON messages (id, left(body, 3)) WHERE body LIKE 'bad%'; " +
			"ALTER TABLE messages ADD CONSTRAINT no_secrets CHECK (body NOT LIKE 'bad%')",
			"DROP INDEX no_secrets; ALTER TABLE messages DROP CONSTRAINT no_secrets"},
	} {
		for _, withIdempotencyKey := range []bool{false, true} {
			account := fmt.Sprintf("%s/keyed=%v", name, withIdempotencyKey)
			t.Logf("case %s", account)
			checkRejectedRowIsQuarantined(t, f, account, rule.createSQL, rule.dropSQL, withIdempotencyKey)
		}
	}
}

func checkRejectedRowIsQuarantined(
	t *testing.T, f *fixture, account, createRuleSQL, dropRuleSQL string, withIdempotencyKeys bool,
) {
	firstSeq := f.gen.seq + 1
	recordBeforeRule := f.gen.record("bad, but before the rule")
	recordBeforeRule.Account = account
	storedResult := f.insert(t, recordBeforeRule)[0]
	f.exec(t,
		strings.Replace(createRuleSQL, "CHECK (body NOT LIKE 'bad%')", "CHECK (body NOT LIKE 'bad%') NOT VALID", 1))

	batch := f.gen.records(40)
	isBadIndex := map[int]bool{0: true, 17: true, 18: true, 39: true}
	for i := range batch {
		batch[i].Account = account
		if isBadIndex[i] {
			batch[i].Body = "bad and private"
		}
		if withIdempotencyKeys {
			batch[i].IdempotencyKey = batch[i].ID.String()
		}
	}
	results := f.insert(t, append(batch, recordBeforeRule)...)
	for i := range batch {
		want := sink.InsertStored
		if isBadIndex[i] {
			want = sink.InsertQuarantined
		}
		if results[i].Outcome != want {
			t.Errorf("outcome of %d = %v, want %v", i, results[i].Outcome, want)
		}
	}
	if diff := cmp.Diff(sink.InsertResult{Outcome: sink.InsertAlreadyStored, State: storedResult.State},
		results[40]); diff != "" {
		t.Errorf("reinsert of a message stored before the rule (-want +got):\n%s", diff)
	}
	e := results[0].State.Error
	if e == nil || e.Code != "store_refused" || e.Category != "store" || e.Retryable ||
		strings.Contains(e.Message, "no_secrets") {
		t.Errorf("error for the client = %+v", e)
	}
	if n := f.queryInt(t,
		"SELECT count(*) FROM messages WHERE rejected_payload IS NOT NULL AND body IS NULL AND account = $1",
		account); n != 4 {
		t.Errorf("%d rows without content, want 4", n)
	}
	if log := f.log.String(); !strings.Contains(log, "no_secrets") || strings.Contains(log, "private") {
		t.Errorf("the log does not name the rule, or quotes the message:\n%s", log)
	}
	if n := f.queryInt(t,
		"SELECT count(*) FROM claims WHERE account = $1 AND id IN (SELECT id FROM messages WHERE rejected_payload "+
			"IS NOT NULL)", account); n != 0 {
		t.Errorf("%d rejected messages hold their idempotency key, want 0", n)
	}
	page, err := f.List(context.Background(), message.Query{Account: account, Status: message.Failed, Limit: 3})
	if err != nil || len(page.Records) != 3 || page.Next.IsZero() || page.Records[0].ID != batch[39].ID ||
		page.Records[0].Body != "bad and private" {
		t.Errorf("list failed messages: %d records, next %v, error %v", len(page.Records), page.Next, err)
	}

	// Inserting the batch again changes nothing.
	reinsertResults := f.insert(t, batch...)
	for i := range batch {
		if want := (sink.InsertResult{Outcome: sink.InsertAlreadyStored, State: results[i].State}); !cmp.Equal(want,
			reinsertResults[i]) {
			t.Errorf("reinsert of record %d (-want +got):\n%s", i, cmp.Diff(want, reinsertResults[i]))
		}
	}
	f.exec(t, dropRuleSQL)
	counts, err := f.CountInSequenceRange(context.Background(), f.gen.nodeNumber, firstSeq, f.gen.seq)
	if err != nil || counts != (sink.MessageCounts{Stored: 41, Final: 41}) {
		t.Errorf("counts = %+v, error %v, want all 41", counts, err)
	}
	page, err = f.List(context.Background(), message.Query{Account: account, Limit: 1000})
	if err != nil || len(page.Records) != 41 {
		t.Errorf("list all messages: %d records, error %v, want 41", len(page.Records), err)
	}
}

// testOutcomeIsStoredWithoutTextThatDatabaseRejects adds a constraint that rejects text from a
// provider's response. The result of the delivery attempt that got this response must be recorded
// without the text. The other results in the batch must be recorded in full.
func testOutcomeIsStoredWithoutTextThatDatabaseRejects(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	f.exec(t,
		"ALTER TABLE messages ADD CONSTRAINT no_secrets CHECK (error::text NOT LIKE '%private%' AND attempts::text "+
			"NOT LIKE '%private%')")
	batch := f.gen.webhookRecords(5)
	var changes []sink.DeliveryChange
	for i, r := range f.insert(t, batch...) {
		batch[i].State = r.State
		state := r.State
		state.Status, state.Error = message.Failed, &message.Failure{Code: "gone", Message: "text"}
		state.Attempts = []message.Attempt{{Number: 1, Outcome: "permanent_failure", Cause: "text"}}
		if i == 2 {
			state.Error.Message, state.Attempts[0].Cause = "private", "private"
		}
		changes = append(changes, sink.DeliveryChange{Delivery: &sink.Delivery{Record: batch[i]}, State: state})
	}
	if err := f.RecordChanges(t.Context(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
	for i, r := range batch {
		want := map[bool]string{true: "", false: "text"}[i == 2]
		got, err := f.Get(t.Context(), "", r.ID)
		if err != nil || got.Status != message.Failed || got.Error == nil || got.Error.Code != "gone" ||
			got.Error.Message != want || len(got.Attempts) != 1 || got.Attempts[0].Cause != want {
			t.Errorf("outcome %d: %+v, error %v", i, got.State, err)
		}
	}
}

// testBadRowsAreQuarantined covers pending messages whose rows were deleted, made unreadable, or
// protected against updates. Each such message must be logged and taken out of the delivery queue,
// without blocking the others. Messages whose rows are repaired must be queued again after the next
// start.
func testBadRowsAreQuarantined(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	corruptRows := func(batch []message.Record) {
		f.exec(t, "DELETE FROM messages WHERE id = $1", [16]byte(batch[0].ID))
		f.exec(t, "UPDATE messages SET status = 'odd' WHERE id = $1", [16]byte(batch[1].ID))
	}
	insert := func() []message.Record {
		batch := f.gen.webhookRecords(6)
		for i, r := range f.insert(t, batch...) {
			batch[i].State = r.State
		}
		return batch
	}
	queuedRecords := insert()
	corruptRows(queuedRecords)
	if found := f.readyDeliveries(t); len(found) != 4 {
		t.Errorf("got %d ready deliveries, want 4", len(found))
	}
	f.markDelivered(t, f.readyDeliveries(t))

	scheduledRecords := f.gen.webhookRecords(6)
	for i := range scheduledRecords {
		scheduledRecords[i].SendAt = scheduledRecords[i].AcceptedAt().Add(time.Second)
	}
	f.insert(t, scheduledRecords...)
	f.exec(t,
		fmt.Sprintf(
			`CREATE FUNCTION reject_update() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'never'; END $$;
		CREATE TRIGGER reject_update BEFORE UPDATE ON messages FOR EACH ROW WHEN (OLD.id = '%s') EXECUTE FUNCTION reject_update()`,
			scheduledRecords[2].ID,
		))
	corruptRows(scheduledRecords)
	time.Sleep(time.Until(scheduledRecords[0].SendAt))
	var promotedDeliveries []*sink.Delivery
	eventually(t, "the intact deliveries are promoted", func() error {
		found, nextDueIn, err := f.MarkDueDeliveriesReady(t.Context(), 10)
		if promotedDeliveries = append(promotedDeliveries, found...); err != nil || len(promotedDeliveries) != 3 ||
			nextDueIn >= 0 {
			return fmt.Errorf("%d promoted, the next is due in %v, error %v", len(promotedDeliveries), nextDueIn, err)
		}
		return nil
	})

	// Make the database reject two updates: one that records an attempt's outcome, and one that
	// applies a delivery report. Also store a report that cannot be read back, because its status
	// is invalid.
	sent := insert()
	var changes []sink.DeliveryChange
	var reports []message.Report
	for i := range sent {
		state := sent[i].State
		state.Status, state.SentAt, state.ProviderID = message.Sent, time.Now(), fmt.Sprint("provider ", i)
		changes = append(changes, sink.DeliveryChange{Delivery: &sink.Delivery{Record: sent[i]}, State: state})
		reports = append(reports, message.Report{
			Channel: message.ChannelWebhook, ProviderID: state.ProviderID, Status: message.Delivered, At: time.Now(),
		})
	}
	f.exec(t,
		"INSERT INTO reports (channel, provider_id, status, reported_at) VALUES ('webhook', 'provider 1', "+
			"'odd', now())")
	rejectUpdates := func(id message.ID) {
		f.exec(t, pgtest.DropTriggerSQL("reject_update"))
		f.exec(t,
			fmt.Sprintf("CREATE TRIGGER reject_update BEFORE UPDATE ON messages FOR EACH ROW WHEN (OLD.id = '%s') "+
				"EXECUTE FUNCTION reject_update()", id))
	}
	rejectUpdates(sent[3].ID)
	if err := f.RecordChanges(t.Context(), changes); err != nil {
		t.Errorf("record: %v", err)
	}
	rejectUpdates(sent[4].ID)
	if err := f.ApplyReports(t.Context(), reports); err != nil {
		t.Errorf("report: %v", err)
	}
	deliveredCount := 0
	for i := range sent {
		if r, err := f.Get(t.Context(), "", sent[i].ID); err == nil && r.Status == message.Delivered {
			deliveredCount++
		}
	}
	if deliveredCount != 4 {
		t.Errorf("%d messages were delivered by reports, want 4", deliveredCount)
	}
	for _, id := range []message.ID{
		queuedRecords[0].ID, queuedRecords[1].ID, scheduledRecords[0].ID, scheduledRecords[1].ID,
		scheduledRecords[2].ID, sent[3].ID,
	} {
		if !strings.Contains(f.log.String(), id.String()) {
			t.Errorf("the log does not name %s", id)
		}
	}

	f.exec(t, pgtest.DropTriggerSQL("reject_update"))
	f.exec(t, "UPDATE messages SET status = 'queued' WHERE status = 'odd'")
	f.markDelivered(t, f.readyDeliveries(t))
	restartedFixture := newUnstartedFixture(t, pg, f.url, func(c *Config) { c.Node = 7 })
	sinktest.StartStore(t, restartedFixture.Store)
	if _, _, err := restartedFixture.MarkDueDeliveriesReady(t.Context(), 10); err != nil {
		t.Errorf("promote due deliveries: %v", err)
	}
	if found := restartedFixture.readyDeliveries(t); len(found) != 4 {
		t.Errorf("got %d ready deliveries after the restart, want the 4 that were fixed", len(found))
	}
}

// testUnstorableRowsAreRejected makes some rows unstorable in three ways:
//
//   - A trigger silently discards rows.
//   - A constraint allows only one account.
//   - The partition for one day cannot be created.
//
// The affected messages must be rejected, so that they stay in the WAL. The other messages must be
// stored. If the table accepts no rows at all, the whole batch must fail.
func testUnstorableRowsAreRejected(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	f.exec(t, `CREATE FUNCTION swallow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
		CREATE TRIGGER swallow BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.seq % 10 = 0) EXECUTE FUNCTION swallow();
		ALTER TABLE messages ADD CHECK (account = 'account')`)
	oldDay := dayAt(time.Now()) - 200
	f.exec(t, fmt.Sprintf("CREATE TABLE archive PARTITION OF messages FOR VALUES FROM ('%s') TO ('%s')",
		message.MinIDAt(oldDay.start().Add(12*time.Hour)), (oldDay+10).firstID()))
	batch := f.gen.records(50)
	batch[3].Account = "never"
	batch[4].ID = message.NewID(uint64(oldDay)*millisPerDay, 1, 7, message.Normal, 1)
	for i, r := range f.insert(t, batch...) {
		if wantRejected := batch[i].Seq%10 == 0 || i == 3 ||
			i == 4; wantRejected != (r.Outcome == sink.InsertRejected) ||
			!wantRejected && r.Outcome != sink.InsertStored {
			t.Errorf("outcome of %d is %v", i, r.Outcome)
		}
	}
	if !strings.Contains(f.log.String(), "trigger") || !strings.Contains(f.log.String(), batch[3].ID.String()) {
		t.Error("the log does not mention the trigger and the rejected message")
	}
	for _, rule := range []string{`CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'never'; END $$;
		CREATE CONSTRAINT TRIGGER late AFTER INSERT ON messages DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()`,
		"ALTER TABLE messages ADD CHECK (seq < 0) NOT VALID"} {
		f.exec(t, rule)
		if _, err := f.Insert(t.Context(), f.gen.records(1)); err == nil || !strings.Contains(err.Error(), "no row") {
			t.Errorf("%s: insert: got error %v, want an error that says the table accepts no rows", rule, err)
		}
	}
}

// testRejectedAccountDoesNotBlockOthers adds a table constraint that rejects every row of one
// account. Nearly all messages belong to that account. The store must not conclude that the table
// rejects every row, and must still store the messages of other accounts.
func testRejectedAccountDoesNotBlockOthers(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	earlierRecords, now := f.gen.records(20), uint64(time.Now().UnixMilli())
	for i := range earlierRecords {
		earlierRecords[i].ID = message.NewID(now-10_000, uint16(i), 7, message.Normal, 1)
	}
	earlierRecords[0].Account = "other"
	f.insert(t, earlierRecords...)
	f.exec(t, "ALTER TABLE messages ADD CHECK (account <> 'account') NOT VALID")
	batch := f.gen.records(2)
	batch[1].Account = "other"
	if r := f.insert(t, batch...); r[0].Outcome != sink.InsertRejected || r[1].Outcome != sink.InsertStored {
		t.Errorf("outcomes %v and %v, want rejected and new", r[0].Outcome, r[1].Outcome)
	}
}

// testInvalidTextIsSanitized puts bytes that PostgreSQL cannot store as text into every field that
// a client or provider controls. The store must replace those bytes. Package httpapi rejects such
// input, but the store must not depend on that.
func testInvalidTextIsSanitized(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	for _, invalid := range []string{"nul \x00", "half \xc3", "surrogate \xed\xa0\x80"} {
		for field, setField := range map[string]func(*message.Record){
			"account":     func(r *message.Record) { r.Account = invalid },
			"to":          func(r *message.Record) { r.To = invalid },
			"body":        func(r *message.Record) { r.Body = invalid },
			"client ref":  func(r *message.Record) { r.ClientRef = invalid },
			"key":         func(r *message.Record) { r.IdempotencyKey = invalid },
			"provider id": func(r *message.Record) { r.ProviderID = invalid },
			"parts":       func(r *message.Record) { r.Parts = &message.ChannelFields{ReplyTo: invalid} },
			"metadata":    func(r *message.Record) { r.Metadata = []message.MetadataPair{{Key: "k", Value: invalid}} },
			"error":       func(r *message.Record) { r.Error = &message.Failure{Message: invalid} },
		} {
			validRecord, invalidRecord := f.gen.record("good"), f.gen.record("bad")
			setField(&invalidRecord)
			for i, r := range f.insert(t, invalidRecord, validRecord) {
				if r.Outcome != sink.InsertStored {
					t.Errorf("%s %q: outcome %d is %v", field, invalid, i, r.Outcome)
				}
			}
			if got, err := f.Get(context.Background(), "", invalidRecord.ID); err != nil || got.Body == "" {
				t.Errorf("%s %q came back with error %v and body %q", field, invalid, err, got.Body)
			}
		}
		// Invalid text in a query must be reported as the caller's error, not as an unavailable
		// store.
		var unavailable *sink.UnavailableError
		if _, err := f.List(context.Background(), message.Query{Account: invalid, Limit: 1}); err == nil ||
			errors.As(err, &unavailable) {
			t.Errorf("list of account %q: error %v", invalid, err)
		}
	}
}
