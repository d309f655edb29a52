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

type unixDay int64 // the number of UTC days since the Unix epoch

const millisPerDay = 24 * 60 * 60 * 1000

func dayOf(id message.ID) unixDay { return unixDay(id.UnixMilli() / millisPerDay) }

func dayAt(t time.Time) unixDay { return unixDay(t.UnixMilli() / millisPerDay) }

func (d unixDay) start() time.Time { return time.UnixMilli(int64(d) * millisPerDay).UTC() }

func (d unixDay) firstID() message.ID { return message.MinIDAt(d.start()) }

// partition is a partition of the messages table that covers the days in [from, to).
type partition struct {
	table    string
	from, to unixDay
}

// isCreatedByForebay reports whether Forebay, rather than an operator, created the partition.
func (p partition) isCreatedByForebay() bool {
	return p.table == p.from.start().Format("messages_2006_01_02")
}

// daysPerPartition returns the number of days in a partition: the smallest power of two for which
// the retention period spans fewer than 32 partitions.
//
// The number of partitions must stay small. A statement may have to lock every partition and all
// their indexes, and the server's lock table holds only a few thousand locks.
func daysPerPartition(retention time.Duration) unixDay {
	partitionDays := unixDay(1)
	for time.Duration(partitionDays)*32*24*time.Hour <= retention {
		partitionDays *= 2
	}
	return partitionDays
}

// newPartition returns the partition to create for the day d. The parameter spanDays is the
// partition's preferred length. That length is halved until the partition overlaps no existing
// partition. ok is false if an existing partition already covers d.
func newPartition(d, spanDays unixDay, existing []partition) (p partition, ok bool) {
	for ; spanDays > 0 && !ok; spanDays /= 2 {
		p.from = d - d%spanDays
		p.to = p.from + spanDays
		ok = !slices.ContainsFunc(existing, func(other partition) bool {
			return other.from < p.to && p.from < other.to
		})
	}
	p.table = p.from.start().Format("messages_2006_01_02")
	return p, ok
}

// createUpcomingPartitions creates the daily partitions from yesterday to three days ahead. If
// partition creation starts to fail, the three spare partitions last through a weekend.
func (db *database) createUpcomingPartitions(ctx context.Context, conn *pgx.Conn) (err error) {
	today := dayAt(time.Now())
	for d := today - 1; d <= today+3 && err == nil; d++ {
		err = db.ensurePartition(ctx, conn, d)
	}
	return err
}

// ensurePartition creates the partition for the given day if there is none. It creates a standalone
// table and then attaches that table, because CREATE TABLE … PARTITION OF would block inserts. If
// an operator has detached the partition, the existing table is attached again. An advisory lock
// keeps nodes from running this method concurrently.
func (db *database) ensurePartition(ctx context.Context, conn *pgx.Conn, d unixDay) error {
	const lockSQL = "SET LOCAL lock_timeout = 0; SELECT pg_advisory_xact_lock(%d)"
	if _, err := conn.Exec(ctx, fmt.Sprintf(lockSQL, partitionLockKey)+limitWaitsSQL); err != nil {
		return err
	}
	existingPartitions, err := queryRows(ctx, db.logger, conn, scanPartition, listPartitionsSQL)
	if err != nil {
		return err
	}
	p, ok := newPartition(d, daysPerPartition(db.Settings().Retention), existingPartitions)
	if !ok {
		return nil
	}
	_, err = conn.Exec(ctx, fmt.Sprintf(`CREATE TABLE IF NOT EXISTS %[1]s (LIKE messages INCLUDING ALL);
		ALTER TABLE messages ATTACH PARTITION %[1]s FOR VALUES FROM ('%[2]s') TO ('%[3]s')`,
		p.table, p.from.firstID(), p.to.firstID()))
	return err
}

// listPartitionsSQL lists the partitions and their bounds, oldest first. A partition that an
// operator created may be unbounded, or may end in the middle of a day.
const listPartitionsSQL = `/* list_partitions */ SELECT name, (regexp_match(bounds, $$FROM \('([^']*)$$))[1]::uuid,
		(regexp_match(bounds, $$TO \('([^']*)$$))[1]::uuid
	FROM (SELECT c.relname::text AS name, pg_get_expr(c.relpartbound, c.oid) AS bounds FROM pg_inherits i
		JOIN pg_class c ON c.oid = i.inhrelid WHERE i.inhparent = 'messages'::regclass) partitions
	WHERE bounds <> 'DEFAULT' ORDER BY 2 NULLS FIRST`

func scanPartition(row pgx.CollectableRow) (p partition, err error) {
	var firstID, end message.ID
	err = row.Scan(&p.table, (*zeronull.UUID)(&firstID), (*zeronull.UUID)(&end))
	p.from, p.to = dayOf(firstID), math.MaxInt64
	if !end.IsZero() {
		p.to = unixDay((end.UnixMilli() + millisPerDay - 1) / millisPerDay)
	}
	return p, err
}
