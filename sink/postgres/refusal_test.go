package postgres

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// testRowRefused: the database has a rule against some rows. They are set aside,
// alone, with a reason for operators and words for the client.
func testRowRefused(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	for name, rule := range map[string]struct{ make, drop string }{
		"check": {"ALTER TABLE messages ADD CONSTRAINT no_secrets CHECK (body NOT LIKE 'bad%')", "ALTER TABLE messages DROP CONSTRAINT no_secrets"},
		"trigger": {`CREATE OR REPLACE FUNCTION complain() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'no_secrets'; END $$;
			CREATE TRIGGER complain BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.body LIKE 'bad%') EXECUTE FUNCTION complain()`,
			sinktest.DropTriggerSQL("complain")},
		"unique": {"CREATE UNIQUE INDEX no_secrets ON messages (id, left(body, 3)) WHERE body LIKE 'bad%'; " +
			"ALTER TABLE messages ADD CONSTRAINT no_secrets CHECK (body NOT LIKE 'bad%')", "DROP INDEX no_secrets; ALTER TABLE messages DROP CONSTRAINT no_secrets"},
	} {
		for _, keyed := range []bool{false, true} {
			account := fmt.Sprintf("%s/keyed=%v", name, keyed)
			t.Logf("case %s", account)
			testOneRule(t, w, account, rule.make, rule.drop, keyed)
		}
	}
}

func testOneRule(t *testing.T, w *world, account, rule, drop string, keyed bool) {
	first := w.n.seq + 1
	before := w.n.record("bad, but before the rule")
	before.Account = account
	stored := w.insert(t, before)[0]
	w.exec(t, strings.Replace(rule, "CHECK (body NOT LIKE 'bad%')", "CHECK (body NOT LIKE 'bad%') NOT VALID", 1))

	batch := w.n.records(40)
	bad := map[int]bool{0: true, 17: true, 18: true, 39: true}
	for i := range batch {
		batch[i].Account = account
		if bad[i] {
			batch[i].Body = "bad and private"
		}
		if keyed {
			batch[i].IdempotencyKey = batch[i].ID.String()
		}
	}
	results := w.insert(t, append(batch, before)...)
	for i := range batch {
		want := sink.InsertNew
		if bad[i] {
			want = sink.InsertQuarantined
		}
		if results[i].Outcome != want {
			t.Errorf("outcome of %d = %v, want %v", i, results[i].Outcome, want)
		}
	}
	if diff := cmp.Diff(sink.InsertResult{Outcome: sink.InsertExisting, State: stored.State}, results[40]); diff != "" {
		t.Errorf("repeat of what was stored before the rule (-want +got):\n%s", diff)
	}
	e := results[0].State.Error
	if e == nil || e.Code != "store_refused" || e.Category != "store" || e.Retryable || strings.Contains(e.Message, "no_secrets") {
		t.Errorf("error for the client = %+v", e)
	}
	if n := w.number(t, "SELECT count(*) FROM messages WHERE rejected_payload IS NOT NULL AND body IS NULL AND account = $1", account); n != 4 {
		t.Errorf("%d rows without their texts, want 4", n)
	}
	if log := w.log.String(); !strings.Contains(log, "no_secrets") || strings.Contains(log, "private") {
		t.Errorf("the log does not name the rule, or quotes the message:\n%s", log)
	}
	if n := w.number(t, "SELECT count(*) FROM claims WHERE account = $1 AND id IN (SELECT id FROM messages WHERE rejected_payload IS NOT NULL)", account); n != 0 {
		t.Errorf("%d refused messages hold their key", n)
	}
	page, err := w.List(context.Background(), message.Query{Account: account, Status: message.Failed, Limit: 3})
	if err != nil || len(page.Records) != 3 || page.Next.IsZero() || page.Records[0].ID != batch[39].ID || page.Records[0].Body != "bad and private" {
		t.Errorf("list of the failed: %d records, next %v, error %v", len(page.Records), page.Next, err)
	}

	// A repeat changes nothing.
	again := w.insert(t, batch...)
	for i := range batch {
		if want := (sink.InsertResult{Outcome: sink.InsertExisting, State: results[i].State}); !cmp.Equal(want, again[i]) {
			t.Errorf("repeat of %d (-want +got):\n%s", i, cmp.Diff(want, again[i]))
		}
	}
	w.exec(t, drop)
	tally, err := w.CountInRange(context.Background(), w.n.number, first, w.n.seq)
	if err != nil || tally != (sink.MessageCounts{Stored: 41, Final: 41}) {
		t.Errorf("tally = %+v, error %v, want all 41", tally, err)
	}
	page, err = w.List(context.Background(), message.Query{Account: account, Limit: 1000})
	if err != nil || len(page.Records) != 41 {
		t.Errorf("list of all: %d records, error %v, want 41", len(page.Records), err)
	}
}

// testOutcomeRefused: the database has a rule against a service's words. The outcome counts without
// them, and the others of its batch with theirs.
func testOutcomeRefused(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	w.exec(t, "ALTER TABLE messages ADD CONSTRAINT no_secrets CHECK (error::text NOT LIKE '%private%' AND attempts::text NOT LIKE '%private%')")
	batch := w.n.letters(5)
	var changes []sink.Change
	for i, r := range w.insert(t, batch...) {
		batch[i].State = r.State
		state := r.State
		state.Status, state.Error = message.Failed, &message.Failure{Code: "gone", Message: "text"}
		state.Attempts = []message.Attempt{{Number: 1, Outcome: "permanent_failure", Cause: "text"}}
		if i == 2 {
			state.Error.Message, state.Attempts[0].Cause = "private", "private"
		}
		changes = append(changes, sink.Change{Delivery: &sink.Delivery{Record: batch[i]}, State: state})
	}
	if err := w.RecordChanges(t.Context(), changes); err != nil {
		t.Fatalf("record: %v", err)
	}
	for i, r := range batch {
		want := map[bool]string{true: "", false: "text"}[i == 2]
		got, err := w.Get(t.Context(), "", r.ID)
		if err != nil || got.Status != message.Failed || got.Error == nil || got.Error.Code != "gone" || got.Error.Message != want || len(got.Attempts) != 1 || got.Attempts[0].Cause != want {
			t.Errorf("outcome %d: %+v, error %v", i, got.State, err)
		}
	}
}

// testSpoiledRows: somebody has deleted the row of a message that waits, or written something into it that nobody can
// read, and the database lets a third not be changed. Each is set aside alone and named; the others go on. What
// was mended is sent after the next start.
func testSpoiledRows(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	spoil := func(batch []message.Record) {
		w.exec(t, "DELETE FROM messages WHERE id = $1", [16]byte(batch[0].ID))
		w.exec(t, "UPDATE messages SET status = 'odd' WHERE id = $1", [16]byte(batch[1].ID))
	}
	insert := func() []message.Record {
		batch := w.n.letters(6)
		for i, r := range w.insert(t, batch...) {
			batch[i].State = r.State
		}
		return batch
	}
	read := insert()
	spoil(read)
	if found := w.ready(t); len(found) != 4 {
		t.Errorf("%d deliveries are read, want 4", len(found))
	}
	w.ends(t, w.ready(t))

	scheduled := w.n.letters(6)
	for i := range scheduled {
		scheduled[i].SendAt = scheduled[i].AcceptedAt().Add(time.Second)
	}
	w.insert(t, scheduled...)
	w.exec(t, fmt.Sprintf(`CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'never'; END $$;
		CREATE TRIGGER refuse BEFORE UPDATE ON messages FOR EACH ROW WHEN (OLD.id = '%s') EXECUTE FUNCTION refuse()`, scheduled[2].ID))
	spoil(scheduled)
	time.Sleep(time.Until(scheduled[0].SendAt))
	var woken []*sink.Delivery
	eventually(t, "all others are woken", func() error {
		found, next, err := w.PromoteDue(t.Context(), 10)
		if woken = append(woken, found...); err != nil || len(woken) != 3 || next >= 0 {
			return fmt.Errorf("%d are woken, the next is due in %v, error %v", len(woken), next, err)
		}
		return nil
	})

	// An outcome that can't be recorded, and reports.
	sent := insert()
	var changes []sink.Change
	var reports []message.Report
	for i := range sent {
		state := sent[i].State
		state.Status, state.SentAt, state.ProviderID = message.Sent, time.Now(), fmt.Sprint("provider ", i)
		changes = append(changes, sink.Change{Delivery: &sink.Delivery{Record: sent[i]}, State: state})
		reports = append(reports, message.Report{Channel: message.ChannelWebhook, ProviderID: state.ProviderID, Status: message.Delivered, At: time.Now()})
	}
	w.exec(t, "INSERT INTO reports (channel, provider_id, status, reported_at) VALUES ('webhook', 'provider 1', 'odd', now())")
	refuse := func(id message.ID) {
		w.exec(t, sinktest.DropTriggerSQL("refuse"))
		w.exec(t, fmt.Sprintf("CREATE TRIGGER refuse BEFORE UPDATE ON messages FOR EACH ROW WHEN (OLD.id = '%s') EXECUTE FUNCTION refuse()", id))
	}
	refuse(sent[3].ID)
	if err := w.RecordChanges(t.Context(), changes); err != nil {
		t.Errorf("record: %v", err)
	}
	refuse(sent[4].ID)
	if err := w.ApplyReports(t.Context(), reports); err != nil {
		t.Errorf("report: %v", err)
	}
	delivered := 0
	for i := range sent {
		if r, err := w.Get(t.Context(), "", sent[i].ID); err == nil && r.Status == message.Delivered {
			delivered++
		}
	}
	if delivered != 4 {
		t.Errorf("%d messages were delivered by reports, want 4", delivered)
	}
	for _, id := range []message.ID{read[0].ID, read[1].ID, scheduled[0].ID, scheduled[1].ID, scheduled[2].ID, sent[3].ID} {
		if !strings.Contains(w.log.String(), id.String()) {
			t.Errorf("the log does not name %s", id)
		}
	}

	w.exec(t, sinktest.DropTriggerSQL("refuse"))
	w.exec(t, "UPDATE messages SET status = 'queued' WHERE status = 'odd'")
	w.ends(t, w.ready(t))
	again := downWorld(t, pg, w.url, func(c *Config) { c.Node = 7 })
	sinktest.StartStore(t, again.Store)
	if _, _, err := again.PromoteDue(t.Context(), 10); err != nil {
		t.Errorf("wake: %v", err)
	}
	if found := again.ready(t); len(found) != 4 {
		t.Errorf("%d deliveries go on after the next start, want the 4 that were mended", len(found))
	}
}

// testNotTaken: a trigger drops some rows without an error, a rule knows an account alone, and a day can't have a partition. These
// stay in the log, and the others are stored. Where the table takes no row at all, the batch fails, until somebody has looked.
func testNotTaken(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	w.exec(t, `CREATE FUNCTION swallow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;
		CREATE TRIGGER swallow BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.seq % 10 = 0) EXECUTE FUNCTION swallow();
		ALTER TABLE messages ADD CHECK (account = 'account')`)
	old := dayAt(time.Now()) - 200
	w.exec(t, fmt.Sprintf("CREATE TABLE archive PARTITION OF messages FOR VALUES FROM ('%s') TO ('%s')", message.MinIDAt(old.start().Add(12*time.Hour)), (old+10).firstID()))
	batch := w.n.records(50)
	batch[3].Account = "never"
	batch[4].ID = message.NewID(uint64(old)*millisPerDay, 1, 7, message.Normal, 1)
	for i, r := range w.insert(t, batch...) {
		if refused := batch[i].Seq%10 == 0 || i == 3 || i == 4; refused != (r.Outcome == sink.InsertRejected) || !refused && r.Outcome != sink.InsertNew {
			t.Errorf("outcome of %d is %v", i, r.Outcome)
		}
	}
	if !strings.Contains(w.log.String(), "trigger") || !strings.Contains(w.log.String(), batch[3].ID.String()) {
		t.Error("the log does not say what to look for")
	}
	for _, rule := range []string{`CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'never'; END $$;
		CREATE CONSTRAINT TRIGGER late AFTER INSERT ON messages DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION fail()`,
		"ALTER TABLE messages ADD CHECK (seq < 0) NOT VALID"} {
		w.exec(t, rule)
		if _, err := w.Insert(t.Context(), w.n.records(1)); err == nil || !strings.Contains(err.Error(), "no row") {
			t.Errorf("%s: insert: %v, want an error that says that the table takes none", rule, err)
		}
	}
}

// testOneAccountNotTaken: the database takes no message of the account that has sent nearly all. Those of others must not wait.
func testOneAccountNotTaken(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	before, now := w.n.records(20), uint64(time.Now().UnixMilli())
	for i := range before {
		before[i].ID = message.NewID(now-10_000, uint16(i), 7, message.Normal, 1)
	}
	before[0].Account = "other"
	w.insert(t, before...)
	w.exec(t, "ALTER TABLE messages ADD CHECK (account <> 'account') NOT VALID")
	batch := w.n.records(2)
	batch[1].Account = "other"
	if r := w.insert(t, batch...); r[0].Outcome != sink.InsertRejected || r[1].Outcome != sink.InsertNew {
		t.Errorf("outcomes %v and %v, want refused and new", r[0].Outcome, r[1].Outcome)
	}
}

// testPoison: what no text of PostgreSQL can hold is replaced, in each field that somebody else
// fills. (httpapi lets none of it in; the store
// must not depend on that.)
func testPoison(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	for _, poison := range []string{"nul \x00", "half \xc3", "surrogate \xed\xa0\x80"} {
		for field, spoil := range map[string]func(*message.Record){
			"account":     func(r *message.Record) { r.Account = poison },
			"to":          func(r *message.Record) { r.To = poison },
			"body":        func(r *message.Record) { r.Body = poison },
			"client ref":  func(r *message.Record) { r.ClientRef = poison },
			"key":         func(r *message.Record) { r.IdempotencyKey = poison },
			"provider id": func(r *message.Record) { r.ProviderID = poison },
			"parts":       func(r *message.Record) { r.Parts = &message.Parts{ReplyTo: poison} },
			"metadata":    func(r *message.Record) { r.Metadata = []message.MetadataPair{{Key: "k", Value: poison}} },
			"error":       func(r *message.Record) { r.Error = &message.Failure{Message: poison} },
		} {
			good, bad := w.n.record("good"), w.n.record("bad")
			spoil(&bad)
			for i, r := range w.insert(t, bad, good) {
				if r.Outcome != sink.InsertNew {
					t.Errorf("%s %q: outcome %d is %v", field, poison, i, r.Outcome)
				}
			}
			if got, err := w.Get(context.Background(), "", bad.ID); err != nil || got.Body == "" {
				t.Errorf("%s %q came back with error %v and body %q", field, poison, err, got.Body)
			}
		}
		// A question with poison in it is the asker's fault, not an outage.
		var down *sink.UnavailableError
		if _, err := w.List(context.Background(), message.Query{Account: poison, Limit: 1}); err == nil || errors.As(err, &down) {
			t.Errorf("list of account %q: error %v", poison, err)
		}
	}
}
