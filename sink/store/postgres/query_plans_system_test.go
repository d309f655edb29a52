//go:build system

package postgres

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// finishedMessageCount is the number of messages with a final status in TestQueryPlansAtScale. The
// test also inserts finishedMessageCount/5 pending messages and finishedMessageCount/5 delivery
// reports that match no message.
var finishedMessageCount = flag.Int("finished", 50_000, "")

// populateTables inserts messages for two accounts, spread over almost 60 days. That period ends on
// a partition boundary, so that the last partition is not nearly empty. PostgreSQL's planner would
// scan a nearly empty partition completely instead of using an index.
func (f *fixture) populateTables(t *testing.T) {
	t.Helper()
	startTime := time.Now().Add(-60 * oneDay)
	err := f.runTx(t.Context(), "prepare days", func(ctx context.Context, conn *pgx.Conn) (err error) {
		for d := dayAt(startTime); d < dayAt(time.Now()) && err == nil; d++ {
			err = f.ensurePartition(ctx, conn, d)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	var lastPartitionName string
	if err := f.pool.Load().QueryRow(t.Context(),
		"SELECT max(relname) FROM pg_class WHERE relkind = 'r' AND relname ~ '^messages_[0-9]' AND relname <= $1",
		"messages_"+time.Now().Add(-oneDay).UTC().Format("2006_01_02")).Scan(&lastPartitionName); err != nil {
		t.Fatal(err)
	}
	end, err := time.Parse("messages_2006_01_02", lastPartitionName)
	if err != nil {
		t.Fatal(err)
	}
	insert := func(n int, stateSQL string) {
		f.exec(t,
			fmt.Sprintf(
				`INSERT INTO messages (id, seq, accepted_at, stored_at, node, test, derived, account, channel, priority, recipient, body, client_ref, sent_at, status, provider_id)
			SELECT (lpad(to_hex(ms), 12, '0') || '7' || substr(md5(i::text), 1, 3) || '8' || substr(md5(i::text), 4, 15))::uuid, i, to_timestamp(ms / 1000.0), to_timestamp(ms / 1000.0), 9, false, i %% 10 = 3,
				CASE WHEN i %% 10 = 0 THEN 'small' ELSE 'big' END, 'whatsapp', 'normal', '+49151' || i, repeat('x', 200), 'ref ' || i, now(), %s
			FROM (SELECT i, %d + i * (%d::bigint) / %d AS ms FROM generate_series(1, %d) i) ids`,
				stateSQL,
				startTime.UnixMilli(),
				end.Sub(startTime).Milliseconds()-1,
				n,
				n,
			))
	}
	insert(*finishedMessageCount, "CASE WHEN i % 1000 = 5 THEN 'failed' ELSE 'delivered' END, 'wamid.' || i")
	insert(*finishedMessageCount/5, "'queued', NULL")
	f.exec(t, "UPDATE messages SET cc_bcc = seq || '@example.org', "+
		"suppression_keys = seq || '@example.org' WHERE seq < 1000")
	f.exec(
		t,
		`INSERT INTO deliveries SELECT id, $1, 2, CASE WHEN seq % 2 = 0 THEN '-infinity' ELSE now() + seq * interval '1 h' END, account, 'webhook:a.example:443', false, now() + seq * interval '1 h'
		FROM messages WHERE status = 'queued' AND NOT derived`,
		f.Ownership().Queues[0],
	)
	f.exec(t,
		`INSERT INTO reports (channel, provider_id, status, reported_at) SELECT 'whatsapp', 'wamid.foreign' || i, `+
			`'delivered', now() FROM generate_series(1, $1::int) i`, *finishedMessageCount/5)
	f.exec(t, "INSERT INTO suppressions SELECT 'big', '+4930' || i, 'bounce', now() FROM generate_series(1, $1::int) i",
		*finishedMessageCount/5)
	f.exec(t, `INSERT INTO scoped_suppressions SELECT 'big', '+4930' || i, 'sms', 'sms', 'unsubscribe', now()
		FROM generate_series(1, $1::int) i`, *finishedMessageCount/5)
	f.exec(t,
		`INSERT INTO usage SELECT account, accepted_at::date, channel, status, `+
			`count(*) FROM messages WHERE NOT derived GROUP BY 1, 2, 3, 4 ON CONFLICT DO NOTHING`)
}

var (
	queryPlanScanPattern = regexp.MustCompile(
		`(Seq )?Scan.* on ((?:messages|reports|deliveries|usage|claims|(?:scoped_)?suppressions)\S*).*actual ` +
			`rows=(\d+)(?:\.\d+)? loops=(\d+)`)
	rowsRemovedPattern = regexp.MustCompile(`Rows Removed by \w+(?: \w+)?: (\d+)`)
	// maintenanceQueryPattern matches background statements, which may run at any moment.
	maintenanceQueryPattern = regexp.MustCompile(
		`Query Text: /\* (aggregate_usage|check_late_rows|drop_|expire_|delete_reports)`)
)

// countRowsRead parses the auto_explain output of one backend process. n is the number of rows and
// index entries that the logged query plans read from Forebay's tables. seqScans lists the tables
// that were scanned sequentially.
func countRowsRead(log string, pid int) (n int, seqScans []string) {
	loops, isOtherProcess := 0, false
	for line := range strings.Lines(log) {
		if strings.Contains(line, " LOG:  ") {
			isOtherProcess = !strings.Contains(line, fmt.Sprintf("[%d]", pid))
		}
		isOtherProcess = isOtherProcess || maintenanceQueryPattern.MatchString(line)
		if isOtherProcess {
			continue
		}
		if s := queryPlanScanPattern.FindStringSubmatch(line); s != nil {
			rows, _ := strconv.Atoi(s[3])
			loops, _ = strconv.Atoi(s[4])
			n += rows * loops
			if s[1] != "" && loops > 0 {
				seqScans = append(seqScans, s[2])
			}
		} else if s := rowsRemovedPattern.FindStringSubmatch(line); s != nil {
			rows, _ := strconv.Atoi(s[1])
			n += rows * loops
		}
	}
	return n, seqScans
}

// TestQueryPlansAtScale examines the query plans that PostgreSQL actually executes on large tables,
// both with and without statistics. No statement may scan a whole table, and no operation may read
// many more rows than it needs.
//
// This is a system test because filling the database takes several CPU seconds.
func TestQueryPlansAtScale(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		options := []pgtest.PostgresOption{pgtest.WithSetting("session_preload_libraries", "auto_explain"),
			pgtest.WithSetting("auto_explain.log_min_duration", "0"),
			pgtest.WithSetting("auto_explain.log_analyze", "on"), pgtest.WithSetting("auto_explain.log_timing", "off"),
			pgtest.WithSetting("autovacuum", "off"),
			pgtest.WithSetting("auto_explain.log_nested_statements", "on"), // includes the statements in procedures
			pgtest.WithSetting("shared_buffers", "256MB"), pgtest.WithSetting("max_wal_size", "8GB")}
		f := newFixture(t, func(op *Config) { op.Node, op.MaxPoolSize = 7, 1 }, options...)
		operations := f.frequentOperations(t)
		// First run each operation six times on empty tables. If the store used prepared
		// statements, these runs would make PostgreSQL cache plans that are bad for large tables.
		for range 6 {
			for _, op := range operations {
				if err := op.run(); err != nil {
					t.Fatalf("%s: %v", op.name, err)
				}
			}
		}
		f.populateTables(t)
		log, err := os.Open(filepath.Join(f.pg.Dir(), "log"))
		if err != nil {
			t.Fatal(err)
		}
		defer log.Close()
		var pid int // process ID of the PostgreSQL backend that serves the pool's only connection
		if err := f.pool.Load().QueryRow(t.Context(), "SELECT pg_backend_pid()").Scan(&pid); err != nil {
			t.Fatal(err)
		}
		for _, analyzed := range []bool{false, true} {
			if analyzed {
				f.exec(t, "VACUUM ANALYZE")
			}
			for _, op := range operations {
				if _, err := log.Seek(0, 2); err != nil {
					t.Fatal(err)
				}
				var start, end time.Time // Measure the operation with the real clock, not the virtual one.
				sim.RunOnRealTime(t, func() { start = time.Now() })
				err := op.run()
				sim.RunOnRealTime(t, func() { end = time.Now() })
				elapsed := end.Sub(start)
				text, readErr := readAll(log)
				if err != nil || readErr != nil {
					t.Fatalf("%s: %v, %v", op.name, err, readErr)
				}
				n, seqScans := countRowsRead(text, pid)
				if *finishedMessageCount > 1_000_000 {
					fmt.Printf("statistics %-5v %-40s %8.1f ms %8d rows\n",
						analyzed, op.name, float64(elapsed.Microseconds())/1000, n)
				}
				if n == 0 && op.name == "deliver" {
					t.Fatalf("the log has no plans:\n%s", text)
				}
				if n > op.maxRows || len(seqScans) > 0 {
					t.Errorf("%s read %d rows, want at most %d; sequential scans: %v; statistics: %v\n%s",
						op.name, n, op.maxRows, seqScans, analyzed, text)
				}
			}
		}
		// The store must not leave prepared statements on the server. PostgreSQL might cache a plan
		// for such a statement, and use that plan instead of the one checked above.
		var preparedStatementCount int
		if err := f.pool.Load().QueryRow(t.Context(), "SELECT count(*) FROM pg_prepared_statements").
			Scan(&preparedStatementCount); err != nil || preparedStatementCount != 0 {
			t.Errorf("%d prepared statements, error %v, want none", preparedStatementCount, err)
		}
	})
}

func readAll(log *os.File) (string, error) {
	var text strings.Builder
	_, err := log.WriteTo(&text)
	return text.String(), err
}

// rowLimitedOperation pairs a store operation with the maximum number of rows that the operation
// may read.
type rowLimitedOperation struct {
	name    string
	maxRows int
	run     func() error
}

// frequentOperations returns the operations that nodes, clients and operators run all the time.
func (f *fixture) frequentOperations(t *testing.T) []rowLimitedOperation {
	ctx, subqueue := context.Background(), sink.Subqueue{Queue: f.Ownership().Queues[0], Priority: message.Normal}
	listOperation := func(name string, maxRows int, q message.Query) rowLimitedOperation {
		return rowLimitedOperation{"list " + name, maxRows, func() error {
			q.Limit, q.OmitContent, q.At = 20, true, time.Now()
			_, err := f.List(ctx, q)
			return err
		}}
	}
	visitOperation := func(name string, maxRows int, filter sink.PendingFilter) rowLimitedOperation {
		return rowLimitedOperation{"visit pending " + name, maxRows, func() error {
			ctx, cancel := context.WithCancel(ctx)
			defer cancel()
			err := f.VisitPending(ctx, filter, func([]*sink.Delivery) error { cancel(); return nil })
			if errors.Is(err, context.Canceled) {
				return nil
			}
			return err
		}}
	}
	deliver := func() error {
		batch := f.gen.webhookRecords(10)
		results, err := f.Insert(ctx, batch)
		if err != nil {
			return err
		}
		changes := make([]sink.DeliveryChange, len(batch))
		for i := range batch {
			batch[i].State = results[i].State
			state := batch[i].State
			state.Status, state.SentAt, state.ProviderID = message.Sent, time.Now(), "wamid."+batch[i].ID.String()
			changes[i] = sink.DeliveryChange{Delivery: &sink.Delivery{Record: batch[i]}, State: state}
		}
		changes[1].Delivery.Record.Status = message.Sending
		sending, _ := changeStatus(changes[1].Delivery, message.Sending) // checks the queue's owner
		err = errors.Join(f.RecordChanges(ctx, sending), f.RecordChanges(ctx, changes))
		errReport := f.ApplyReports(ctx,
			[]message.Report{{Channel: message.ChannelWebhook, ProviderID: changes[1].State.ProviderID,
				Status: message.Delivered, At: time.Now()},
				{Channel: message.ChannelWhatsApp, ProviderID: "wamid.foreign7", Status: message.Read, At: time.Now()}})
		batch[1].IsCallback, batch[1].Seq = true, 0
		callback := sink.UniqueCallback{About: batch[0].ID, Record: &batch[1]}
		return errors.Join(err, errReport,
			f.AddUniqueCallbacks(ctx, []sink.UniqueCallback{callback}))
	}
	now := time.Now()
	return []rowLimitedOperation{
		{"deliver", 400, deliver},
		{"scan", 40, func() error { _, err := f.ScanSubqueues(ctx, subqueue, 10); return err }},
		{"read", 100, func() error {
			bigAccountSubqueue := subqueue
			bigAccountSubqueue.Account, bigAccountSubqueue.Destination = "big", "webhook:a.example:443"
			_, _, err := f.ReadSubqueues(ctx, []sink.SubqueueCursor{{Subqueue: bigAccountSubqueue, Limit: 10}},
				math.MaxInt)
			return err
		}},
		{"read up to a byte limit", 100, func() error {
			cursor := sink.SubqueueCursor{Subqueue: subqueue, Limit: 10}
			cursor.Account, cursor.Destination = "big", "webhook:a.example:443"
			_, _, err := f.ReadSubqueues(ctx, []sink.SubqueueCursor{cursor}, 1000)
			return err
		}},
		{"promote due", 200, func() error { _, _, err := f.MarkDueDeliveriesReady(ctx, 10); return err }},
		{"expired", 100, func() error { _, err := f.ListExpired(ctx, 10); return err }},
		{"find by provider ID", 100, func() error {
			_, err := f.FindByProviderID(ctx, message.ChannelWhatsApp, "wamid.7")
			return err
		}},
		{"resend histories", 10, func() error {
			groups := slices.Repeat([]message.ResendGroup{{OriginalID: message.ID{1}, To: "+491511"}}, 100)
			_, err := f.ResendHistories(ctx, groups)
			return err
		}},
		{"unreported", 100, func() error {
			_, err := f.FinalizeUnreportedMessages(ctx, now.Add(-oneDay), 10)
			return err
		}},
		{"backlog", 150_000, func() error { _, _, err := f.Backlog(ctx); return err }},
		{"first since", 50, func() error {
			_, err := f.FirstSequenceSince(ctx, f.gen.nodeNumber, now.Add(-60*oneDay))
			return err
		}},
		{"missing", 2500, func() error { _, err := f.MissingSequences(ctx, 9, 1000, 2000, 10); return err }},
		{"stored", 50, func() error {
			_, err := f.StoredIDs(ctx, []message.ID{message.MinIDAt(now.Add(-oneDay)), message.MinIDAt(now)})
			return err
		}},
		{"count", 5000, func() error { _, err := f.CountInSequenceRange(ctx, 9, 1000, 2000); return err }},
		{"look up idempotency keys", 10, func() error {
			_, err := f.LookupIdempotencyKeys(ctx, []string{"big"}, []string{"key"})
			return err
		}},
		{"suppress", 60, func() error {
			return f.UpdateSuppressions(ctx, []message.Suppression{
				{Account: "big", Address: "+4915177", Reason: message.ReasonBounce, CreatedAt: now},
			}, 1_000_000)
		}},
		{"suppress an email address", 60, func() error {
			return f.UpdateSuppressions(ctx, []message.Suppression{{Account: "big",
				Address: "77@example.org", Reason: message.ReasonBounce, CreatedAt: now}}, 0)
		}},
		{"unsuppress", 20, func() error {
			return f.UpdateSuppressions(ctx, []message.Suppression{{Account: "big", Address: "+4915177"}}, 0)
		}},
		{"lift STOP", 10, func() error { return f.LiftStop(ctx, sinktest.NewOptIn("sms", "+493077", "")) }},
		{"advance lists", 30, func() error {
			from, err := f.StopPositions(ctx)
			if err != nil {
				return err
			}
			return f.AdvanceLists(ctx, from.Lists, from.Lists+1, []sink.ListStep{
				stopStep("big", "+493078"), {OptIn: new(sinktest.NewOptIn("sms", "+493078", ""))}})
		}},
		{"suppress pending", 60, func() error { return f.SuppressPending(ctx, "big", []string{"+4915177"}) }},
		{"list senders", 20, func() error { _, err := f.ListSenders(ctx, "sms", "+491511"); return err }},
		{"suppressions", 30, func() error { _, err := f.ListSuppressions(ctx, "big", "+49305", 20); return err }},
		{"count", 10, func() error {
			_, err := f.CountByClientRef(ctx, message.CountQuery{Account: "big", ClientRef: "unused", Limit: 5000})
			return err
		}},
		{"usage", 5000, func() error {
			_, err := f.Usage(ctx, message.UsageQuery{Account: "big", From: now.Add(-31 * oneDay), To: now})
			return err
		}},
		listOperation("by account", 200, message.Query{Account: "big", Submitted: true}),
		listOperation("by account and unused client_ref", 10, message.Query{Account: "big", ClientRef: "unused"}),
		listOperation("by account and recipient", 10, message.Query{Account: "big", To: "+491511"}),
		listOperation("by account, oldest first", 200, message.Query{Account: "big", OldestFirst: true}),
		listOperation("queued by account", 200, message.Query{Account: "big", Status: message.Queued}),
		listOperation("failed by account", 200, message.Query{Account: "big", Status: message.Failed}),
		listOperation("all queued", 200, message.Query{Status: message.Queued}),
		listOperation("all scheduled, without a match", 10, message.Query{Status: message.Scheduled}),
		listOperation("all sending, without a match", 10, message.Query{Status: message.Sending}),
		visitOperation("of an account without deliveries", 0, sink.PendingFilter{Account: "another"}),
		visitOperation("of a destination without deliveries", 0,
			sink.PendingFilter{Account: "big", Destination: "webhook:a"}),
		visitOperation("of an account, first batch", 4*sink.PendingBatchSize, sink.PendingFilter{Account: "big"}),
		visitOperation("of a destination, first batch", 4*sink.PendingBatchSize,
			sink.PendingFilter{Account: "big", Destination: "webhook:a.example:443", DeferredOnly: true}),
		{"list callbacks", 10, func() error {
			_, err := f.ListCallbacks(ctx, slices.Repeat([]message.ID{{1}, {2}}, 500))
			return err
		}},
		listOperation("all failed", 200, message.Query{Status: message.Failed}),
		listOperation("all expired, without a match", 10, message.Query{Status: message.Expired}),
		listOperation("all", 200, message.Query{}),
		listOperation("by unused client_ref", 10, message.Query{ClientRef: "unused"}),
		listOperation("by recipient", 10, message.Query{To: "+491511"}),
		// The test sets practically no limit on the rows that this search may read. With millions
		// of messages in the store, the search keeps reading until it times out.
		listOperation("by account and unused channel", 1<<30,
			message.Query{Account: "big", Channel: message.ChannelEmail}),
	}
}

func TestLargeBacklogIsSampled(t *testing.T) {
	const deliveryCount = 200_000
	f := newFixture(t, nil)
	queue := f.queryInt(t, `INSERT INTO queues (created_by, node, data_dir_id, owner, timeout_ms)
		VALUES (9, 9, 'd', gen_random_uuid(), 60000) RETURNING queue`)
	f.exec(t, `INSERT INTO deliveries SELECT gen_random_uuid(), $1, 2, '-infinity', 'c' || n % 100000,
		'email/example.org', false FROM generate_series(1, $2::int) n`,
		queue, deliveryCount)
	start := time.Now()
	backlogs, sampled, err := f.Backlog(t.Context())
	t.Logf("counted %d backlogs in %s", len(backlogs), time.Since(start))
	total := 0
	for _, b := range backlogs {
		total += b.ReadyCount
	}
	if err != nil || !sampled || total < deliveryCount*0.9 || total > deliveryCount*1.1 {
		t.Errorf("got %d deliveries, sampled = %v, error %v; want an estimate of %d",
			total, sampled, err, deliveryCount)
	}
}
