package postgres

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

const (
	// searchOverlap is how far a search starts before the point at which the previous one ended. A
	// transaction writes no time that precedes its own start, and lasts at most txTimeout. So does
	// the search.
	searchOverlap = 2 * txTimeout
	// Searches from the head of the index take 1% of the time, within these limits.
	minFullSearchInterval, maxFullSearchInterval = 30 * time.Second, 10 * time.Minute
	pauseToFullSearchTime                        = 100
)

// timeIndex finds the deliveries whose due time or expiry time has passed, and shares them among
// groups as sink.Queue describes. It uses two of the table's indexes. The one that is sorted by time
// alone costs the least, and suffices while one batch holds everything that is due. The one that is
// sorted by group costs a lookup for each group, whether or not anything is due in it.
//
// The head of an index has a dead entry for every past delivery, and an old transaction can
// preserve millions of them. A search by time therefore resumes where the previous one ended. It
// starts at the head after requestRescan, and occasionally in case the server's clock has jumped or
// someone has edited the table.
type timeIndex struct {
	op                      string
	earliestSQL, byGroupSQL string
	// nextByGroupAt limits the search by group to half of the time. It steps over all dead entries
	// of its index, which takes long if an old transaction has preserved millions.
	nextByGroupAt time.Time
	lastServed    string // a group

	resumeAt         time.Time // where the next search by time starts, on this process's clock
	nextFullSearchAt time.Time
	seenRescanCount  uint64 // database.rescanCount at the last search
}

// timeEntry is a delivery in a timeIndex.
type timeEntry struct {
	ID    message.ID
	Group string
	DueIn time.Duration // zero or negative if the time has passed
}

const groupSQL = `concat(priority, attempted, account) COLLATE "C"`

// earliestEntriesSQL lists the first $2 deliveries in the queues of the process $1, with one index
// scan for each queue. The scans start the interval $3 before now.
const earliestEntriesSQL = `/* {op} */ SELECT id, ` + groupSQL + `, {time} - now()
	FROM queues q CROSS JOIN LATERAL (SELECT * FROM deliveries
		WHERE queue = q.queue AND {time} >= now() - $3::interval AND {range}
		ORDER BY {time} LIMIT $2) d
	WHERE owner = $1 ORDER BY {time} LIMIT $2`

// entriesByGroupSQL finds the first delivery of every group with a loose index scan. It then divides
// $2 deliveries among the groups in which something is due, starting after the group $4. It leaves
// out the IDs $3.
const entriesByGroupSQL = `/* {op} */ WITH RECURSIVE head AS (
		SELECT first.* FROM queues q CROSS JOIN LATERAL (
			SELECT queue, priority, account, attempted, {key} AS at FROM deliveries
			WHERE queue = q.queue AND {key} IS NOT NULL
			ORDER BY priority, account, attempted, at LIMIT 1) first
		WHERE owner = $1
		UNION ALL
		SELECT next.* FROM head CROSS JOIN LATERAL (
			SELECT queue, priority, account, attempted, {key} AS at FROM deliveries
			WHERE queue = head.queue AND {key} IS NOT NULL
				AND (priority, account, attempted) > (head.priority, head.account, head.attempted)
			ORDER BY priority, account, attempted, at LIMIT 1) next
	), due AS (
		SELECT * FROM (SELECT *, ` + groupSQL + ` AS name FROM head WHERE at <= now()) named
		ORDER BY name <= $4, name LIMIT $2::int8)
	SELECT id, name, part.at - now() FROM due CROSS JOIN LATERAL (
		SELECT id, {key} AS at FROM deliveries
		WHERE queue = due.queue AND priority = due.priority AND account = due.account
			AND attempted = due.attempted AND {key} <= now() AND id <> ALL($3::uuid[])
		ORDER BY at LIMIT (SELECT ($2 + count(*) - 1) / count(*) FROM due)) part
	ORDER BY part.at`

// newTimeIndex returns the index of a column. timeRange further limits the search by time.
func newTimeIndex(op, column, timeRange string) timeIndex {
	r := strings.NewReplacer("{op}", op, "{time}", column, "{range}", timeRange,
		"{key}", "nullif("+column+", '-infinity')")
	return timeIndex{op: op,
		earliestSQL: r.Replace(earliestEntriesSQL), byGroupSQL: r.Replace(entriesByGroupSQL)}
}

// listDue returns the next batch of up to limit entries, and the first entries by time, of which
// there are more than limit if possible. They need not be due.
func (s *Store) listDue(
	ctx context.Context, x *timeIndex, limit int, except []message.ID,
) (batch, earliest []timeEntry, err error) {
	except = append([]message.ID{}, except...) // nil would be NULL
	if earliest, err = s.listEarliest(ctx, x, limit+1+len(except)); err != nil {
		return nil, nil, err
	}
	earliest = slices.DeleteFunc(earliest,
		func(e timeEntry) bool { return slices.Contains(except, e.ID) })
	isOverfull, start := len(earliest) > limit && earliest[limit].DueIn <= 0, time.Now()
	if isOverfull && !start.Before(x.nextByGroupAt) {
		batch, err = queryInTx(ctx, s.database, x.op, pgx.RowToStructByPos[timeEntry], x.byGroupSQL,
			s.processID, limit, except, x.lastServed)
		x.nextByGroupAt = time.Now().Add(time.Since(start))
		if err != nil {
			return nil, nil, err
		}
	}
	// The earliest entries fill what the small groups leave of their parts.
	isListed := map[message.ID]bool{}
	batch = slices.DeleteFunc(append(batch, earliest...), func(e timeEntry) bool {
		isRepeated := isListed[e.ID]
		isListed[e.ID] = true
		return isRepeated || e.DueIn > 0
	})
	batch = sink.RoundRobin(batch, func(e timeEntry) string { return e.Group }, x.lastServed)
	return batch[:min(len(batch), limit)], earliest, nil
}

// listEarliest returns the first limit entries by time, and moves x.resumeAt.
func (s *Store) listEarliest(ctx context.Context, x *timeIndex, limit int) ([]timeEntry, error) {
	start, rescanCount := time.Now(), s.rescanCount.Load()
	if rescanCount != x.seenRescanCount {
		x.resumeAt, x.seenRescanCount = time.Time{}, rescanCount
	}
	lookBack := start.Sub(x.resumeAt)
	if !start.Before(x.nextFullSearchAt) {
		lookBack = math.MaxInt64
	}
	entries, err := queryInTx(ctx, s.database, x.op, pgx.RowToStructByPos[timeEntry], x.earliestSQL,
		s.processID, limit, lookBack)
	if lookBack == math.MaxInt64 { // also after a timeout, so that the next search can succeed
		pause := max(minFullSearchInterval, pauseToFullSearchTime*time.Since(start))
		x.nextFullSearchAt = start.Add(min(pause, maxFullSearchInterval))
	}
	if err != nil {
		return nil, err
	}
	x.resumeAt = start.Add(-searchOverlap)
	if len(entries) > 0 {
		x.resumeAt = x.resumeAt.Add(min(entries[0].DueIn, 0))
	}
	return entries, nil
}

// requestRescan tells the dispatcher that this process's queues may hold deliveries that it has not
// written itself, and whose times may be long past.
func (db *database) requestRescan() {
	db.rescanCount.Add(1)
	db.cfg.Hooks.RequestRescan()
}

func idsOf(entries []timeEntry) []message.ID {
	ids := make([]message.ID, len(entries))
	for i, e := range entries {
		ids[i] = e.ID
	}
	return ids
}
