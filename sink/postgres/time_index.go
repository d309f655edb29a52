package postgres

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// timeIndex finds the deliveries whose due time or expiry time has passed, and shares them among
// groups as sink.Queue describes. It uses two of the table's indexes. The one that is sorted by time
// alone costs the least, and suffices while one batch holds everything that is due. The one that is
// sorted by group costs a lookup for each group, whether or not anything is due in it.
type timeIndex struct {
	op                      string
	earliestSQL, byGroupSQL string
	byGroupIndex            string // the index that byGroupSQL needs
	// nextByGroupAt limits the search by group to half of the time. It steps over all dead entries
	// of its index, which takes long if an old transaction has preserved millions.
	nextByGroupAt time.Time
	lastServed    string // a group
}

// timeEntry is a delivery in a timeIndex.
type timeEntry struct {
	ID    message.ID
	Group string
	DueIn time.Duration // zero or negative if the time has passed
}

const groupSQL = `concat(priority, attempted, account) COLLATE "C"`

// earliestEntriesSQL lists the first $2 deliveries in the queues of the process $1, except for the
// IDs $3, with one index scan for each queue.
const earliestEntriesSQL = `/* {op} */ SELECT id, ` + groupSQL + `, {time} - now()
	FROM queues q CROSS JOIN LATERAL (SELECT * FROM deliveries
		WHERE queue = q.queue AND {range} AND id <> ALL($3::uuid[]) ORDER BY {time} LIMIT $2) d
	WHERE owner = $1 ORDER BY {time} LIMIT $2`

// entriesByGroupSQL finds the first delivery of every group with a loose index scan. It then divides
// $2 deliveries among the groups in which something is due, starting after the group $4. $3 is
// as above.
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

// newTimeIndex returns the index of a column. timeRange limits the scan by time, and may use the
// parameters from $4 on.
func newTimeIndex(op, column, timeRange, byGroupIndex string) timeIndex {
	r := strings.NewReplacer("{op}", op, "{time}", column, "{range}", timeRange,
		"{key}", "nullif("+column+", '-infinity')")
	return timeIndex{op: op, byGroupIndex: byGroupIndex,
		earliestSQL: r.Replace(earliestEntriesSQL), byGroupSQL: r.Replace(entriesByGroupSQL)}
}

// listDue returns the next batch of up to limit entries, and the first limit+1 entries by time,
// which need not be due. Until the index by group has been built, the batch is taken from those.
func (s *Store) listDue(
	ctx context.Context, x *timeIndex, limit int, except []message.ID, rangeArgs ...any,
) (batch, earliest []timeEntry, err error) {
	except = append([]message.ID{}, except...) // nil would be NULL
	earliest, err = queryInTx(ctx, s.database, x.op, pgx.RowToStructByPos[timeEntry], x.earliestSQL,
		append([]any{s.processID, limit + 1, except}, rangeArgs...)...)
	if err != nil {
		return nil, nil, err
	}
	isOverfull, start := len(earliest) > limit && earliest[limit].DueIn <= 0, time.Now()
	if isOverfull && s.hasIndex(x.byGroupIndex) && !start.Before(x.nextByGroupAt) {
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

func idsOf(entries []timeEntry) []message.ID {
	ids := make([]message.ID, len(entries))
	for i, e := range entries {
		ids[i] = e.ID
	}
	return ids
}
