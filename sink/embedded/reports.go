package embedded

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// ApplyReports implements sink.Store. It has the writer's turn, so a report can't miss the record of the
// message's sending.
func (s *Store) ApplyReports(ctx context.Context, reports []message.Report) error {
	return s.change(ctx, "report", func(w *writer) error {
		for i := range reports {
			if !reports[i].Valid() {
				continue
			}
			r, err := s.about(ctx, w, &reports[i])
			merged := r.MergeReport(reports[i].State(), time.Now())
			switch {
			case errors.Is(err, sink.ErrNotFound), err == nil && reports[i].IsPremature(r.State):
				err = s.keep(ctx, w, &reports[i])
			case err == nil && !merged.Equivalent(&r.State):
				due := r.due
				if merged.Status.IsPending() && !r.Status.IsPending() {
					due = w.revive(&r, merged)
				}
				err = w.setState(ctx, &r, merged, due)
			}
			if err != nil {
				return err
			}
		}
		return nil
	})
}

// about returns the message that a report is about, or sink.ErrNotFound. Our own id counts for more
// than the provider's, and the channel must be the same.
func (s *Store) about(ctx context.Context, w *writer, report *message.Report) (record, error) {
	prefix := namedPrefix(prefixProvider, report.Channel, report.ProviderID)
	named := idsUnder(ctx, w.before.txn, prefix)
	for _, id := range append([]message.ID{report.ID}, named...) {
		r, err := w.read(id)
		meant := id == report.ID || r.ProviderID == report.ProviderID
		if err == nil && meant && r.Channel == report.Channel {
			return r, nil
		}
		if err = s.legible(err); err != nil && !errors.Is(err, sink.ErrNotFound) {
			return record{}, err
		}
	}
	return record{}, sink.ErrNotFound
}

func (s *Store) FindByProviderID(
	ctx context.Context, c message.Channel, names ...string,
) (list []message.Record, err error) {
	err = s.view(ctx, "find_by_provider_id", func(v *snapshot) error {
		var ids []message.ID
		for _, name := range names {
			ids = append(ids, idsUnder(ctx, v.txn, namedPrefix(prefixProvider, c, name))...)
		}
		return s.each(ctx, ids, v.read, func(r *record) error {
			// The index has only hashes, and former names.
			if r.Channel == c && slices.Contains(names, r.ProviderID) {
				list = append(list, r.Record)
			}
			return nil
		})
	})
	return list, err
}

// keep keeps a report until Record brings the provider's id of its message. If the report names
// only our id, it is about no message of this store, as messages are stored before they are sent.
func (s *Store) keep(ctx context.Context, w *writer, r *message.Report) error {
	err := w.room(ctx, 0)
	if err != nil || r.ProviderID == "" {
		return err
	}
	// The same report again has the same key.
	key := namedPrefix(prefixEarly, r.Channel, r.ProviderID)
	key = binary.BigEndian.AppendUint64(key, uint64(r.At.UnixMilli()))
	key = append(key, byte(r.Status))
	state := r.State()
	w.setFor(sink.EarlyReportRetention, key, state.AppendEncoded(nil))
	return nil
}

// hear merges the reports that were kept for a message into state, in order of their times. It
// returns their keys, which must be deleted together with that change.
func (s *Store) hear(ctx context.Context, w *writer, r *message.Record, state message.State) (
	_ message.State, heard [][]byte) {
	if state.ProviderID == "" || !r.Channel.HasDeliveryReports() {
		return state, nil
	}
	next := *r
	next.State = state
	prefix := namedPrefix(prefixEarly, r.Channel, state.ProviderID)
	for key, data := range s.values(ctx, w.before.txn, prefix, nil) {
		early, _ := message.DecodeState(data) // its checksum was right
		next.State = next.MergeReport(early, time.Now())
		heard = append(heard, bytes.Clone(key))
	}
	return next.State, heard
}

func (s *Store) FinalizeUnreported(
	ctx context.Context, t time.Time, limit int,
) (given []message.Record, err error) {
	err = s.change(ctx, "list_unreported", func(w *writer) error {
		latest := message.Instant(t.UnixMilli()) - 1
		ids, _ := timed(ctx, w.before.txn, []byte{prefixSent}, latest, limit)
		return s.each(ctx, ids, w.read, func(r *record) error {
			err := w.setState(ctx, r, r.WithReportTimeout(), 0)
			given = append(given, r.Record)
			return err
		})
	})
	if err != nil {
		return nil, err
	}
	return given, nil
}
