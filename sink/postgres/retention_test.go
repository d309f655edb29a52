package postgres

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

const dayLong = 24 * time.Hour

// partitions asks the database for its partitions.
func (w *world) partitions(t *testing.T) []partition {
	t.Helper()
	all, err := queryRows(context.Background(), w.logger, connect(t, w.url), scanPartition, partitionsSQL)
	if err != nil {
		t.Fatalf("list partitions: %v", err)
	}
	return all
}

// tableOf is the partition that has a message.
func (w *world) tableOf(t *testing.T, id message.ID) string {
	t.Helper()
	all := w.partitions(t)
	return all[slices.IndexFunc(all, func(p partition) bool { return p.from <= dayOf(id) && dayOf(id) < p.to })].table
}

// testPartitionsOnDemand: ids of any day find their partition, from a backlog of
// weeks as from a node whose clock is ahead; also when somebody has dropped it.
func testPartitionsOnDemand(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	today := dayAt(time.Now())
	if all := w.partitions(t); all[0].from > today-1 || all[len(all)-1].to <= today+3 || len(all) > 3 {
		t.Errorf("partitions at the start: %v, want a few that have yesterday and the next three days", all)
	}
	var batch []message.Record
	for _, age := range []time.Duration{60 * dayLong, 20 * dayLong, 0, -9 * dayLong} {
		w.n.at = time.Now().Add(-age)
		for range 2 {
			batch = append(batch, w.n.record("body"))
		}
	}
	w.insert(t, batch...)
	w.checkAll(t)
	w.exec(t, "DROP TABLE "+w.tableOf(t, batch[0].ID))
	for i, r := range w.insert(t, batch...) {
		if want := map[bool]sink.InsertOutcome{true: sink.InsertNew, false: sink.InsertExisting}[i < 2]; r.Outcome != want {
			t.Errorf("outcome of %d = %v, want %v", i, r.Outcome, want)
		}
	}
	w.checkAll(t)
	// A partition of an operator's own takes what lies in it.
	old := dayAt(time.Now().Add(-200 * dayLong))
	w.exec(t, fmt.Sprintf("CREATE TABLE archive PARTITION OF messages FOR VALUES FROM ('%s') TO ('%s')", (old-10).firstID(), (old+10).firstID()))
	w.n.at = old.start()
	r := w.n.record("body")
	w.insert(t, r)
	if n := w.number(t, "SELECT count(*) FROM archive"); n != 1 {
		t.Errorf("%d messages in the operator's partition, want 1", n)
	}
	// One that an operator has detached is put back, with what is in it.
	detached := w.tableOf(t, batch[2].ID)
	w.exec(t, "ALTER TABLE messages DETACH PARTITION "+detached)
	w.insert(t, batch...)
	w.checkAll(t)
}

// testClockAhead: what is too old is so by the database's clock, too.
func testClockAhead(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, nil)
	for ahead, want := range map[time.Duration]time.Duration{365 * 24 * time.Hour: 0, -24 * time.Hour: -24 * time.Hour} {
		sure, err := w.conservativeNow(t.Context(), time.Now().Add(ahead))
		if off := time.Until(sure) - want; err != nil || off != 0 {
			t.Errorf("with a clock %v ahead it is %v (%v)", ahead, sure, err)
		}
	}
}

// testRetention: a partition goes when its day is over for the retention and
// none of its rows is younger; nothing else goes.
func testRetention(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Retention = 10 * dayLong })
	now := time.Now()
	records := make(map[int]message.Record)
	for age := 8; age <= 13; age++ {
		w.n.at = now.Add(-time.Duration(age) * dayLong)
		records[age] = w.n.record("body")
		w.insert(t, records[age])
	}
	w.insert(t, (&node{number: 8, at: now.Add(-13 * dayLong), seq: 41}).record("body"))
	w.drop(t, now)
	for age, r := range records { // all have been stored just now
		if _, err := w.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("message of %d days ago: %v", age, err)
		}
	}
	w.exec(t, "UPDATE messages SET stored_at = accepted_at WHERE id <> $1", [16]byte(records[12].ID))
	for range 2 { // the second time finds nothing to do
		w.drop(t, now)
	}
	for age, r := range records {
		_, err := w.Get(context.Background(), "", r.ID)
		if gone := errors.Is(err, sink.ErrNotFound); gone != (age == 11 || age == 13) {
			t.Errorf("message of %d days ago: error %v", age, err)
		}
	}
	// What was dropped does not come again, nor are its numbers; what comes for the first time does, also from the same day.
	w.n.at = now.Add(-13 * dayLong)
	late := w.n.record("body")
	for _, want := range []sink.InsertOutcome{sink.InsertNew, sink.InsertExisting} {
		if r := w.insert(t, records[13], late, records[11]); r[0].Outcome != sink.InsertExisting || r[1].Outcome != want || r[2].Outcome != sink.InsertExisting {
			t.Errorf("outcomes %+v, want that the second is %s, and the others known", r, want)
		}
	}
	// Of another appliance that has this database now, a message may have the number of one that was dropped.
	other := records[13]
	other.ID = message.RandomID(now, 7, message.Normal)
	if r := w.insert(t, other); r[0].Outcome != sink.InsertNew {
		t.Errorf("a new message with an old number is %s", r[0].Outcome)
	}
	if last, err := w.LastIssued(t.Context(), 8); err != nil || last.Seq != 42 {
		t.Errorf("node 8 has come to number %d (%v), want 42", last.Seq, err)
	}

	// A reader that holds the partition keeps it, and holds nobody else up.
	w.exec(t, "UPDATE messages SET stored_at = accepted_at")
	conn := connect(t, w.url)
	tx, err := conn.Begin(context.Background())
	if err == nil {
		_, err = tx.Exec(context.Background(), "SELECT count(*) FROM "+w.tableOf(t, records[13].ID))
	}
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	var down *sink.UnavailableError
	if err := w.dropExpiredPartitions(context.Background(), now); !errors.As(err, &down) {
		t.Errorf("drop a partition that is read: error %v, want down", err)
	}
	w.n.at = now
	w.insert(t, w.n.records(3)...)
	if err := tx.Commit(context.Background()); err != nil {
		t.Fatalf("end reading: %v", err)
	}
	w.drop(t, now)
}

// testRetentionIsNoLoss: a day of which a message still has to be sent stays, and the later days that
// were dropped are not missing; also when the retention is longer now than it was then.
func testRetentionIsNoLoss(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node, c.Retention = 7, 10*dayLong })
	now := time.Now()
	at := func(age int) { w.n.at = now.Add(-time.Duration(age) * dayLong) }
	at(14)
	w.insert(t, w.n.letters(1)...)
	for _, age := range []int{13, 12} {
		at(age)
		r := w.n.record("body")
		r.Test = age == 12 // such a message is no usage, but has a number
		w.insert(t, r)
	}
	w.exec(t, "UPDATE messages SET stored_at = accepted_at")
	at(1)
	young := w.n.record("body")
	w.insert(t, young)
	w.drop(t, now)
	if n := w.number(t, "SELECT count(*) FROM messages"); n != 2 {
		t.Fatalf("%d messages are left, want the one that waits and the young one", n)
	}
	for _, retention := range []time.Duration{10 * dayLong, 90 * dayLong} {
		tuning := w.Settings()
		tuning.Retention = retention
		if err := w.Configure(tuning); err != nil {
			t.Fatal(err)
		}
		stored, err := w.RetentionCutoff(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if first, err := w.FirstSequenceSince(t.Context(), 7, stored); err != nil || first != young.Seq {
			t.Errorf("with a retention of %v an audit begins at %d (%v), want %d", retention, first, err, young.Seq)
		}
	}
	if usage, err := w.Usage(t.Context(), message.UsageQuery{Account: "account", From: now.Add(-20 * dayLong), To: now}); err != nil || len(usage) != 3 {
		t.Errorf("usage %+v, error %v, want three days", usage, err)
	}
}

// testUsageSummed: an answer is the same before, while and after appliances sum up what transactions have counted, and no transaction
// waits for another to count.
func testUsageSummed(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	usage := func() []message.UsageCount {
		list, err := w.Usage(t.Context(), message.UsageQuery{Account: "account", From: w.n.at.Add(-2 * dayLong), To: w.n.at.Add(2 * dayLong)})
		if err != nil {
			t.Fatal(err)
		}
		return list
	}
	other, err := connect(t, w.url).Begin(t.Context()) // has counted the same, and does not end
	if err == nil {
		_, err = other.Exec(t.Context(), "INSERT INTO usage_changes (account, day, channel, status, count) VALUES ('account', $1, 'webhook', 'queued', 1)", w.n.at)
	}
	if err != nil {
		t.Fatal(err)
	}
	for range 30 {
		w.insert(t, w.n.letters(3)...)
	}
	w.ends(t, w.ready(t)[:40])
	before := usage()
	var sums sync.WaitGroup
	for range 3 {
		sums.Go(func() {
			if err := w.rollUpUsage(t.Context()); err != nil {
				t.Error(err)
			}
		})
	}
	if now := usage(); !slices.Equal(now, before) {
		t.Errorf("while it is summed up, usage is %v, was %v", now, before)
	}
	sums.Wait()
	if now := usage(); !slices.Equal(now, before) || len(now) < 2 || now[0].Count+now[1].Count != 90 {
		t.Errorf("summed up, usage is %v, was %v", now, before)
	}
	if n := w.number(t, "SELECT count(*) FROM usage_changes"); n != 0 {
		t.Errorf("%d counts are not summed up", n)
	}
}

// testReclaimRows: expired claims go, in as many batches as it takes, and those that are
// young stay.
func testReclaimRows(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.IdempotencyTTL = time.Hour })
	batch := w.n.records(2500)
	for i := range batch {
		batch[i].IdempotencyKey = fmt.Sprint("key ", i)
	}
	w.insert(t, batch...)
	at := time.Now()
	for _, c := range []struct {
		after time.Duration
		want  int
	}{{0, 2500}, {59 * time.Minute, 2500}, {61 * time.Minute, 0}} {
		if err := w.deleteExpiredRows(context.Background(), at.Add(c.after)); err != nil {
			t.Fatalf("after %v: %v", c.after, err)
		}
		if n := w.number(t, "SELECT count(*) FROM claims"); n != c.want {
			t.Errorf("after %v: %d claims, want %d", c.after, n, c.want)
		}
	}
}

// TestDays: a day's partition takes exactly the ids of that day.
func TestDays(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		id := message.NewID(rapid.Uint64Range(0, 253402300799999).Draw(t, "ms"), uint16(rapid.IntRange(0, 4095).Draw(t, "counter")),
			uint16(rapid.IntRange(1, 65535).Draw(t, "node")), message.Low, rapid.Uint64().Draw(t, "random"))
		d := dayOf(id)
		if id.Compare(d.firstID()) < 0 || id.Compare((d+1).firstID()) >= 0 {
			t.Fatalf("%s is not within %s and %s", id, d.firstID(), (d + 1).firstID())
		}
		if at := id.Time(); at.Before(d.start()) || !at.Before((d + 1).start()) {
			t.Fatalf("%v is not within the day of %v", at, d.start())
		}
	})
}

// TestPartitions: whatever the retention was when they were made, partitions have each day once, and there are not many.
func TestPartitions(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var all []partition
		days, each := map[day]int{}, day(1)
		for d := day(20000); d < 20800; d++ {
			if d%50 == 0 {
				each = daysPerPartition(time.Duration(rapid.IntRange(1, 20000).Draw(t, "retention in hours")) * time.Hour)
			}
			if p, ok := newPartition(d, each, all); ok {
				all = append(all, p)
				for in := p.from; in < p.to; in++ {
					days[in]++
				}
			}
			if days[d] != 1 {
				t.Fatalf("day %d is in %d partitions: %v", d, days[d], all)
			}
		}
	})
	for days, want := range map[int]day{1: 1, 30: 1, 90: 4, 404: 16, 3650: 128} {
		if got := daysPerPartition(time.Duration(days) * dayLong); got != want {
			t.Errorf("with a retention of %d days a partition has %d, want %d", days, got, want)
		}
	}
}

// drop drops what may go.
func (w *world) drop(t *testing.T, now time.Time) {
	t.Helper()
	if err := w.dropExpiredPartitions(t.Context(), now); err != nil {
		t.Fatalf("drop partitions: %v", err)
	}
}

// testTextsGoFirst: where a plan keeps texts for less time, they go and the row stays; but not before the message has ended.
func testTextsGoFirst(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) { c.Node = 7 })
	now := time.Now().UTC().Truncate(time.Millisecond)
	all := append(w.n.records(3), w.n.letters(1)...)
	for i := range all {
		all[i].ContentExpiresAt, all[i].Body = now.Add(time.Duration(i%3-1)*time.Hour), "hello"
		all[i].Attempts = []message.Attempt{{Number: 1, At: now, Outcome: "temporary_failure", Response: "hello"}, {Number: 2, At: now, Outcome: "sent"}}
	}
	w.insert(t, all...)
	if err := w.deleteExpiredRows(t.Context(), now); err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"", "", "hello", "hello"} {
		if r, err := w.Get(t.Context(), "", all[i].ID); err != nil || r.Body != want || r.Account != all[i].Account || r.ContentExpiresAt.IsZero() != (want == "") ||
			len(r.Attempts) != 2 || r.Attempts[0].Number != 1 || r.Attempts[0].Response != want {
			t.Errorf("message %d: %+v, %v; want the text %q", i, r, err, want)
		}
	}
}

// testTextOfAnEvent: it is stored once for all endpoints, and stays until the last of them has got it.
func testTextOfAnEvent(t *testing.T, pg *sinktest.Postgres) {
	w := newWorldOn(t, pg, func(c *Config) {
		c.Node, c.Hooks.Destination = 7, func(*message.Message) string { return "webhook" }
	})
	now := time.Now()
	event := w.n.letters(1)[0]
	event.To, event.Type, event.Destination, event.ContentExpiresAt = "", "a.b", "", now.Add(-time.Hour)
	for i := range 100 {
		event.EndpointIDs = append(event.EndpointIDs, fmt.Sprint("ep_", i))
	}
	for range 400 {
		event.Body += rand.Text()
	}
	w.insert(t, event)
	if n := w.number(t, "SELECT sum(pg_column_size(m.*)) FROM messages m"); n > 60<<10 {
		t.Errorf("an event of 10 KiB for 100 endpoints takes %d bytes", n)
	}
	old := func(want string) {
		t.Helper()
		if err := w.deleteExpiredRows(t.Context(), now); err != nil {
			t.Fatal(err)
		}
		if r, err := w.Get(t.Context(), "", event.ID); err != nil || r.Body != want {
			t.Errorf("it has a text of %d bytes (%v), want %d", len(r.Body), err, len(want))
		}
	}
	waiting := w.ready(t)
	old(event.Body)
	w.ends(t, waiting[1:])
	old(event.Body)
	w.ends(t, waiting[:1])
	old("")
}
