package stops

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// A provider that rejects a message as opted_out enforces that itself, but its fallback knows nothing
// of it. The store therefore adds an entry of message.ProvidersAccount together with that failure. The
// entry keeps messages at their own provider, which alone can tell whether the person has opted in
// again. It ends with the first message that the provider accepts, or with a START.

// maxWaitingAcceptances limits the accepted messages whose recipients have yet to be looked up. If one
// is dropped, or lost in a crash, the bar lasts until the person's next message.
const maxWaitingAcceptances = 4096

// optOutLookup asks for the entries of message.ProvidersAccount that an address has.
type optOutLookup struct {
	address string
	entries []message.Suppression
}

// checkFallback returns dispatch.ErrFallbackBarred if r's recipient has opted out at a provider in
// whose place r is about to be sent.
func (s *Service) checkFallback(ctx context.Context, r *message.Record) error {
	earlier := s.cfg.Channels.ProvidersBefore(r)
	if len(earlier) == 0 {
		return nil
	}

	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	lookup := &optOutLookup{address: r.NormalizedRecipients()[0]}
	if err := s.optOutLookups.Do(ctx, r.Account, lookup); err != nil {
		return fmt.Errorf("find opt-outs at providers: %w", err)
	}

	if slices.ContainsFunc(lookup.entries, func(e message.Suppression) bool {
		return slices.Contains(earlier, e.Provider) && !r.IsExemptFrom(e)
	}) {
		return dispatch.ErrFallbackBarred
	}
	return nil
}

func (s *Service) findProviderOptOuts(ctx context.Context, lookups []*optOutLookup) error {
	addresses := make([]string, len(lookups))
	for i, lookup := range lookups {
		addresses[i] = lookup.address
	}
	slices.Sort(addresses)
	entries, err := s.cfg.Store.FindSuppressions(sink.WithReservedConnections(ctx),
		[]string{message.ProvidersAccount}, slices.Compact(addresses))

	byAddress := map[string][]message.Suppression{}
	for _, entry := range entries {
		byAddress[entry.Address] = append(byAddress[entry.Address], entry)
	}
	for _, lookup := range lookups {
		lookup.entries = byAddress[lookup.address]
	}
	return err
}

// OnDeliveryOutcomes notes the messages that a provider with a fallback has accepted. It does not block.
func (s *Service) OnDeliveryOutcomes(changes []sink.OutcomeChange) {
	for _, change := range changes {
		r := change.Record
		if !change.After.Status.IsSuccessful() {
			continue
		}
		entry := s.cfg.Channels.ProviderOptOut(r)
		if entry.Reason == "" {
			continue
		}

		// A provider can accept a message and report the opt-out afterward, which this must not lift.
		startedAt := change.After.At
		if len(r.Attempts) > 0 {
			startedAt = r.Attempts[len(r.Attempts)-1].At
		}
		select {
		case s.acceptances <- sink.OptIn{Account: entry.Account, Provider: strings.Clone(entry.Provider),
			PhoneNumber: strings.Clone(entry.Address), ReceivedAt: startedAt, Key: r.ID.String(), KeyTTL: time.Minute}:
		default:
		}
	}
}

// liftProviderOptOuts works off s.acceptances until ctx is canceled.
func (s *Service) liftProviderOptOuts(ctx context.Context) error {
	for {
		var batch []sink.OptIn
		select {
		case <-ctx.Done():
			return nil
		case first := <-s.acceptances:
			batch = append(batch, first)
		}
		for range len(s.acceptances) {
			batch = append(batch, <-s.acceptances)
		}

		err := s.liftAccepted(ctx, batch)
		if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrUnavailable) {
			s.cfg.Logger.Warn("cannot lift opt-outs at providers; their fallbacks stay barred", "err", err)
		}
	}
}

// liftAccepted reads before it writes, because hardly any recipient has an entry.
func (s *Service) liftAccepted(ctx context.Context, batch []sink.OptIn) error {
	lookups := make([]*optOutLookup, len(batch))
	for i, optIn := range batch {
		lookups[i] = &optOutLookup{address: optIn.PhoneNumber}
	}
	err := s.findProviderOptOuts(ctx, lookups)

	for i, optIn := range batch {
		isAtProvider := func(e message.Suppression) bool { return e.Provider == optIn.Provider }
		if slices.ContainsFunc(lookups[i].entries, isAtProvider) {
			err = errors.Join(err, s.cfg.Store.LiftStop(ctx, optIn))
		}
	}
	return err
}
