package erasure

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// An erasure records these stops:
//
//	                    of a person                   of an account
//	first               cancel the IDs in the WALs    a cutoff
//	before each batch   erase the IDs
//	last                stop.Forget, unless           a cutoff that erases
//	                    opt-outs are kept
//
// A stop that erases comes only after its messages are counted, because a message that it covers is
// stored as a tombstone.

// fullJournalTimeout is how long an erasure waits for room in the journal. A stop can be dropped
// once it has been swept, and no standby that lacks its effects can be promoted.
const fullJournalTimeout = 2 * time.Minute

// isAboutPerson reports whether q is a query of an erasure by address, which covers all accounts.
func isAboutPerson(q message.Query) bool { return q.Account == "" }

// record adds a stop to the journal. Without a quorum, and before an upgrade is finalized, an erasure
// goes on in the store alone, so that is no error.
func (e *Eraser) record(ctx context.Context, entry stop.Stop) error {
	_, err := e.tryRecord(ctx, entry)
	return err
}

func (e *Eraser) tryRecord(ctx context.Context, entry stop.Stop) (isRecorded bool, _ error) {
	deadline := time.Now().Add(fullJournalTimeout)
	for {
		err := e.cfg.Stops.Record(ctx, entry)
		if err == nil || errors.Is(err, stop.ErrNotRecorded) {
			return err == nil, nil
		}
		if !errors.Is(err, httpapi.ErrTooManyStops) || !time.Now().Before(deadline) ||
			retry.Sleep(ctx, time.Second) != nil {
			return false, fmt.Errorf("record erasure: %w", err)
		}
	}
}

// recordIDStops records entry as several stops if it has too many IDs, and as none if it has none.
func (e *Eraser) recordIDStops(ctx context.Context, entry stop.Stop) error {
	for entry.IDs = range slices.Chunk(entry.IDs, stop.MaxEntries) {
		if err := e.record(ctx, entry); err != nil {
			return err
		}
	}
	return nil
}

func (e *Eraser) recordErasure(ctx context.Context, records []message.Record) error {
	return e.recordIDStops(ctx, stop.Stop{IDs: recordIDs(records), Erases: true})
}

// stopUnstored cancels a person's messages that q has found in the WAL. If only a fallback matches,
// its first message is still sent. An account's messages are covered by its cutoff.
func (e *Eraser) stopUnstored(ctx context.Context, q message.Query, ids []message.ID) error {
	if !isAboutPerson(q) {
		return nil
	}

	var entry stop.Stop
	for _, id := range ids {
		switch r, err := e.recordInWAL(id); {
		case errors.Is(err, message.ErrNotFound): // it is stored by now, where the erasure cancels it
		case err != nil:
			return err
		case q.Matches(&r):
			entry.IDs = append(entry.IDs, id)
		default:
			entry.IDs = append(entry.IDs, id.FallbackID())
		}
	}
	return e.recordIDStops(ctx, entry)
}

// campaignsWithCutoff returns those of the records' campaigns that the journal names. A client_ref
// can contain personal data.
func (e *Eraser) campaignsWithCutoff(records []message.Record) (campaigns []stop.Campaign) {
	for i := range records {
		c := stop.Campaign{Account: records[i].Account, ClientRef: records[i].ClientRef}
		if c.ClientRef != "" && e.cfg.Cluster.Stops.Journal().HasCutoff(c) {
			campaigns = append(campaigns, c)
		}
	}
	return distinctCampaigns(campaigns)
}

func distinctCampaigns(campaigns []stop.Campaign) []stop.Campaign {
	slices.SortFunc(campaigns, func(a, b stop.Campaign) int {
		return cmp.Or(cmp.Compare(a.Account, b.Account), cmp.Compare(a.ClientRef, b.ClientRef))
	})
	return slices.Compact(campaigns)
}

// forgetPerson removes a person whose messages are erased from the suppression lists and from the
// journal, and returns how many opt-outs it has kept. campaigns are those of the erased messages.
func (e *Eraser) forgetPerson(
	ctx context.Context, queries []message.Query, campaigns []stop.Campaign, removesOptOuts bool,
) (kept int, _ error) {
	campaigns, err := e.findEmptyCampaigns(ctx, distinctCampaigns(campaigns))
	if err != nil {
		return 0, err
	}
	for chunk := range slices.Chunk(campaigns, stop.MaxEntries) {
		if err := e.record(ctx, stop.Stop{Forget: &stop.Forget{Campaigns: chunk}}); err != nil {
			return 0, err
		}
	}

	for _, address := range listedAddresses(queries) {
		n, err := e.forgetAddress(ctx, address, removesOptOuts)
		if err != nil {
			return 0, err
		}
		kept += n
	}
	return kept, nil
}

// findEmptyCampaigns returns the campaigns of which no message is left, so that their cutoffs stop
// nothing.
func (e *Eraser) findEmptyCampaigns(ctx context.Context, campaigns []stop.Campaign) (empty []stop.Campaign, _ error) {
	for _, c := range campaigns {
		q := message.Query{Account: c.Account, ClientRef: c.ClientRef, Limit: 1, OmitContent: true}
		isFound, err := e.hasMatch(ctx, q)
		if err == nil && !isFound {
			// The rest of the campaign may still be in the WALs.
			if _, err = callEachNode[any](ctx, e, routeAwaitCopies, []message.Query{q}); err == nil {
				isFound, err = e.hasMatch(ctx, q)
			}
		}
		if err != nil {
			return nil, err
		}
		if !isFound {
			empty = append(empty, c)
		}
	}
	return empty, nil
}

// hasMatch reports whether the store has a message that matches q.
func (e *Eraser) hasMatch(ctx context.Context, q message.Query) (bool, error) {
	for {
		page, err := e.cfg.Store.List(sink.WithDurableReads(ctx), q)
		if err != nil || len(page.Records) > 0 || page.Next.IsZero() {
			return len(page.Records) > 0, err
		}
		q.Cursor = page.Next
	}
}
