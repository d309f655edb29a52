package postgres

import (
	"context"
	"math"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// seqRange clamps a range of sequence numbers to what a PostgreSQL bigint can hold. The returned
// range starts at 1 or higher. It must not include 0, because the rows of status callbacks and
// event deliveries store 0 to mean "no sequence number".
func seqRange(from, to uint64) (int64, int64) {
	return int64(max(1, min(from, math.MaxInt64))), int64(min(to, math.MaxInt64))
}

// countMessagesSQL returns two counts for a range of one node's sequence numbers: the total number
// of stored messages, and the number of those messages that are finished.
//
// The total comes from an index-only scan. To avoid reading every table row, the query computes the
// second count by subtracting the unfinished messages from the total. A message is unfinished if it
// is pending or awaits a delivery report. Each of these two cases has its own partial index.
const countMessagesSQL = `/* count */ SELECT stored, stored - pending FROM
	(SELECT count(DISTINCT seq) AS stored FROM messages WHERE node = $1 AND seq > 0 AND seq BETWEEN $2 AND $3) s,
	(SELECT count(DISTINCT seq) AS pending FROM (
		SELECT seq FROM messages
			WHERE status IN ('accepted', 'scheduled', 'queued', 'sending') AND node = $1 AND seq BETWEEN $2 AND $3
		UNION ALL SELECT seq FROM messages
			WHERE status = 'sent' AND error IS NULL AND channel = 'whatsapp' AND node = $1 AND seq BETWEEN $2 AND $3) o) p`

// missingSequencesSQL finds the gaps between the stored sequence numbers, and lists the first $4
// missing numbers.
const missingSequencesSQL = `/* find_missing */ SELECT generate_series(seq + 1, least(gap_end, seq + $4)) AS missing FROM (
		SELECT seq, lead(seq - 1, 1, $3) OVER (ORDER BY seq) AS gap_end FROM (SELECT $2::bigint - 1 AS seq
			UNION ALL SELECT seq FROM messages WHERE node = $1 AND seq > 0 AND seq BETWEEN $2 AND $3) present) gaps
	WHERE gap_end > seq ORDER BY missing LIMIT $4`

// firstSequenceSinceSQL finds the sequence number of a node's first message whose ID is $2 or
// later. The query assumes that a node's IDs and sequence numbers increase together.
//
// The query scans by ID only if $2 lies between the IDs of the node's oldest and newest messages.
// Outside that range, the result is known without a scan. A scan would also be slow there, because
// it would read through the other nodes' messages without finding one from this node.
const firstSequenceSinceSQL = `/* first_seq_since */
	SELECT seq FROM (SELECT seq, id FROM messages WHERE node = $1 AND seq > 0 ORDER BY seq LIMIT 1) oldest WHERE id >= $2
	UNION ALL (SELECT seq FROM messages WHERE node = $1 AND seq > 0 AND id >= $2
		AND (SELECT id >= $2 FROM messages WHERE node = $1 AND seq > 0 ORDER BY seq DESC LIMIT 1) ORDER BY id LIMIT 1)
	UNION ALL SELECT 0 LIMIT 1`

const lastIssuedSequenceSQL = `/* last_seq */ ` +
	`(SELECT seq, id FROM messages WHERE node = $1 AND seq > 0 ORDER BY seq DESC, id DESC LIMIT 1)
	UNION ALL (SELECT last_seq, id_upper_bound FROM dropped_seq_ranges WHERE node = $1 ORDER BY id_upper_bound DESC, first_seq DESC LIMIT 1)
	UNION ALL SELECT 0, '00000000-0000-0000-0000-000000000000' ORDER BY 1 DESC, 2 LIMIT 1`

// LastStoredPosition returns the highest sequence number that the database has ever stored for the
// given node, and the ID of the corresponding message. If retention has since deleted that message,
// the returned ID is only an upper bound on the real ID. The result is zero if the database has
// never stored a message from the node.
func (s *Store) LastStoredPosition(ctx context.Context, node uint16) (last message.SeqPosition, err error) {
	err = s.queryRowInTx(ctx, "last_seq", lastIssuedSequenceSQL, []any{int32(node)}, &last.Seq, &last.ID)
	return last, err
}

// CountInSequenceRange implements sink.Store.
func (s *Store) CountInSequenceRange(
	ctx context.Context, node uint16, from, to uint64,
) (counts sink.MessageCounts, err error) {
	first, last := seqRange(from, to)
	err = s.queryRowInTx(ctx, "count", countMessagesSQL, []any{int32(node), first, last}, &counts.Stored, &counts.Final)
	return counts, err
}

// MissingSequences implements sink.Store.
func (s *Store) MissingSequences(
	ctx context.Context, node uint16, from, to uint64, limit int,
) ([]uint64, error) {
	firstSeq, lastSeq := seqRange(from, to)
	return queryInTx(ctx, s.database, "find_missing", pgx.RowTo[uint64],
		missingSequencesSQL, int32(node), firstSeq, lastSeq, int64(limit))
}

// StoredIDs returns those of the given messages that the database has, including erased ones.
func (s *Store) StoredIDs(ctx context.Context, ids []message.ID) ([]message.ID, error) {
	const sql = "/* find_stored */ SELECT id FROM messages WHERE id = ANY($1)"
	return queryInTx(ctx, s.database, "find_stored", pgx.RowTo[message.ID], sql, ids)
}

// FirstSequenceSince implements sink.Store.
func (s *Store) FirstSequenceSince(
	ctx context.Context, node uint16, t time.Time,
) (first uint64, err error) {
	err = s.queryRowInTx(ctx, "first_seq_since", firstSequenceSinceSQL, []any{int32(node), message.MinIDAt(t)}, &first)
	return first, err
}
