package postgres

import (
	"context"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// getEnvelope shares its query with concurrent calls, unless it has to wait for a commit. The
// account is not known yet, so the message is the tenant.
func (s *Store) getEnvelope(ctx context.Context, id message.ID) (message.Record, error) {
	w := &wantedMessage{record: &message.Record{ID: id}, err: sink.ErrNotFound}
	var err error
	if sink.NeedsDurableReads(ctx) {
		err = s.loadEnvelopes(ctx, []*wantedMessage{w})
	} else {
		err = s.envelopeLookups.Do(ctx, id.String(), w)
	}
	if err != nil {
		return message.Record{}, err
	}
	return *w.record, w.err
}

// loadEnvelopes needs no byte limit, because each envelope is the whole result of a caller.
func (s *Store) loadEnvelopes(ctx context.Context, wanted []*wantedMessage) error {
	byID := make(map[message.ID][]*wantedMessage, len(wanted))
	for _, w := range wanted {
		byID[w.record.ID] = append(byID[w.record.ID], w)
	}
	scanRecord := newRecordScanner(envelopeColumns)
	scan := func(row pgx.CollectableRow) (none struct{}, _ error) {
		r, err := scanRecord(row)
		for i, w := range byID[r.ID] {
			if i > 0 {
				r, err = scanRecord(row) // callers must not share slices
			}
			*w.record, w.err = r.Envelope(), err
		}
		return none, nil
	}
	_, err := queryInTx(ctx, s.database, "get", scan,
		"/* get */ SELECT "+envelopeSelectList+" FROM messages WHERE id = ANY($1)",
		arrayOf(wanted, (*wantedMessage).idField))
	return err
}

// providerIDLookup is a call of FindByProviderID.
type providerIDLookup struct {
	channel     message.Channel
	providerIDs []string // without duplicates
	found       []message.Record
	// mustRunAlone means that the results of the batch together exceed sink.MaxBatchBytes.
	mustRunAlone bool
}

// OFFSET 0 keeps the planner from scanning the primary key, which has the wanted order.
var findByProviderIDSQL = "/* find_by_provider_id */ SELECT " + envelopeSelectList + ` FROM (
	SELECT * FROM messages WHERE provider_id IS NOT NULL AND channel = $1
	AND provider_id = ANY($2)
	AND left(provider_id, 200) = ANY(ARRAY(SELECT left(p, 200) FROM unnest($2::text[]) p))
	OFFSET 0) found ORDER BY id DESC`

// findByProviderIDs runs lookups that are all of the same channel.
func (s *Store) findByProviderIDs(ctx context.Context, lookups []*providerIDLookup) error {
	byProviderID := map[string][]*providerIDLookup{}
	for _, l := range lookups {
		for _, id := range l.providerIDs {
			byProviderID[id] = append(byProviderID[id], l)
		}
	}

	records, err := s.queryEnvelopesInTx(ctx, "find_by_provider_id", findByProviderIDSQL,
		lookups[0].channel.String(), slices.Collect(maps.Keys(byProviderID)))
	if err != nil {
		return err
	}

	totalBytes := 0
	for i := range records {
		totalBytes += len(byProviderID[records[i].ProviderID]) * sink.EnvelopeSize(&records[i])
	}
	if totalBytes >= sink.MaxBatchBytes && len(lookups) > 1 {
		for _, l := range lookups {
			l.mustRunAlone = true
		}
		return nil
	}

	for _, r := range records {
		for _, l := range byProviderID[r.ProviderID] {
			l.found = append(l.found, r)
		}
	}
	return nil
}
