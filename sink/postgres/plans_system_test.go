//go:build system

package postgres

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// finished is how many messages have come to their end in TestAtSize. A fifth as many wait, and as many reports lie around.
var finished = flag.Int("finished", 50_000, "")

// fill puts messages of two accounts into the database, over almost 60 days. They end with a partition: of one that has
// hardly any rows, the server reads all, whatever index there is.
func (w *world) fill(t *testing.T) {
	t.Helper()
	begin := time.Now().Add(-60 * dayLong)
	err := w.runTx(t.Context(), "prepare days", func(ctx context.Context, conn *pgx.Conn) (err error) {
		for d := dayAt(begin); d < dayAt(time.Now()) && err == nil; d++ {
			err = w.ensurePartition(ctx, conn, d)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	var last string
	if err := w.pool.Load().QueryRow(t.Context(), "SELECT max(relname) FROM pg_class WHERE relkind = 'r' AND relname ~ '^messages_[0-9]' AND relname <= $1",
		"messages_"+time.Now().Add(-dayLong).UTC().Format("2006_01_02")).Scan(&last); err != nil {
		t.Fatal(err)
	}
	end, err := time.Parse("messages_2006_01_02", last)
	if err != nil {
		t.Fatal(err)
	}
	insert := func(n int, state string) {
		w.exec(t, fmt.Sprintf(`INSERT INTO messages (id, seq, accepted_at, stored_at, node, test, derived, account, channel, priority, recipient, body, client_ref, sent_at, status, provider_id)
			SELECT (lpad(to_hex(ms), 12, '0') || '7' || substr(md5(i::text), 1, 3) || '8' || substr(md5(i::text), 4, 15))::uuid, i, to_timestamp(ms / 1000.0), to_timestamp(ms / 1000.0), 9, false, i %% 10 = 3,
				CASE WHEN i %% 10 = 0 THEN 'small' ELSE 'big' END, 'whatsapp', 'normal', '+49151' || i, repeat('x', 200), 'ref ' || i, now(), %s
			FROM (SELECT i, %d + i * (%d::bigint) / %d AS ms FROM generate_series(1, %d) i) ids`, state, begin.UnixMilli(), end.Sub(begin).Milliseconds()-1, n, n))
	}
	insert(*finished, "CASE WHEN i % 1000 = 5 THEN 'failed' ELSE 'delivered' END, 'wamid.' || i")
	insert(*finished/5, "'queued', NULL")
	w.exec(t, `INSERT INTO deliveries SELECT id, $1, 2, CASE WHEN seq % 2 = 0 THEN '-infinity' ELSE now() + seq * interval '1 h' END, account, 'webhook:a.example:443', false, now() + seq * interval '1 h'
		FROM messages WHERE status = 'queued'`, w.Ownership().Queues[0])
	w.exec(t, `INSERT INTO reports (channel, provider_id, status, reported_at) SELECT 'whatsapp', 'wamid.foreign' || i, 'delivered', now() FROM generate_series(1, $1::int) i`, *finished/5)
	w.exec(t, "INSERT INTO suppressions SELECT 'big', '+4930' || i, 'bounce', now() FROM generate_series(1, $1::int) i", *finished/5)
	w.exec(t, `INSERT INTO usage SELECT account, accepted_at::date, channel, status, count(*) FROM messages WHERE NOT derived GROUP BY 1, 2, 3, 4 ON CONFLICT DO NOTHING`)
}

var (
	scanned = regexp.MustCompile(`(Seq )?Scan.* on ((?:messages|reports|deliveries|usage|claims|suppressions)\S*).*actual rows=(\d+)(?:\.\d+)? loops=(\d+)`)
	removed = regexp.MustCompile(`Rows Removed by \w+(?: \w+)?: (\d+)`)
	upkeep  = regexp.MustCompile(`Query Text: /\* (sum up usage|late rows|drop )`) // may come at any moment
)

// rowsRead returns how many rows or entries of our tables the plans read that a server's process has logged, and which of them they
// read whole.
func rowsRead(log string, process int) (n int, whole []string) {
	loops, conflicts := 0, false
	for line := range strings.Lines(log) {
		if strings.Contains(line, " LOG:  ") {
			conflicts = !strings.Contains(line, fmt.Sprintf("[%d]", process))
		}
		conflicts = conflicts || upkeep.MatchString(line)
		if conflicts {
			continue
		}
		if s := scanned.FindStringSubmatch(line); s != nil {
			rows, _ := strconv.Atoi(s[3])
			loops, _ = strconv.Atoi(s[4])
			n += rows * loops
			if s[1] != "" && loops > 0 {
				whole = append(whole, s[2])
			}
		} else if s := removed.FindStringSubmatch(line); s != nil {
			rows, _ := strconv.Atoi(s[1])
			n += rows * loops
		}
	}
	return n, whole
}

// TestAtSize: whatever lies around, and whether the server has looked at it yet or not, no statement reads a whole table, and
// each call reads little more than what it is about. The plans are those that were carried out.
//
// The test is in the system tier because filling the database takes several CPU seconds.
func TestAtSize(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		options := []sinktest.PostgresOption{sinktest.WithSetting("session_preload_libraries", "auto_explain"), sinktest.WithSetting("auto_explain.log_min_duration", "0"),
			sinktest.WithSetting("auto_explain.log_analyze", "on"), sinktest.WithSetting("auto_explain.log_timing", "off"), sinktest.WithSetting("autovacuum", "off"),
			sinktest.WithSetting("auto_explain.log_nested_statements", "on"), // those of procedures
			sinktest.WithSetting("shared_buffers", "256MB"), sinktest.WithSetting("max_wal_size", "8GB")}
		w := newWorld(t, func(c *Config) { c.Node, c.MaxPoolSize = 7, 1 }, options...)
		calls := w.calls(t)
		for range 6 { // on empty tables: after some uses, a server keeps the plan of a prepared statement
			for _, c := range calls {
				if err := c.do(); err != nil {
					t.Fatalf("%s: %v", c.name, err)
				}
			}
		}
		w.fill(t)
		log, err := os.Open(filepath.Join(w.pg.Dir(), "log"))
		if err != nil {
			t.Fatal(err)
		}
		defer log.Close()
		var process int // of the only connection
		if err := w.pool.Load().QueryRow(t.Context(), "SELECT pg_backend_pid()").Scan(&process); err != nil {
			t.Fatal(err)
		}
		for _, known := range []bool{false, true} {
			if known {
				w.exec(t, "VACUUM ANALYZE")
			}
			for _, c := range calls {
				if _, err := log.Seek(0, 2); err != nil {
					t.Fatal(err)
				}
				var began, ended time.Time // on the real clock
				sim.RunOnRealTime(t, func() { began = time.Now() })
				err := c.do()
				sim.RunOnRealTime(t, func() { ended = time.Now() })
				took := ended.Sub(began)
				text, errLog := readAll(log)
				if err != nil || errLog != nil {
					t.Fatalf("%s: %v, %v", c.name, err, errLog)
				}
				n, whole := rowsRead(text, process)
				if *finished > 1_000_000 {
					fmt.Printf("statistics %-5v %-40s %8.1f ms %8d rows\n", known, c.name, float64(took.Microseconds())/1000, n)
				}
				if n == 0 && c.name == "deliver" {
					t.Fatalf("the log has no plans:\n%s", text)
				}
				if n > c.most || len(whole) > 0 {
					t.Errorf("%s read %d rows, want %d at most, and %v whole; statistics: %v\n%s", c.name, n, c.most, whole, known, text)
				}
			}
		}
		var stored int // statements whose plans the server might keep
		if err := w.pool.Load().QueryRow(t.Context(), "SELECT count(*) FROM pg_prepared_statements").Scan(&stored); err != nil || stored != 0 {
			t.Errorf("%d prepared statements, error %v, want none", stored, err)
		}
	})
}

func readAll(log *os.File) (string, error) {
	var text strings.Builder
	_, err := log.WriteTo(&text)
	return text.String(), err
}

// call is something that a store does, and how many rows it may read for that.
type call struct {
	name string
	most int
	do   func() error
}

// calls are those that appliances, clients and operators make all the time.
func (w *world) calls(t *testing.T) []call {
	ctx, flow := context.Background(), sink.Flow{Queue: w.Ownership().Queues[0], Priority: message.Normal}
	list := func(name string, most int, q message.Query) call {
		return call{"list " + name, most, func() error {
			q.Limit, q.Outline, q.At = 20, true, time.Now()
			_, err := w.List(ctx, q)
			return err
		}}
	}
	deliver := func() error { // of ten letters one is recorded directly, one merged, and reported
		batch := w.n.letters(10)
		results, err := w.Insert(ctx, batch)
		if err != nil {
			return err
		}
		changes := make([]sink.Change, len(batch))
		for i := range batch {
			batch[i].State = results[i].State
			state := batch[i].State
			state.Status, state.SentAt, state.ProviderID = message.Sent, time.Now(), "wamid."+batch[i].ID.String()
			changes[i] = sink.Change{Delivery: &sink.Delivery{Record: batch[i]}, State: state}
		}
		changes[1].Delivery.Record.Status = message.Sending
		err = w.RecordChanges(ctx, changes)
		errReport := w.ApplyReports(ctx, []message.Report{{Channel: message.ChannelWebhook, ProviderID: changes[1].State.ProviderID, Status: message.Delivered, At: time.Now()},
			{Channel: message.ChannelWhatsApp, ProviderID: "wamid.foreign7", Status: message.Read, At: time.Now()}})
		return errors.Join(err, errReport)
	}
	now := time.Now()
	return []call{
		{"deliver", 400, deliver},
		{"scan", 40, func() error { _, err := w.ScanFlows(ctx, flow, 10); return err }},
		{"read", 100, func() error {
			at := flow
			at.Account, at.Destination = "big", "webhook:a.example:443"
			_, err := w.ReadFlows(ctx, []sink.Cursor{{Flow: at, Limit: 10}})
			return err
		}},
		{"wake", 200, func() error { _, _, err := w.PromoteDue(ctx, 10); return err }},
		{"expired", 100, func() error { _, err := w.ListExpired(ctx, 10); return err }},
		{"named", 100, func() error { _, err := w.FindByProviderID(ctx, message.ChannelWhatsApp, "wamid.7"); return err }},
		{"unreported", 100, func() error { _, err := w.FinalizeUnreported(ctx, now.Add(-dayLong), 10); return err }},
		{"backlog", 150_000, func() error { _, err := w.Backlog(ctx); return err }},
		{"first since", 50, func() error { _, err := w.FirstSequenceSince(ctx, w.n.number, now.Add(-60*dayLong)); return err }},
		{"missing", 2500, func() error { _, err := w.MissingSequences(ctx, 9, 1000, 2000, 10); return err }},
		{"count", 5000, func() error { _, err := w.CountInRange(ctx, 9, 1000, 2000); return err }},
		{"claimed", 10, func() error { _, err := w.LookupIdempotencyKeys(ctx, []string{"big"}, []string{"key"}); return err }},
		{"suppress", 60, func() error {
			return w.UpdateSuppressions(ctx, []message.Suppression{{Account: "big", Address: "+4915177", Reason: message.ReasonBounce, CreatedAt: now}}, 1_000_000)
		}},
		{"unsuppress", 20, func() error {
			return w.UpdateSuppressions(ctx, []message.Suppression{{Account: "big", Address: "+4915177"}}, 0)
		}},
		{"suppressions", 30, func() error { _, err := w.ListSuppressions(ctx, "big", "+49305", 20); return err }},
		{"usage", 5000, func() error {
			_, err := w.Usage(ctx, message.UsageQuery{Account: "big", From: now.Add(-31 * dayLong), To: now})
			return err
		}},
		list("of an account", 200, message.Query{Account: "big", Submitted: true}),
		list("of an unused reference", 10, message.Query{Account: "big", ClientRef: "unused"}),
		list("of a recipient", 10, message.Query{Account: "big", To: "+491511"}),
		list("of those that wait", 200, message.Query{Account: "big", Status: message.Queued}),
		list("of those that failed", 200, message.Query{Account: "big", Status: message.Failed}),
		list("of all that failed", 200, message.Query{Status: message.Failed}),
		list("of none that expired", 10, message.Query{Status: message.Expired}),
		list("of all", 200, message.Query{}),
		list("of all with an unused reference", 10, message.Query{ClientRef: "unused"}),
		list("of all to one recipient", 10, message.Query{To: "+491511"}),
		// Among millions it goes on for as long as it may.
		list("of a channel that the account does not use", 1<<30, message.Query{Account: "big", Channel: message.ChannelEmail}),
	}
}
