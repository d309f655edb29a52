package postgres

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// usageArrayArgs converts usage changes to the array arguments of insertUsageAndDeliveriesSQL.
func usageArrayArgs(usage map[sink.UsageKey]int64) []any {
	var accounts, channels, statuses []string
	var days []time.Time
	var counts []int64
	for u, n := range usage {
		if n == 0 {
			continue
		}
		accounts = append(accounts, sanitizeText(u.Account))
		days = append(days, u.Day)
		channels = append(channels, u.Channel.String())
		statuses = append(statuses, u.Status.String())
		counts = append(counts, n)
	}
	return []any{accounts, days, channels, statuses, counts}
}

// rollUpUsage aggregates the rows of the usage_changes table into the usage table. It is safe for
// several nodes to run rollUpUsage concurrently: each node locks the rows that it aggregates, and
// skips the rows that other nodes have locked.
func (db *database) rollUpUsage(ctx context.Context) (err error) {
	const batchSize = 10000
	for n := int64(batchSize); n == batchSize && err == nil; {
		err = db.queryRowInTx(ctx, "aggregate_usage",
			`/* aggregate_usage */ WITH moved AS (DELETE FROM usage_changes WHERE change_id = ANY(ARRAY(
					SELECT change_id FROM usage_changes ORDER BY change_id LIMIT $1 FOR UPDATE SKIP LOCKED)) RETURNING *),
				summed AS (INSERT INTO usage AS sums (account, day, channel, status, count)
					SELECT account, day, channel, status, sum(count) FROM moved GROUP BY 1, 2, 3, 4 ORDER BY 1, 2, 3, 4
					ON CONFLICT (account, day, channel, status) DO UPDATE SET count = sums.count + excluded.count)
				SELECT count(*) FROM moved`, []any{batchSize}, &n)
	}
	return err
}

// usageSQL compares the day as part of a row, so that the planner cannot choose the index
// usage_day, which has the counts of all accounts.
const usageSQL = `/* usage */ SELECT day, channel, status, sum(count)::int8 FROM (
		SELECT account, day, channel, status, count FROM usage
			WHERE (account, day) >= ($1, $2) AND (account, day) < ($1, $3)
		UNION ALL SELECT account, day, channel, status, count FROM usage_changes
			WHERE account = $1 AND day >= $2 AND day < $3) counts
	GROUP BY day, channel, status HAVING sum(count) > 0`

// Usage implements sink.Store.
//
// Usage reads precomputed counts instead of counting messages. There is one count for each
// combination of account, day of acceptance, channel and status. A transaction that changes a
// message's status appends the resulting count changes to the table usage_changes. Appending,
// unlike updating a shared row, does not make transactions wait for each other. rollUpUsage
// aggregates the appended rows once a minute.
func (db *database) Usage(
	ctx context.Context, q message.UsageQuery,
) ([]message.UsageCount, error) {
	usageCounts, err := queryInTx(ctx, db, "usage", func(row pgx.CollectableRow) (c message.UsageCount, err error) {
		err = row.Scan(&c.Day, (*channelText)(&c.Channel),
			(*statusText)(&c.Status), &c.Count)
		return c, err
	}, usageSQL, q.Account, q.From, q.To)
	slices.SortFunc(usageCounts, func(a, b message.UsageCount) int {
		return cmp.Or(a.Day.Compare(b.Day), cmp.Compare(a.Channel, b.Channel), cmp.Compare(a.Status, b.Status))
	})
	return usageCounts, err
}
