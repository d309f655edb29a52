package postgres

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

// queryEnvelopes runs sql, which must return envelopeSelectList or columnsWithoutContent. It keeps
// the rows until their sizes add up to sink.MaxBatchBytes. next is the ID of the first row that it
// has not kept, or zero.
func (db *database) queryEnvelopes(
	ctx context.Context, conn *pgx.Conn, sql string, args ...any,
) (records []message.Record, next message.ID, err error) {
	remainingBytes := sink.MaxBatchBytes
	scanRecord := newRecordScanner(envelopeColumns)
	scan := func(row pgx.CollectableRow) (message.Record, error) {
		if !next.IsZero() {
			return message.Record{}, nil // the remaining rows only have to be received
		}
		return scanRecord(row)
	}
	keep := func(r message.Record) {
		if remainingBytes > 0 {
			r = r.Envelope()
			records, remainingBytes = append(records, r), remainingBytes-sink.EnvelopeSize(&r)
		} else if next.IsZero() {
			next = r.ID
		}
	}
	err = forEachRow(ctx, db.logger, conn, scan, keep, sql, args...)
	return records, next, err
}

// queryEnvelopesInTx is like queryEnvelopes, in a transaction of its own.
func (db *database) queryEnvelopesInTx(
	ctx context.Context, op, sql string, args ...any,
) (records []message.Record, err error) {
	err = db.runTx(ctx, op, func(ctx context.Context, conn *pgx.Conn) (err error) {
		records, _, err = db.queryEnvelopes(ctx, conn, sql, args...)
		return err
	})
	return records, err
}

// wantedMessage is a message that is to be read. Until then, its record has only an ID and possibly
// a Destination, which is kept.
type wantedMessage struct {
	record   *message.Record
	isLoaded bool
	err      error // why the row is unreadable
}

func newWantedMessages(ids ...message.ID) []*wantedMessage {
	wanted := make([]*wantedMessage, len(ids))
	for i, id := range ids {
		wanted[i] = &wantedMessage{record: &message.Record{ID: id}}
	}
	return wanted
}

func (w *wantedMessage) idField() any { return (*zeronull.UUID)(&w.record.ID) }

func (w *wantedMessage) set(r message.Record) {
	r.Destination = w.record.Destination
	*w.record, w.isLoaded = r, true
}

// contentForm says whether the delivery of an event gets the event's content.
type contentForm bool

const (
	asStored   contentForm = false
	forSending contentForm = true
)

// Messages are not joined to their deliveries, because only an explicit list of IDs lets the
// planner prune partitions.
var (
	readMessagesSQL = "/* read_messages */ SELECT " + recordColumns +
		" FROM messages WHERE id = ANY($1)"
	readEventsSQL = "/* read_events */ SELECT id, client_ref, " +
		strings.Join(eventContentColumns, ", ") + " FROM messages WHERE id = ANY($1)"
	readEventsColumns = append(columnsByName("id", "client_ref"),
		columnsByName(eventContentColumns...)...)
)

// messageSizeSQL approximates the size of a row of the messages table once it is loaded. For text
// and bytea, octet_length takes the uncompressed size from the TOAST header. PostgreSQL has no such
// function for json, so it has to fetch and decompress the parts and the metadata.
const messageSizeSQL = `(coalesce(octet_length(subject), 0) + coalesce(octet_length(body), 0)
	+ coalesce(octet_length(html), 0) + coalesce(octet_length(parts::text), 0)
	+ coalesce(octet_length(metadata::text), 0) + coalesce(octet_length(rejected_payload), 0))`

// smallMessageFilterSQL is a format for a condition, with the maximum size as its operand. Parts
// that are large even in their stored form are rejected without being decompressed.
const smallMessageFilterSQL = ` AND CASE WHEN pg_column_size(parts) > 1024 THEN false
	ELSE ` + messageSizeSQL + ` <= %d END`

// measurePrefixSQL returns how many of the messages $1 it takes to reach $2 bytes, including the
// content of their events. Unlike a window function, the recursion measures no message after these.
const measurePrefixSQL = `/* measure_messages */ WITH RECURSIVE prefix (n, bytes) AS (
		SELECT 0, 0::int8
		UNION ALL
		SELECT n + 1, bytes + coalesce((SELECT ` + messageSizeSQL + ` + coalesce(
				(SELECT ` + messageSizeSQL + ` FROM messages WHERE id = m.event), 0)
			FROM messages m WHERE id = ($1::uuid[])[n + 1]), 0)
		FROM prefix WHERE bytes < $2 AND n < cardinality($1::uuid[]))
	SELECT max(n) FROM prefix`

// loadContent loads the wanted messages with their content, until their sizes add up to maxBytes.
// No other function of the store does that. It returns the number of messages up to that point;
// those of them that are not loaded are missing or unreadable.
//
// Measuring the messages first would slow down every read. loadContent therefore begins by loading
// all messages that fit into an equal share of maxBytes, which usually leaves none to measure.
func (db *database) loadContent(
	ctx context.Context, conn *pgx.Conn, wanted []*wantedMessage, form contentForm, maxBytes int,
) (count int, _ error) {
	// filterSQL applies to the rows of both the messages and their events.
	load := func(subset []*wantedMessage, filterSQL string) error {
		byID := make(map[message.ID][]*wantedMessage, len(subset)) // overlapping cursors repeat IDs
		for _, w := range subset {
			byID[w.record.ID] = append(byID[w.record.ID], w)
		}
		scanRecord := newRecordScanner(messageColumns)
		scan := func(row pgx.CollectableRow) (message.Record, error) {
			r, err := scanRecord(row)
			for _, w := range byID[r.ID] {
				w.err = err
			}
			return r, err
		}

		byEventID := map[message.ID][]*wantedMessage{}
		setMessage := func(r message.Record) {
			for _, w := range byID[r.ID] {
				w.set(r)
				if form == forSending && !r.EventID.IsZero() {
					w.isLoaded, byEventID[r.EventID] = false, append(byEventID[r.EventID], w)
				}
			}
		}
		err := forEachRow(ctx, db.logger, conn, scan, setMessage,
			readMessagesSQL+filterSQL, arrayOf(subset, (*wantedMessage).idField))
		if err != nil || len(byEventID) == 0 {
			return err
		}

		setContent := func(event message.Record) {
			for _, w := range byEventID[event.ID] {
				w.record.JoinEvent(&event.Message)
				w.isLoaded = true
			}
		}
		return forEachRow(ctx, db.logger, conn, newRecordScanner(readEventsColumns), setContent,
			readEventsSQL+filterSQL, slices.Collect(maps.Keys(byEventID)))
	}

	switch len(wanted) {
	case 0:
		return 0, nil
	case 1: // the first message is loaded whatever its size
		return 1, load(wanted, "")
	}
	if err := load(wanted, fmt.Sprintf(smallMessageFilterSQL, maxBytes/len(wanted))); err != nil {
		return 0, err
	}

	remainingBytes, measuredEnd := maxBytes, 0
	for i, w := range wanted {
		if !w.isLoaded && i >= measuredEnd {
			n, ids := 0, arrayOf(wanted[i:], (*wantedMessage).idField)
			err := conn.QueryRow(ctx, measurePrefixSQL, ids, remainingBytes).Scan(&n)
			if err != nil {
				return 0, err
			}
			measuredEnd = i + n
			isLoaded := func(w *wantedMessage) bool { return w.isLoaded }
			large := slices.DeleteFunc(slices.Clone(wanted[i:measuredEnd]), isLoaded)
			if err := load(large, ""); err != nil {
				return 0, err
			}
		}

		if w.isLoaded {
			remainingBytes -= w.record.EncodedSizeHint()
		}
		if remainingBytes <= 0 {
			return i + 1, nil
		}
	}
	return len(wanted), nil
}
