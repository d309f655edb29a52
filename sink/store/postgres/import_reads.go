package postgres

import (
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// importOnDemand imports the messages that find returns ahead of their turn, if the history is being
// imported.
func (s *Store) importOnDemand(ctx context.Context, find func() ([]message.ID, error)) error {
	if !s.isImporting() {
		return nil
	}
	var p importProgress
	err := s.runTx(ignoreImports(ctx), "read_imports", func(ctx context.Context, conn *pgx.Conn) (err error) {
		if p, err = s.readImport(ctx, conn); err == nil && p.blocksStore() {
			return &sink.UnavailableError{Err: p.explain()}
		}
		return err
	})
	if err != nil || !p.lacksHistory() {
		return err
	}
	ids, err := find()
	for len(ids) > 0 && err == nil {
		var b sink.ImportBatch
		if b, ids, err = s.cfg.Import.ReadMessages(ctx, ids); len(b.Messages) > 0 {
			err = s.updateWithPartitions(ctx, b.Messages, func(ctx context.Context, tx *transaction) error {
				return tx.importMessages(ctx, b.Messages)
			})
		}
	}
	return err
}

func idsOfRecords(records []message.Record) []message.ID {
	ids := make([]message.ID, len(records))
	for i := range records {
		ids[i] = records[i].ID
	}
	return ids
}

// Get implements sink.Store.
func (s *Store) Get(ctx context.Context, account string, id message.ID) (message.Record, error) {
	return s.getOrImport(ctx, account, id, s.getWholeMessage)
}

// GetEnvelope implements sink.Store.
func (s *Store) GetEnvelope(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return s.getOrImport(ctx, account, id, s.getEnvelope)
}

func (s *Store) getOrImport(
	ctx context.Context, account string, id message.ID, lookUp messageLookup,
) (message.Record, error) {
	r, err := s.get(ctx, account, id, lookUp)
	if !errors.Is(err, sink.ErrNotFound) || !s.isImporting() {
		return r, err
	}
	if err := s.importOnDemand(ctx, func() ([]message.ID, error) { return []message.ID{id}, nil }); err != nil {
		return r, err
	}
	return s.get(ctx, account, id, lookUp)
}

// List implements sink.Store.
func (s *Store) List(ctx context.Context, q message.Query) (message.Page, error) {
	if q.Status.IsPending() || q.Limit < 1 { // pending messages are part of the live data
		return s.list(ctx, q)
	}
	var importedUpTo message.ID // zero if the source has no further matches
	err := s.importOnDemand(ctx, func() ([]message.ID, error) {
		q := q
		q.OmitContent = true
		page, err := s.cfg.Import.List(ctx, q)
		importedUpTo = page.Next
		return idsOfRecords(page.Records), err
	})
	if err != nil {
		return message.Page{}, err
	}
	page, err := s.list(ctx, q)
	if err != nil || importedUpTo.IsZero() {
		return page, err
	}
	// The page must end where the source's page does, or its cursor would skip messages.
	isBeyond := func(id message.ID) bool { return id != importedUpTo && id.Compare(importedUpTo) > 0 == q.OldestFirst }
	if page.Next.IsZero() || isBeyond(page.Next) {
		page.Records = slices.DeleteFunc(page.Records, func(r message.Record) bool { return isBeyond(r.ID) })
		page.Next = importedUpTo
	}
	return page, nil
}

// ListSenders implements sink.Store.
func (s *Store) ListSenders(ctx context.Context, via, address string) (sink.Senders, error) {
	inSource := sink.Senders{IsComplete: true}
	err := s.importOnDemand(ctx, func() (_ []message.ID, err error) {
		inSource, err = s.cfg.Import.ListSenders(ctx, via, address)
		return nil, err
	})
	if err != nil {
		return sink.Senders{}, err
	}

	stored, err := s.listSenders(ctx, via, address)
	accounts := slices.Concat(stored.Accounts, inSource.Accounts)
	slices.Sort(accounts)
	return sink.Senders{Accounts: slices.Compact(accounts), IsComplete: stored.IsComplete && inSource.IsComplete}, err
}

// FindByProviderID implements sink.Store.
func (s *Store) FindByProviderID(
	ctx context.Context, c message.Channel, providerIDs ...string,
) ([]message.Record, error) {
	err := s.importOnDemand(ctx, func() ([]message.ID, error) {
		records, err := s.cfg.Import.FindByProviderID(ctx, c, providerIDs...)
		return idsOfRecords(records), err
	})
	if err != nil {
		return nil, err
	}
	lookup := &providerIDLookup{channel: c,
		providerIDs: slices.Compact(slices.Sorted(slices.Values(providerIDs)))}
	if err := s.providerIDLookups.Do(ctx, c.String(), lookup); err != nil {
		return nil, err
	}
	if lookup.mustRunAlone {
		err = s.findByProviderIDs(ctx, []*providerIDLookup{lookup})
	}
	return lookup.found, err
}

// importReportedMessages lets reports, which may suppress a recipient, take effect at once.
func (s *Store) importReportedMessages(ctx context.Context, reports []deliveryReportRow) error {
	return s.importOnDemand(ctx, func() ([]message.ID, error) {
		ids, _ := reportIDs(reports)
		for _, r := range reports {
			records, err := s.cfg.Import.FindByProviderID(ctx, r.Channel, r.ProviderID)
			if err != nil {
				return nil, err
			}
			ids = append(ids, idsOfRecords(records)...)
		}
		return ids, nil
	})
}
