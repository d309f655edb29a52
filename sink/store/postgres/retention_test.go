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

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

const oneDay = 24 * time.Hour

// partitions lists the partitions of the messages table.
func (f *fixture) partitions(t *testing.T) []partition {
	t.Helper()
	partitions, err := queryRows(context.Background(), f.logger, connect(t, f.url), scanPartition, listPartitionsSQL)
	if err != nil {
		t.Fatalf("list partitions: %v", err)
	}
	return partitions
}

// partitionOf returns the name of the partition that holds a message.
func (f *fixture) partitionOf(t *testing.T, id message.ID) string {
	t.Helper()
	partitions := f.partitions(t)
	return partitions[slices.IndexFunc(partitions, func(p partition) bool {
		return p.from <= dayOf(id) && dayOf(id) < p.to
	})].table
}

// testInsertCreatesMissingPartitions checks that an insert creates the partition for a message's
// day if the partition is missing. It covers three cases: the message is weeks old, the node's
// clock is ahead, and an operator has dropped the partition.
func testInsertCreatesMissingPartitions(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	today := dayAt(time.Now())
	if partitions := f.partitions(t); partitions[0].from > today-1 || partitions[len(partitions)-1].to <= today+3 ||
		len(partitions) > 3 {
		t.Errorf("initial partitions = %v, want at most 3 that cover yesterday and the next three days", partitions)
	}
	var batch []message.Record
	for _, age := range []time.Duration{60 * oneDay, 20 * oneDay, 0, -9 * oneDay} {
		f.gen.baseTime = time.Now().Add(-age)
		for range 2 {
			batch = append(batch, f.gen.record("body"))
		}
	}
	f.insert(t, batch...)
	f.wantAllStoredOnce(t)
	f.exec(t, "DROP TABLE "+f.partitionOf(t, batch[0].ID))
	for i, r := range f.insert(t, batch...) {
		if want := map[bool]sink.InsertOutcome{
			true: sink.InsertStored, false: sink.InsertAlreadyStored,
		}[i < 2]; r.Outcome != want {
			t.Errorf("outcome of %d = %v, want %v", i, r.Outcome, want)
		}
	}
	f.wantAllStoredOnce(t)
	// A partition that an operator created receives the rows in its range.
	oldDay := dayAt(time.Now().Add(-200 * oneDay))
	f.exec(t, fmt.Sprintf("CREATE TABLE archive PARTITION OF messages FOR VALUES FROM ('%s') TO ('%s')",
		(oldDay-10).firstID(), (oldDay+10).firstID()))
	f.gen.baseTime = oldDay.start()
	r := f.gen.record("body")
	f.insert(t, r)
	if n := f.queryInt(t, "SELECT count(*) FROM archive"); n != 1 {
		t.Errorf("%d messages in the operator's partition, want 1", n)
	}
	// If an operator has detached a partition, the next insert must reattach the partition without
	// losing any of its rows.
	detached := f.partitionOf(t, batch[2].ID)
	f.exec(t, "ALTER TABLE messages DETACH PARTITION "+detached)
	f.insert(t, batch...)
	f.wantAllStoredOnce(t)
}

// testRetentionUsesEarlierOfNodeAndDatabaseClocks checks that retention uses the earlier of the
// node's clock and the database's clock.
func testRetentionUsesEarlierOfNodeAndDatabaseClocks(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	for clockOffset, want := range map[time.Duration]time.Duration{
		365 * 24 * time.Hour: 0, -24 * time.Hour: -24 * time.Hour,
	} {
		got, err := f.clampToServerTime(t.Context(), time.Now().Add(clockOffset))
		if offset := time.Until(got) - want; err != nil || offset != 0 {
			t.Errorf("with the node's clock %v ahead, conservativeNow() = %v, %v", clockOffset, got, err)
		}
	}
}

// testOnlyFullyExpiredPartitionsAreDropped checks the two conditions for dropping a partition. The
// partition's date range must be older than the retention period, and so must the stored_at time of
// each of its rows.
func testOnlyFullyExpiredPartitionsAreDropped(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Retention = 10 * oneDay })
	now := time.Now()
	records := make(map[int]message.Record)
	for ageDays := 8; ageDays <= 13; ageDays++ {
		f.gen.baseTime = now.Add(-time.Duration(ageDays) * oneDay)
		records[ageDays] = f.gen.record("body")
		f.insert(t, records[ageDays])
	}
	f.insert(t, (&recordGenerator{nodeNumber: 8, baseTime: now.Add(-13 * oneDay), seq: 41}).record("body"))
	f.mustDropExpiredPartitions(t, now)
	// Some messages were accepted before the retention period began, but all of them were stored
	// just now. A partition with a recently stored row is not dropped, so every message must still
	// exist.
	for ageDays, r := range records {
		if _, err := f.Get(context.Background(), "", r.ID); err != nil {
			t.Errorf("message of %d days ago: %v", ageDays, err)
		}
	}
	f.exec(t, "UPDATE messages SET stored_at = accepted_at WHERE id <> $1", [16]byte(records[12].ID))
	for range 2 { // Run retention twice. The second run must have nothing to drop.
		f.mustDropExpiredPartitions(t, now)
	}
	for ageDays, r := range records {
		_, err := f.Get(context.Background(), "", r.ID)
		if wasDropped := errors.Is(err, sink.ErrNotFound); wasDropped != (ageDays == 11 || ageDays == 13) {
			t.Errorf("message of %d days ago: error %v", ageDays, err)
		}
	}
	// Inserting a message that retention has deleted must not bring the message back. An equally
	// old message that was never stored must be inserted, although the partition for its day was
	// dropped.
	f.gen.baseTime = now.Add(-13 * oneDay)
	lateRecord := f.gen.record("body")
	for _, want := range []sink.InsertOutcome{sink.InsertStored, sink.InsertAlreadyStored} {
		if r := f.insert(t, records[13], lateRecord, records[11]); r[0].Outcome != sink.InsertAlreadyStored ||
			r[1].Outcome != want || r[2].Outcome != sink.InsertAlreadyStored {
			t.Errorf("outcomes %+v, want %s for the second and already stored for the others", r, want)
		}
	}
	if r := f.insert(t, records[13]); r[0].Outcome != sink.InsertAlreadyStored {
		t.Errorf("a batch with only a deleted message has the outcome %s", r[0].Outcome)
	}
	// A new message may reuse the sequence number of a message that retention has dropped. This
	// happens after another cluster has adopted the database. The new message must still be
	// inserted.
	reusedSeqRecord := records[13]
	reusedSeqRecord.ID = message.RandomID(now, 7, message.Normal)
	if r := f.insert(t, reusedSeqRecord); r[0].Outcome != sink.InsertStored {
		t.Errorf("a new message with a dropped sequence number has outcome %s, want new", r[0].Outcome)
	}
	if lastIssued, err := f.LastStoredPosition(t.Context(), 8); err != nil || lastIssued.Seq != 42 {
		t.Errorf("LastIssued(node 8) = %d, %v, want 42", lastIssued.Seq, err)
	}

	// A reader's lock on a partition prevents the partition from being dropped, but does not block
	// inserts.
	f.exec(t, "UPDATE messages SET stored_at = accepted_at")
	conn := connect(t, f.url)
	tx, err := conn.Begin(context.Background())
	if err == nil {
		_, err = tx.Exec(context.Background(), "SELECT count(*) FROM "+f.partitionOf(t, records[13].ID))
	}
	if err != nil {
		t.Fatalf("read: %v", err)
	}
	var unavailable *sink.UnavailableError
	if err := newSweeper(f.database).deleteExpiredMessages(t.Context(), now); !errors.As(err, &unavailable) {
		t.Errorf("drop a partition that is being read: got error %v, want UnavailableError", err)
	}
	f.gen.baseTime = now
	f.insert(t, f.gen.records(3)...)
	if err := tx.Commit(context.Background()); err != nil {
		t.Fatalf("commit the reader: %v", err)
	}
	f.mustDropExpiredPartitions(t, now)
}

// testDroppedMessagesAreNotReportedAsMissing makes retention drop some partitions but keep an older
// one, which holds a pending message. The check for missing sequence numbers must start after the
// dropped partitions, even if the retention period is extended afterward.
func testDroppedMessagesAreNotReportedAsMissing(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node, c.Retention = 7, 10*oneDay })
	now := time.Now()
	setAgeInDays := func(age int) { f.gen.baseTime = now.Add(-time.Duration(age) * oneDay) }
	setAgeInDays(14)
	f.insert(t, f.gen.webhookRecords(1)...)
	for _, age := range []int{13, 12} {
		setAgeInDays(age)
		r := f.gen.record("body")
		// Make one record a test message. Test messages have sequence numbers but do not count as
		// usage.
		r.Test = age == 12
		f.insert(t, r)
	}
	f.exec(t, "UPDATE messages SET stored_at = accepted_at")
	setAgeInDays(1)
	recentRecord := f.gen.record("body")
	f.insert(t, recentRecord)
	f.mustDropExpiredPartitions(t, now)
	if n := f.queryInt(t, "SELECT count(*) FROM messages"); n != 2 {
		t.Fatalf("%d messages are left, want the pending message and the recent message", n)
	}
	for _, retention := range []time.Duration{10 * oneDay, 90 * oneDay} {
		settings := f.Settings()
		settings.Retention = retention
		if err := f.Configure(settings); err != nil {
			t.Fatal(err)
		}
		cutoff, err := f.RetentionCutoff(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if firstSeq, err := f.FirstSequenceSince(t.Context(), 7, cutoff); err != nil || firstSeq != recentRecord.Seq {
			t.Errorf("with a retention of %v, verification starts at %d (%v), want %d",
				retention, firstSeq, err, recentRecord.Seq)
		}
	}
	if usage, err := f.Usage(t.Context(),
		message.UsageQuery{Account: "account", From: now.Add(-20 * oneDay), To: now}); err != nil || len(usage) != 3 {
		t.Errorf("usage %+v, error %v, want three days", usage, err)
	}
}

// testUsageRollUp checks that Usage returns the same result before, during and after the
// aggregation of usage counts. It also checks that concurrent transactions can record usage without
// blocking each other.
func testUsageRollUp(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	usage := func() []message.UsageCount {
		list, err := f.Usage(t.Context(), message.UsageQuery{
			Account: "account", From: f.gen.baseTime.Add(-2 * oneDay), To: f.gen.baseTime.Add(2 * oneDay),
		})
		if err != nil {
			t.Fatal(err)
		}
		return list
	}
	otherTx, err := connect(t, f.url).Begin(t.Context()) // an open transaction that changes the same usage count
	if err == nil {
		_, err = otherTx.Exec(t.Context(),
			"INSERT INTO usage_changes (account, day, channel, status, count) VALUES ('account', $1, 'webhook', "+
				"'queued', 1)", f.gen.baseTime)
	}
	if err != nil {
		t.Fatal(err)
	}
	for range 30 {
		f.insert(t, f.gen.webhookRecords(3)...)
	}
	f.markDelivered(t, f.readyDeliveries(t)[:40])
	usageBefore := usage()
	var rollUps sync.WaitGroup
	for range 3 {
		rollUps.Go(func() {
			if err := f.rollUpUsage(t.Context()); err != nil {
				t.Error(err)
			}
		})
	}
	if got := usage(); !slices.Equal(got, usageBefore) {
		t.Errorf("usage during aggregation = %v, want %v", got, usageBefore)
	}
	rollUps.Wait()
	if got := usage(); !slices.Equal(got, usageBefore) || len(got) < 2 || got[0].Count+got[1].Count != 90 {
		t.Errorf("usage after aggregation = %v, want %v", got, usageBefore)
	}
	if n := f.queryInt(t, "SELECT count(*) FROM usage_changes"); n != 0 {
		t.Errorf("%d rows are left in usage_changes, want 0", n)
	}
}

// testExpiredIdempotencyClaimsAreDeleted checks that expired idempotency keys are deleted from the
// claims table, in as many batches as necessary, and that unexpired keys are kept.
func testExpiredIdempotencyClaimsAreDeleted(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.IdempotencyTTL = time.Hour })
	batch := f.gen.records(2500)
	for i := range batch {
		batch[i].IdempotencyKey = fmt.Sprint("key ", i)
	}
	f.insert(t, batch...)
	at := time.Now()
	var scans retentionScans
	for _, c := range []struct {
		elapsed time.Duration
		want    int
	}{{0, 2500}, {59 * time.Minute, 2500}, {61 * time.Minute, 0}} {
		if err := f.deleteExpiredRows(t.Context(), at.Add(c.elapsed), &scans); err != nil {
			t.Fatalf("after %v: %v", c.elapsed, err)
		}
		if n := f.queryInt(t, "SELECT count(*) FROM claims"); n != c.want {
			t.Errorf("after %v: %d claims, want %d", c.elapsed, n, c.want)
		}
	}
}

// testRetentionScansResume writes a row into each table both behind and ahead of the point where
// the previous scan ended.
func testRetentionScansResume(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	start := time.Now()
	var scans retentionScans
	mustSucceed(t, f.deleteExpiredRows(t.Context(), start, &scans))
	for _, offset := range []time.Duration{-2 * oneDay, time.Second} {
		at := start.Add(offset)
		r := f.gen.record("body")
		r.ContentExpiresAt, r.IdempotencyKey = at, r.ID.String()
		f.insert(t, r)
		f.exec(t, "UPDATE claims SET expires_at = $1 WHERE key = $2", at, r.IdempotencyKey)
		f.exec(t, "INSERT INTO reports (received_at, channel, status) VALUES ($1, 'sms', 'sent')",
			at.Add(-sink.UnmatchedReportRetention))
		f.exec(t, "INSERT INTO usage VALUES ('old', $1, 'sms', 'sent', 1)",
			at.Add(-sink.UsageRetention-f.Settings().Retention))
	}
	for _, c := range []struct {
		elapsed time.Duration
		want    int
	}{{time.Minute, 1}, {fullRetentionScanInterval, 0}} {
		mustSucceed(t, f.deleteExpiredRows(t.Context(), start.Add(c.elapsed), &scans))
		for _, rows := range []string{"claims", "reports", "usage", "messages WHERE body <> ''"} {
			if n := f.queryInt(t, "SELECT count(*) FROM "+rows); n != c.want {
				t.Errorf("after %v: %d rows in %s, want %d", c.elapsed, n, rows, c.want)
			}
		}
	}
}

// TestEveryMessageIDIsWithinIDRangeOfItsDay checks how message IDs are assigned to days. Every ID
// must lie within its day's range of IDs, and the ID's timestamp must lie within that day.
func TestEveryMessageIDIsWithinIDRangeOfItsDay(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		id := message.NewID(rapid.Uint64Range(0, 253402300799999).Draw(t, "ms"),
			uint16(rapid.IntRange(0, 4095).Draw(t, "counter")),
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

// TestPartitionsCoverEachDayOnce checks that each day is in exactly one partition, even if the
// retention period changes, and that longer retention periods use wider partitions.
func TestPartitionsCoverEachDayOnce(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		var partitions []partition
		days, partitionWidth := map[unixDay]int{}, unixDay(1)
		for d := unixDay(20000); d < 20800; d++ {
			if d%50 == 0 {
				partitionWidth = daysPerPartition(
					time.Duration(rapid.IntRange(1, 20000).Draw(t, "retention in hours")) * time.Hour)
			}
			if p, ok := newPartition(d, partitionWidth, partitions); ok {
				partitions = append(partitions, p)
				for coveredDay := p.from; coveredDay < p.to; coveredDay++ {
					days[coveredDay]++
				}
			}
			if days[d] != 1 {
				t.Fatalf("day %d is in %d partitions: %v", d, days[d], partitions)
			}
		}
	})
	for days, want := range map[int]unixDay{1: 1, 30: 1, 90: 4, 404: 16, 3650: 128} {
		if got := daysPerPartition(time.Duration(days) * oneDay); got != want {
			t.Errorf("daysPerPartition(%d days) = %d, want %d", days, got, want)
		}
	}
}

// mustDropExpiredPartitions drops the expired partitions, and fails the test on an error.
func (f *fixture) mustDropExpiredPartitions(t *testing.T, now time.Time) {
	t.Helper()
	if err := newSweeper(f.database).deleteExpiredMessages(t.Context(), now); err != nil {
		t.Fatalf("drop partitions: %v", err)
	}
}

// testExpiredContentIsErasedButRowIsKept checks that a message's expired content is erased while
// its row is kept. The content of a pending message must not be erased.
func testExpiredContentIsErasedButRowIsKept(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	now := time.Now().UTC().Truncate(time.Millisecond)
	all := append(f.gen.records(3), f.gen.webhookRecords(1)...)
	for i := range all {
		all[i].ContentExpiresAt, all[i].Body = now.Add(time.Duration(i%3-1)*time.Hour), "hello"
		all[i].Attempts = []message.Attempt{
			{Number: 1, At: now, Outcome: "temporary_failure", Response: "hello"},
			{Number: 2, At: now, Outcome: "sent"},
		}
	}
	f.insert(t, all...)
	if err := f.deleteExpiredRows(t.Context(), now, new(retentionScans)); err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"", "", "hello", "hello"} {
		if r, err := f.Get(t.Context(), "", all[i].ID); err != nil || r.Body != want || r.Account != all[i].Account ||
			r.ContentExpiresAt.IsZero() != (want == "") ||
			len(r.Attempts) != 2 || r.Attempts[0].Number != 1 || r.Attempts[0].Response != want {
			t.Errorf("message %d: %+v, %v; want body %q", i, r, err, want)
		}
	}
}

// testEventContentIsRetainedUntilLastDeliveryEnds checks that the content of an event is stored
// once for all endpoints, and is kept until the last delivery has finished.
func testEventContentIsRetainedUntilLastDeliveryEnds(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) {
		c.Node, c.Hooks.Router = 7, sinktest.Router{DestinationOf: func(*message.Message) string { return "webhook" }}
	})
	now := time.Now()
	event := f.gen.webhookRecords(1)[0]
	event.To, event.Type, event.Destination, event.ContentExpiresAt = "", "a.b", "", now.Add(-time.Hour)
	for i := range 100 {
		event.EndpointIDs = append(event.EndpointIDs, fmt.Sprint("ep_", i))
	}
	for range 400 {
		event.Body += rand.Text()
	}
	f.insert(t, event)
	if n := f.queryInt(t, "SELECT sum(pg_column_size(m.*)) FROM messages m"); n > 60<<10 {
		t.Errorf("an event of 10 KiB for 100 endpoints takes %d bytes", n)
	}
	wantBodyAfterExpiry := func(want string) {
		t.Helper()
		if err := f.deleteExpiredRows(t.Context(), now, new(retentionScans)); err != nil {
			t.Fatal(err)
		}
		if r, err := f.Get(t.Context(), "", event.ID); err != nil || r.Body != want {
			t.Errorf("the event's body has %d bytes (%v), want %d", len(r.Body), err, len(want))
		}
	}
	pending := f.readyDeliveries(t)
	wantBodyAfterExpiry(event.Body)
	f.markDelivered(t, pending[1:])
	wantBodyAfterExpiry(event.Body)
	f.markDelivered(t, pending[:1])
	wantBodyAfterExpiry("")
}
