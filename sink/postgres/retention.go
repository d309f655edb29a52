package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// maintain does every minute what the tables need, until ctx ends. Whatever fails is done a minute
// later.
func (db *database) maintain(ctx context.Context) {
	_ = retry.Repeat(ctx, 0, time.Minute, func() {
		err := errors.Join(db.do(ctx, "create_partitions", db.prepareDays), db.sumUsage(ctx))
		now, errClock := db.sureOf(ctx, time.Now())
		if errClock == nil {
			err = errors.Join(err, db.dropPartitions(ctx, now), db.dropRows(ctx, now))
		}
		if err = errors.Join(err, errClock); err != nil && ctx.Err() == nil {
			db.logger.Warn("upkeep of the database fails", "error", err)
		}
	})
}

// sureOf returns the earlier one of now and the database's time: a clock that is ahead must not
// delete what all nodes have.
func (db *database) sureOf(ctx context.Context, now time.Time) (sure time.Time, err error) {
	err = db.row(ctx, "read_clock", "/* read_clock */ SELECT least(now(), $1)", []any{now}, &sure)
	return sure, err
}

type day int64 // a number of days since 1970, in UTC

const dayMillis = 24 * 60 * 60 * 1000

func dayOf(id message.ID) day     { return day(id.UnixMilli() / dayMillis) }
func dayAt(t time.Time) day       { return day(t.UnixMilli() / dayMillis) }
func (d day) begin() time.Time    { return time.UnixMilli(int64(d) * dayMillis).UTC() }
func (d day) firstID() message.ID { return message.MinIDAt(d.begin()) }

// partition is a part of the table messages, for the days from from to the day before to.
type partition struct {
	table    string
	from, to day
}

// ours reports whether the appliance has made the partition, and not an operator.
func (p partition) ours() bool { return p.table == p.from.begin().Format("messages_2006_01_02") }

// daysEach returns how many days a partition has, so that a retention has 16 to 32 of them. A
// statement that looks into all partitions locks each one and its indexes, and the server has room
// for some thousand locks.
func daysEach(retention time.Duration) day {
	each := day(1)
	for time.Duration(each)*32*24*time.Hour <= retention {
		each *= 2
	}
	return each
}

// newPartition returns the partition to be made for a day: of so many days, or of fewer if some of
// these have one already. It returns false if the day has one.
func newPartition(d, each day, there []partition) (p partition, ok bool) {
	for ; each > 0 && !ok; each /= 2 {
		p.from = d - d%each
		p.to = p.from + each
		ok = !slices.ContainsFunc(there, func(other partition) bool { return other.from < p.to && p.from < other.to })
	}
	p.table = p.from.begin().Format("messages_2006_01_02")
	return p, ok
}

// prepareDays makes the partitions from yesterday to three days ahead, enough for a weekend without
// anybody there.
func (db *database) prepareDays(ctx context.Context, conn *pgx.Conn) (err error) {
	today := dayAt(time.Now())
	for d := today - 1; d <= today+3 && err == nil; d++ {
		err = db.prepareDay(ctx, conn, d)
	}
	return err
}

const migrationLock = 0x666f7265626179 // "forebay": the advisory lock for migrations and new partitions

// prepareDay makes a partition for a day that has none. It attaches a new table, as CREATE TABLE …
// PARTITION OF would block inserts. If an operator has detached a partition, its table is still
// there, and is attached again. The lock has one appliance do this at a time.
func (db *database) prepareDay(ctx context.Context, conn *pgx.Conn, d day) error {
	if _, err := conn.Exec(ctx, fmt.Sprintf("SELECT pg_advisory_xact_lock(%d)", migrationLock)); err != nil {
		return err
	}
	there, err := query(ctx, db.logger, conn, scanPartition, partitionsSQL)
	if err != nil {
		return err
	}
	p, ok := newPartition(d, daysEach(db.Tuning().Retention), there)
	if !ok {
		return nil
	}
	_, err = conn.Exec(ctx, fmt.Sprintf(`CREATE TABLE IF NOT EXISTS %[1]s (LIKE messages INCLUDING ALL);
		ALTER TABLE messages ATTACH PARTITION %[1]s FOR VALUES FROM ('%[2]s') TO ('%[3]s')`,
		p.table, p.from.firstID(), p.to.firstID()))
	return err
}

// partitionsSQL lists the partitions, the oldest first. An operator's own may have no bounds, or
// end within a day.
const partitionsSQL = `/* list_partitions */ SELECT name, (regexp_match(bounds, $$FROM \('([^']*)$$))[1]::uuid,
		(regexp_match(bounds, $$TO \('([^']*)$$))[1]::uuid
	FROM (SELECT c.relname::text AS name, pg_get_expr(c.relpartbound, c.oid) AS bounds FROM pg_inherits i
		JOIN pg_class c ON c.oid = i.inhrelid WHERE i.inhparent = 'messages'::regclass) partitions
	WHERE bounds <> 'DEFAULT' ORDER BY 2 NULLS FIRST`

func scanPartition(row pgx.CollectableRow) (p partition, err error) {
	var first, end message.ID
	err = row.Scan(&p.table, (*zeronull.UUID)(&first), (*zeronull.UUID)(&end))
	p.from, p.to = dayOf(first), math.MaxInt64
	if !end.IsZero() {
		p.to = day((end.UnixMilli() + dayMillis - 1) / dayMillis)
	}
	return p, err
}

// RetentionCutoff implements sink.Store. The retention may have been shorter a while ago, so what was dropped
// counts, too.
func (db *database) RetentionCutoff(ctx context.Context) (time.Time, error) {
	var dropped message.ID
	err := db.row(ctx, "read_retention_cutoff", `/* read_retention_cutoff */ SELECT id_upper_bound FROM dropped_seq_ranges
		UNION ALL SELECT '00000000-0000-0000-0000-000000000000' ORDER BY 1 DESC LIMIT 1`, nil, &dropped)
	return max(dayOf(dropped), dayAt(sink.RetentionCutoff(db.Tuning().Retention))).begin(), err
}

// dropPartitions drops the partitions that are past their retention. If one can't be, the others
// still are.
func (db *database) dropPartitions(ctx context.Context, now time.Time) error {
	cutoff := now.Add(-db.Tuning().Retention)
	all, err := ask(ctx, db, "list_partitions", scanPartition, partitionsSQL)
	for _, p := range all {
		if !p.ours() || p.to.begin().After(cutoff) {
			continue
		}
		for at := new(numbered); at != nil; {
			var next *numbered
			failed := db.do(ctx, "drop_partition", func(ctx context.Context, conn *pgx.Conn) (err error) {
				next, err = db.dropPartition(ctx, conn, p, cutoff, *at)
				return err
			})
			if failed != nil {
				err = errors.Join(err, fmt.Errorf("%s: %w", p.table, failed))
				break
			}
			at = next
		}
	}
	return err
}

// noteNumbersSQL notes the numbers of the next messages in a partition, in runs without gaps, and
// returns the last number.
const noteNumbersSQL = `/* record_dropped_ranges */ WITH chunk AS (SELECT node, seq FROM %s
		WHERE seq > 0 AND (node, seq) > ($1, $2) ORDER BY node, seq LIMIT 250000),
	ranges AS (INSERT INTO dropped_seq_ranges AS d SELECT node, '%s', min(seq), max(seq) FROM (
			SELECT node, seq, seq - dense_rank() OVER (PARTITION BY node ORDER BY seq) AS range_key FROM chunk) numbered
		GROUP BY node, range_key ON CONFLICT (node, id_upper_bound, first_seq) DO UPDATE SET last_seq = greatest(d.last_seq, excluded.last_seq))
	SELECT node, seq FROM chunk ORDER BY node DESC, seq DESC LIMIT 1`

type numbered struct { // a message, by its number
	Node int32
	Seq  int64
}

// dropPartition drops a partition, unless it has a message that still has to be sent, or rows that
// came late: these were stored after cutoff, and are kept as long as others. First it notes the
// numbers behind the given one. If there are any, it returns the last one that it has noted, and
// must be called again.
//
// Its lock on the partition keeps others from adding rows until it has ended. It does not wait long
// for that lock, because inserts would wait behind it. The whole table is locked only by the last
// statements, which the server gets together: so that lock never waits for this process.
func (db *database) dropPartition(
	ctx context.Context, conn *pgx.Conn, p partition, cutoff time.Time, behind numbered,
) (*numbered, error) {
	_, err := conn.Exec(ctx, `SET LOCAL lock_timeout = '1s'; SET LOCAL enable_bitmapscan = on;
		LOCK TABLE `+p.table+" IN SHARE MODE")
	if code(err) == "42P01" { // another appliance was first
		return nil, nil
	}
	needed := true
	if err == nil {
		err = conn.QueryRow(ctx, "/* check_late_rows */ SELECT EXISTS (SELECT FROM "+p.table+` WHERE stored_at > $1)
			OR EXISTS (SELECT FROM deliveries WHERE id >= $2 AND id < $3 AND queue > 0)`,
			cutoff, p.from.firstID(), p.to.firstID()).Scan(&needed)
	}
	if err != nil || needed {
		return nil, err
	}
	sql := fmt.Sprintf(noteNumbersSQL, p.table, p.to.firstID())
	noted, err := query(ctx, db.logger, conn, pgx.RowToAddrOfStructByPos[numbered], sql, behind.Node, behind.Seq)
	if err != nil || len(noted) > 0 {
		return append(noted, nil)[0], err
	}
	_, err = conn.Exec(ctx, fmt.Sprintf("DELETE FROM deliveries WHERE id >= '%s' AND id < '%s'; DROP TABLE %s; COMMIT",
		p.from.firstID(), p.to.firstID(), p.table))
	if err == nil {
		db.logger.Info("partition dropped", "table", p.table, "retention", db.Tuning().Retention)
	}
	return nil, err
}

// dropTextsSQL erases the texts of messages that are at their end, if the plan keeps texts for less
// time than the rest. The text of an event stays until its deliveries are at theirs: see
// message.Record.Fanout for their ids.
var dropTextsSQL = "/* expire_texts */ UPDATE messages SET text_expires_at = NULL, " + strings.Join(texts, " = NULL, ") + ` = NULL,
	attempts = (SELECT json_agg(a::jsonb - 'answer' ORDER BY n) FROM json_array_elements(attempts) WITH ORDINALITY AS l(a, n))
	WHERE id = ANY(ARRAY(SELECT id FROM messages m
		WHERE text_expires_at <= $1 AND status NOT IN ('accepted', 'scheduled', 'queued', 'sending')
			AND (status <> 'stored' OR NOT EXISTS (SELECT FROM deliveries d
				WHERE d.id BETWEEN (left(m.id::text, 32) || '0000')::uuid AND (left(m.id::text, 32) || 'ffff')::uuid))
		ORDER BY text_expires_at LIMIT 1000))`

// eraseSQL does what message.Record.Erased does. It leaves the columns that can't be NULL.
var eraseSQL = func() string {
	const needed = " id seq accepted_at stored_at node test derived event account channel priority status "
	sets := "account = '', status = 'stored'"
	for _, c := range messageColumns {
		if !strings.Contains(needed, " "+c.name+" ") {
			sets += ", " + c.name + " = NULL"
		}
	}
	return "/* erase */ UPDATE messages SET " + sets + " WHERE id = ANY($1)"
}()

func (db *database) Erase(ctx context.Context, ids []message.ID) error {
	return db.do(ctx, "erase", func(ctx context.Context, conn *pgx.Conn) error {
		_, err := conn.Exec(ctx, eraseSQL, ids)
		return err
	})
}

// dropRows deletes old texts, and old rows of the tables without partitions. A statement takes a
// thousand at a time, so that none holds many locks or runs for long.
func (db *database) dropRows(ctx context.Context, now time.Time) (err error) {
	rows := func(table, column string) string {
		return fmt.Sprintf(`/* expire_%[1]s */ DELETE FROM %[1]s WHERE %[2]s <= $1
			AND %[2]s <= (SELECT max(%[2]s) FROM (SELECT %[2]s FROM %[1]s ORDER BY %[2]s LIMIT 1000) oldest)`, table, column)
	}
	for _, old := range []struct {
		what, sql string
		before    time.Time
	}{{"claims", rows("claims", "expires_at"), now}, {"reports", rows("reports", "received_at"), now.Add(-sink.EarlyReportRetention)},
		{"usage", rows("usage", "day"), now.Add(-sink.UsageRetention - db.Tuning().Retention)}, {"texts", dropTextsSQL, now}} {
		for deleted := int64(1); deleted > 0; {
			deleted = 0
			err = errors.Join(err, db.do(ctx, "expire_"+old.what, func(ctx context.Context, conn *pgx.Conn) error {
				tag, err := conn.Exec(ctx, old.sql, old.before)
				deleted = tag.RowsAffected()
				return err
			}))
		}
	}
	return err
}

// The messages that an account has had accepted on a day are counted by their statuses, in the
// transactions that change these, and not when somebody asks. Each transaction adds rows of its
// own, so that none waits for another; every minute they are summed up.

// usageArrays returns the counts as arguments of followSQL.
func usageArrays(usage map[sink.UsageKey]int64) []any {
	var accounts, channels, statuses []string
	var days []time.Time
	var counts []int64
	for u, n := range usage {
		if n == 0 {
			continue
		}
		accounts = append(accounts, cleaned(u.Account))
		days = append(days, u.Day)
		channels = append(channels, u.Channel.String())
		statuses = append(statuses, u.Status.String())
		counts = append(counts, n)
	}
	return []any{accounts, days, channels, statuses, counts}
}

// sumUsage sums up what transactions have counted. Several appliances may do so at the same time,
// each with other rows.
func (db *database) sumUsage(ctx context.Context) (err error) {
	const most = 10000
	for n := int64(most); n == most && err == nil; {
		err = db.row(ctx, "aggregate_usage", `/* aggregate_usage */ WITH moved AS (DELETE FROM usage_changes WHERE change_id = ANY(ARRAY(
					SELECT change_id FROM usage_changes ORDER BY change_id LIMIT $1 FOR UPDATE SKIP LOCKED)) RETURNING *),
				summed AS (INSERT INTO usage AS sums (account, day, channel, status, count)
					SELECT account, day, channel, status, sum(count) FROM moved GROUP BY 1, 2, 3, 4 ORDER BY 1, 2, 3, 4
					ON CONFLICT (account, day, channel, status) DO UPDATE SET count = sums.count + excluded.count)
				SELECT count(*) FROM moved`, []any{most}, &n)
	}
	return err
}

const usageSQL = `/* usage */ SELECT day, channel, status, sum(count)::int8 FROM (
		SELECT * FROM usage WHERE account = $1 AND day >= $2 AND day < $3
		UNION ALL SELECT account, day, channel, status, count FROM usage_changes
			WHERE account = $1 AND day >= $2 AND day < $3) counts
	GROUP BY day, channel, status HAVING sum(count) > 0`

func (db *database) Usage(
	ctx context.Context, q message.UsageQuery,
) ([]message.UsageCount, error) {
	list, err := ask(ctx, db, "usage", func(row pgx.CollectableRow) (c message.UsageCount, err error) {
		err = row.Scan(&c.Day, channelIn(&c.Channel),
			named[message.Status]{&c.Status, message.ParseStatus}, &c.Count)
		return c, err
	}, usageSQL, q.Account, q.From, q.To)
	slices.SortFunc(list, func(a, b message.UsageCount) int {
		return cmp.Or(a.Day.Compare(b.Day), cmp.Compare(a.Channel, b.Channel), cmp.Compare(a.Status, b.Status))
	})
	return list, err
}
