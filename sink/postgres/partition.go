package postgres

import (
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/wal/message"
)

type day int64 // a number of days since 1970, in UTC

const millisPerDay = 24 * 60 * 60 * 1000

func dayOf(id message.ID) day { return day(id.UnixMilli() / millisPerDay) }

func dayAt(t time.Time) day { return day(t.UnixMilli() / millisPerDay) }

func (d day) start() time.Time { return time.UnixMilli(int64(d) * millisPerDay).UTC() }

func (d day) firstID() message.ID { return message.MinIDAt(d.start()) }

// partition is a part of the table messages, for the days from from to the day before to.
type partition struct {
	table    string
	from, to day
}

// isManaged reports whether the appliance has made the partition, and not an operator.
func (p partition) isManaged() bool { return p.table == p.from.start().Format("messages_2006_01_02") }

// daysPerPartition returns how many days a partition has, so that a retention has 16 to 32 of them. A
// statement that looks into all partitions locks each one and its indexes, and the server has room
// for some thousand locks.
func daysPerPartition(retention time.Duration) day {
	days := day(1)
	for time.Duration(days)*32*24*time.Hour <= retention {
		days *= 2
	}
	return days
}

// newPartition returns the partition to be made for a day: of so many days, or of fewer if some of
// these have one already. It returns false if the day has one.
func newPartition(d, days day, existing []partition) (p partition, ok bool) {
	for ; days > 0 && !ok; days /= 2 {
		p.from = d - d%days
		p.to = p.from + days
		ok = !slices.ContainsFunc(existing, func(other partition) bool { return other.from < p.to && p.from < other.to })
	}
	p.table = p.from.start().Format("messages_2006_01_02")
	return p, ok
}

// createUpcomingPartitions makes the partitions from yesterday to three days ahead, enough for a weekend without
// anybody there.
func (db *database) createUpcomingPartitions(ctx context.Context, conn *pgx.Conn) (err error) {
	today := dayAt(time.Now())
	for d := today - 1; d <= today+3 && err == nil; d++ {
		err = db.ensurePartition(ctx, conn, d)
	}
	return err
}

// ensurePartition makes a partition for a day that has none. It attaches a new table, as CREATE TABLE …
// PARTITION OF would block inserts. If an operator has detached a partition, its table is still
// there, and is attached again. The lock has one appliance do this at a time.
func (db *database) ensurePartition(ctx context.Context, conn *pgx.Conn, d day) error {
	if _, err := conn.Exec(ctx, fmt.Sprintf("SELECT pg_advisory_xact_lock(%d)", migrationLock)); err != nil {
		return err
	}
	existing, err := queryRows(ctx, db.logger, conn, scanPartition, partitionsSQL)
	if err != nil {
		return err
	}
	p, ok := newPartition(d, daysPerPartition(db.Settings().Retention), existing)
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
		p.to = day((end.UnixMilli() + millisPerDay - 1) / millisPerDay)
	}
	return p, err
}
