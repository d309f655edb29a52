package postgres

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

// ApplyReports implements sink.Store.
//
// A report about a message may come at the moment at which its sending is recorded. So each of the
// two is first written for good, and then looks for the other: the last one finds it, and merges it
// into the message.
func (s *Store) ApplyReports(ctx context.Context, reports []message.Report) error {
	var valid []report
	for _, r := range reports {
		if r.Valid() {
			valid = append(valid, report{Report: r})
		}
	}
	if len(valid) == 0 {
		return nil
	}
	err := halve(valid, func(some []report) error {
		return s.do(ctx, "insert_reports", func(ctx context.Context, conn *pgx.Conn) error {
			rows := pgx.CopyFromSlice(len(some), func(i int) ([]any, error) { return some[i].values(), nil })
			_, err := conn.CopyFrom(ctx, pgx.Identifier{"reports"}, reportColumns, rows)
			return err
		})
	}, s.dropReport)
	if err != nil {
		return err
	}
	return s.hear(ctx, valid)
}

// dropReport gives up a report that the database refuses, or whose consequences it refuses.
func (s *Store) dropReport(r report, reason error) error {
	s.logger.Error("a provider's report is dropped: the database refuses it",
		"id", r.ID, "provider_id", r.ProviderID, "status", r.Status, "reason", describe(reason))
	return nil
}

// hearOf merges the reports that came before the store knew what the provider calls these messages.
func (s *Store) hearOf(ctx context.Context, sent []sink.Change) error {
	var sought []report
	for _, c := range sent {
		if name := c.State.ProviderID; name != "" {
			sought = append(sought, report{Report: message.Report{ID: c.Record.ID, ProviderID: name}})
		}
	}
	if len(sought) == 0 {
		return nil
	}
	return s.hear(ctx, sought)
}

type report struct {
	number int64 // in the table; 0 if it was not read from there
	message.Report
}

var reportColumns = []string{"channel", "provider_id", "message_id", "status", "reported_at", "error"}

// values are the places in r of the reportColumns.
func (r *report) values() []any {
	return []any{channelIn(&r.Channel), (*text)(&r.ProviderID), (*zeronull.UUID)(&r.ID),
		named[message.Status]{&r.Status, message.ParseStatus}, (*zeronull.Timestamptz)(&r.At), &r.Failure}
}

// of reports whether r is about m. If r has our own id, that counts, and not the provider's.
func (r *report) of(m *message.Record) bool {
	return r.Channel == m.Channel && (r.ID == m.ID || r.ID.IsZero() && r.ProviderID == m.ProviderID)
}

// hear merges the kept reports about the messages that the given ones name.
func (s *Store) hear(ctx context.Context, sought []report) error {
	return halve(sought, func(some []report) error { return s.merge(ctx, some) }, s.dropReport)
}

func (s *Store) merge(ctx context.Context, sought []report) error {
	return s.transact(ctx, "merge_reports", func(ctx context.Context, tx *transaction) error {
		kept, err := s.findReports(ctx, tx.Conn, sought)
		if err != nil || len(kept) == 0 {
			return err
		}
		ids, err := s.findReported(ctx, tx.Conn, kept)
		if err != nil {
			return err
		}
		records, err := tx.lock(ctx, ids)
		if err != nil {
			return err
		}
		var merged []int64
		var changes []sink.Change
		for _, m := range records {
			next := m
			for _, r := range kept { // the earliest first
				if r.of(&m) && !r.IsPremature(next.State) {
					next.State = next.MergeReport(r.State(), time.Now())
					merged = append(merged, r.number)
				}
			}
			if !next.State.Equivalent(&m.State) {
				changes = append(changes, changeOf(m, next.State, 0))
			}
		}
		if _, err = tx.change(ctx, changes); err != nil || len(merged) == 0 {
			return err
		}
		_, err = tx.Exec(ctx, "/* delete_reports */ DELETE FROM reports WHERE report_id = ANY($1)", merged)
		return err
	})
}

// names returns our ids and the providers' in reports.
func names(reports []report) (ids []message.ID, providers []string) {
	for _, r := range reports {
		if !r.ID.IsZero() {
			ids = append(ids, r.ID)
		}
		if r.ProviderID != "" {
			providers = append(providers, cleaned(r.ProviderID))
		}
	}
	return ids, providers
}

// findReports returns the kept reports that have an id in common with the given ones, the earliest
// first. Its subqueries stand in arrays: so the server looks each id up in an index, however many
// other reports are kept.
func (s *Store) findReports(
	ctx context.Context, conn *pgx.Conn, sought []report,
) ([]report, error) {
	ids, providers := names(sought)
	kept, err := query(ctx, s.logger, conn, func(row pgx.CollectableRow) (r report, err error) {
		err = row.Scan(append([]any{&r.number}, r.values()...)...)
		return r, err
	}, `/* find_reports */ SELECT report_id, channel, provider_id, message_id, status, reported_at, error FROM reports
		WHERE report_id = ANY(ARRAY(SELECT report_id FROM reports WHERE message_id = ANY($1) UNION ALL SELECT report_id FROM reports
			WHERE left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($2::text[]) p))))`, ids, providers)
	slices.SortFunc(kept, func(a, b report) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.Status, b.Status)) })
	return kept, err
}

func (s *Store) FindByProviderID(
	ctx context.Context, c message.Channel, names ...string,
) ([]message.Record, error) {
	return ask(ctx, s.database, "find_by_provider_id", scanRecord, "/* find_by_provider_id */ SELECT "+recordColumns+` FROM messages
		WHERE provider_id IS NOT NULL AND channel = $1 AND provider_id = ANY($2)
		AND left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($2::text[]) p))`, c.String(), names)
}

// findReported returns the ids of the messages that the reports may be about.
func (s *Store) findReported(
	ctx context.Context, conn *pgx.Conn, reports []report,
) ([]message.ID, error) {
	ids, _ := names(reports)
	_, providers := names(slices.DeleteFunc(slices.Clone(reports), func(r report) bool { return !r.ID.IsZero() }))
	if len(providers) == 0 {
		return ids, nil
	}
	found, err := query(ctx, s.logger, conn, pgx.RowTo[message.ID], `/* find_reported */ SELECT id FROM messages
		WHERE provider_id IS NOT NULL
		AND left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($1::text[]) p))`, providers)
	return append(ids, found...), err
}

func (s *Store) FinalizeUnreported(
	ctx context.Context, t time.Time, limit int,
) ([]message.Record, error) {
	given, err := ask(ctx, s.database, "list_unreported", scanRecord, "/* list_unreported */ SELECT "+recordColumns+` FROM messages
		WHERE status = 'sent' AND error IS NULL AND channel = 'whatsapp' AND sent_at < $1 ORDER BY sent_at LIMIT $2`, t, limit)
	if err != nil || len(given) == 0 {
		return nil, err
	}
	changes := make([]sink.Change, len(given))
	for i, r := range given {
		given[i].State = r.WithReportTimeout()
		changes[i] = merging(changeOf(r, given[i].State, 0)) // a report may come at this moment
	}
	return given, s.recordEach(ctx, changes)
}
