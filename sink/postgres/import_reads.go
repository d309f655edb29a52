package postgres

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// importOnDemand imports the messages that find returns ahead of their turn, if this node's history
// is being imported. It returns the imports of the other nodes whose history is incomplete.
func (s *Store) importOnDemand(ctx context.Context, find func() ([]message.ID, error)) (others importList, err error) {
	if !s.imports.active.Load() {
		return nil, nil
	}
	var list importList
	err = s.runTx(ignoreImports(ctx), "read_imports", func(ctx context.Context, conn *pgx.Conn) (err error) {
		list, err = s.readImports(ctx, conn)
		return cmp.Or(err, list.refuse(importProgress.blocksStore))
	})
	var ids []message.ID
	for _, p := range list {
		switch {
		case err != nil || !p.lacksHistory():
		case p.Node != s.cfg.Node:
			others = append(others, p)
		case s.HasImportSource():
			ids, err = find()
		}
	}
	for len(ids) > 0 && err == nil {
		var b sink.ImportBatch
		if b, ids, err = s.cfg.Import.ReadMessages(ctx, ids); len(b.Messages) > 0 {
			err = s.updateWithPartitions(ctx, b.Messages, func(ctx context.Context, tx *transaction) error {
				return tx.importMessages(ctx, b.Messages)
			})
		}
	}
	return others, err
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
	return s.getOrImport(ctx, account, id, s.lookUpWholeMessage)
}

// GetEnvelope implements sink.Store.
func (s *Store) GetEnvelope(
	ctx context.Context, account string, id message.ID,
) (message.Record, error) {
	return s.getOrImport(ctx, account, id, lookUpEnvelope)
}

func (s *Store) getOrImport(
	ctx context.Context, account string, id message.ID, lookUp messageLookup,
) (message.Record, error) {
	r, err := s.get(ctx, account, id, lookUp)
	if !errors.Is(err, sink.ErrNotFound) || !s.imports.active.Load() {
		return r, err
	}
	others, err := s.importOnDemand(ctx, func() ([]message.ID, error) { return []message.ID{id}, nil })
	if err = cmp.Or(err, others.refuse(func(p importProgress) bool {
		return p.Node == id.Node() && id.Compare(p.LastID) <= 0
	})); err != nil {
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
	others, err := s.importOnDemand(ctx, func() ([]message.ID, error) {
		q := q
		q.OmitContent = true
		page, err := s.cfg.Import.List(ctx, q)
		importedUpTo = page.Next
		return idsOfRecords(page.Records), err
	})
	if err = cmp.Or(err, others.refuse(func(p importProgress) bool {
		first, _ := q.IDRange()
		return first.Compare(p.LastID) <= 0 && (q.Event.IsZero() || q.Event.Node() == p.Node)
	})); err != nil {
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
func (s *Store) ListSenders(ctx context.Context, provider, phoneNumber string) ([]string, error) {
	var inSource []string
	others, err := s.importOnDemand(ctx, func() (_ []message.ID, err error) {
		inSource, err = s.cfg.Import.ListSenders(ctx, provider, phoneNumber)
		return nil, err
	})
	if err = cmp.Or(err, others.refuse(importProgress.lacksHistory)); err != nil {
		return nil, err
	}
	accounts, err := s.listSenders(ctx, provider, phoneNumber)
	accounts = append(accounts, inSource...)
	slices.Sort(accounts)
	return slices.Compact(accounts), err
}

// FindByProviderID implements sink.Store.
func (s *Store) FindByProviderID(ctx context.Context, c message.Channel, providerIDs ...string) ([]message.Record, error) {
	others, err := s.importOnDemand(ctx, func() ([]message.ID, error) {
		records, err := s.cfg.Import.FindByProviderID(ctx, c, providerIDs...)
		return idsOfRecords(records), err
	})
	if err != nil {
		return nil, err
	}
	records, err := s.findByProviderID(ctx, c, providerIDs)
	isUnknown := func(id string) bool {
		return !slices.ContainsFunc(records, func(r message.Record) bool { return r.ProviderID == id })
	}
	if err == nil && len(others) > 0 && slices.ContainsFunc(providerIDs, isUnknown) {
		return nil, others.refuse(importProgress.lacksHistory)
	}
	return records, err
}

// importReportedMessages lets reports, which may suppress a recipient, take effect at once.
func (s *Store) importReportedMessages(ctx context.Context, reports []deliveryReportRow) error {
	_, err := s.importOnDemand(ctx, func() ([]message.ID, error) {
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
	return err
}
