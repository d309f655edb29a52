package postgres

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype/zeronull"

	"forebay/sink"
	"forebay/wal/message"
)

// reports merges what the dispatcher and the providers say of messages.
//
// A report about a message may come at the moment at which its sending is recorded. So each of the
// two is first written for good, and then looks for the other: the last one finds it, and merges it
// into the message.
type reports struct{ *owner }

func (rs *reports) Report(ctx context.Context, reports []message.Report) error {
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
		return rs.do(ctx, "keep reports", func(ctx context.Context, conn *pgx.Conn) error {
			rows := pgx.CopyFromSlice(len(some), func(i int) ([]any, error) { return some[i].values(), nil })
			_, err := conn.CopyFrom(ctx, pgx.Identifier{"reports"}, reportColumns, rows)
			return err
		})
	}, rs.dropReport)
	if err != nil {
		return err
	}
	return rs.hear(ctx, valid)
}

// dropReport gives up a report that the database refuses, or whose consequences it refuses.
func (rs *reports) dropReport(r report, reason error) error {
	rs.logger.Error("a provider's report is dropped: the database refuses it",
		"id", r.ID, "provider_id", r.ProviderID, "status", r.Status, "reason", describe(reason))
	return nil
}

// hearOf merges the reports that came before the store knew what the provider calls these messages.
func (rs *reports) hearOf(ctx context.Context, sent []change) error {
	var sought []report
	for _, c := range sent {
		if c.next.ProviderID != "" {
			sought = append(sought, report{Report: message.Report{ID: c.ID, ProviderID: c.next.ProviderID}})
		}
	}
	if len(sought) == 0 {
		return nil
	}
	return rs.hear(ctx, sought)
}

type report struct {
	number int64 // in the table; 0 if it was not read from there
	message.Report
}

var reportColumns = []string{"channel", "provider_id", "id", "status", "at", "error"}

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
func (rs *reports) hear(ctx context.Context, sought []report) error {
	return halve(sought, func(some []report) error { return rs.merge(ctx, some) }, rs.dropReport)
}

func (rs *reports) merge(ctx context.Context, sought []report) error {
	return rs.transact(ctx, "merge reports", func(ctx context.Context, tx *transaction) error {
		kept, err := rs.findReports(ctx, tx.Conn, sought)
		if err != nil || len(kept) == 0 {
			return err
		}
		ids, err := rs.findReported(ctx, tx.Conn, kept)
		if err != nil {
			return err
		}
		records, err := tx.lock(ctx, ids)
		if err != nil {
			return err
		}
		var merged []int64
		var changes []change
		for _, m := range records {
			next := m
			for _, r := range kept { // the earliest first
				if r.of(&m) && !r.TooEarly(next.State) {
					next.State = next.Heard(r.State(), time.Now())
					merged = append(merged, r.number)
				}
			}
			if !next.State.Same(&m.State) {
				changes = append(changes, change{Record: m, next: next.State})
			}
		}
		if _, err = tx.change(ctx, changes); err != nil || len(merged) == 0 {
			return err
		}
		_, err = tx.Exec(ctx, "/* drop reports */ DELETE FROM reports WHERE number = ANY($1)", merged)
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
func (rs *reports) findReports(
	ctx context.Context, conn *pgx.Conn, sought []report,
) ([]report, error) {
	ids, providers := names(sought)
	kept, err := query(ctx, rs.logger, conn, func(row pgx.CollectableRow) (r report, err error) {
		err = row.Scan(append([]any{&r.number}, r.values()...)...)
		return r, err
	}, `/* find reports */ SELECT number, channel, provider_id, id, status, at, error FROM reports
		WHERE number = ANY(ARRAY(SELECT number FROM reports WHERE id = ANY($1) UNION ALL SELECT number FROM reports
			WHERE left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($2::text[]) p))))`, ids, providers)
	slices.SortFunc(kept, func(a, b report) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.Status, b.Status)) })
	return kept, err
}

func (rs *reports) Named(
	ctx context.Context, c message.Channel, names ...string,
) ([]message.Record, error) {
	return ask(ctx, rs.database, "named", scanRecord, "/* named */ SELECT "+recordColumns+` FROM messages
		WHERE provider_id IS NOT NULL AND channel = $1 AND provider_id = ANY($2)
		AND left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($2::text[]) p))`, c.String(), names)
}

// findReported returns the ids of the messages that the reports may be about.
func (rs *reports) findReported(
	ctx context.Context, conn *pgx.Conn, reports []report,
) ([]message.ID, error) {
	ids, _ := names(reports)
	_, providers := names(slices.DeleteFunc(slices.Clone(reports), func(r report) bool { return !r.ID.IsZero() }))
	if len(providers) == 0 {
		return ids, nil
	}
	found, err := query(ctx, rs.logger, conn, pgx.RowTo[message.ID], `/* find reported */ SELECT id FROM messages
		WHERE provider_id IS NOT NULL
		AND left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($1::text[]) p))`, providers)
	return append(ids, found...), err
}

func (rs *reports) Record(ctx context.Context, changes []sink.Change) error {
	latest := make(map[message.ID]change, len(changes))
	for _, c := range changes {
		known := c.Delivery.Record
		if !known.Status.Open() {
			known.Status = 0 // no message has this status: so the state of one at its end is merged, never overwritten
		}
		latest[known.ID] = change{known, c.State, c.Again}
	}
	all := slices.Collect(maps.Values(latest))
	if err := rs.recordEach(ctx, all); err != nil {
		return err
	}
	return rs.hearOf(ctx, all)
}

// recordEach records changes. If the database refuses one, because somebody has made a rule against
// a service's words, it is recorded without these, or not at all.
func (rs *reports) recordEach(ctx context.Context, all []change) error {
	return halve(all, func(some []change) error { return rs.record(ctx, some) }, func(c change, reason error) error {
		rs.logger.Error("the database refuses an outcome: it is recorded without texts", "id", c.ID, "reason", describe(reason))
		err := rs.record(ctx, []change{c.wordless()})
		if fault, refused := errors.AsType[*refusal](err); refused {
			err = rs.giveUp(ctx, c.ID, fault.err)
		}
		return err
	})
}

// wordless returns c without the words of a service.
func (c change) wordless() change {
	if why := c.next.Error; why != nil {
		c.next.Error = &message.Failure{Code: why.Code, Category: why.Category, Retryable: why.Retryable}
	}
	c.next.Attempts = slices.Clone(c.next.Attempts)
	for i := range c.next.Attempts {
		a := &c.next.Attempts[i]
		a.ChannelCode, a.Cause, a.Answer = "", "", ""
	}
	return c
}

// record writes changes in one transaction. Messages that have another status than expected are
// read, and the change is merged into the state that they have.
func (rs *reports) record(ctx context.Context, changes []change) error {
	return rs.transact(ctx, "record", func(ctx context.Context, tx *transaction) error {
		others, err := tx.change(ctx, changes)
		if err != nil || len(others) == 0 {
			return err
		}
		heard, ids := make(map[message.ID]change, len(others)), make([]message.ID, len(others))
		for i, c := range others {
			heard[c.ID], ids[i] = c, c.ID
		}
		records, err := tx.lock(ctx, ids)
		if err != nil {
			return err
		}
		merged := make([]change, len(records))
		for i, r := range records {
			c := heard[r.ID]
			r.Destination = c.Destination
			merged[i] = change{r, r.Merge(c.next), c.again}
		}
		_, err = tx.change(ctx, merged)
		return err
	})
}

func (rs *reports) Unreported(
	ctx context.Context, t time.Time, limit int,
) ([]message.Record, error) {
	given, err := ask(ctx, rs.database, "unreported", scanRecord, "/* unreported */ SELECT "+recordColumns+` FROM messages
		WHERE status = 'sent' AND error IS NULL AND channel = 'whatsapp' AND sent_at < $1 ORDER BY sent_at LIMIT $2`, t, limit)
	if err != nil || len(given) == 0 {
		return nil, err
	}
	changes := make([]change, len(given))
	for i, r := range given {
		given[i].State = r.GivenUp()
		r.Status = 0 // a report may come at this moment: the two are merged
		changes[i] = change{Record: r, next: given[i].State}
	}
	return given, rs.recordEach(ctx, changes)
}

// Suppress implements sink.Store. Until a transaction ends that adds entries to a list, no other
// can add any, as both change the number of entries.
func (rs *reports) Suppress(ctx context.Context, list []message.Suppression, most int) error {
	return rs.transact(ctx, "suppress", func(ctx context.Context, tx *transaction) error {
		tx.Listed = list
		err := tx.changeLists(ctx)
		if err != nil || most == 0 || !tx.resized {
			return err
		}
		n := 0
		const sql = "/* listed */ SELECT entries FROM suppression_counts WHERE account = $1"
		err = tx.QueryRow(ctx, sql, list[0].Account).Scan(&n)
		if err == nil && n > most {
			err = &answerError{message.ErrListFull}
		}
		return err
	})
}
