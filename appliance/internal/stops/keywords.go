package stops

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// openStop returns a stop that shares no memory with the keyword's request, which it may outlive.
func openStop(k stop.Keyword) stop.Stop {
	sender := stop.Sender{Provider: strings.Clone(k.Sender.Provider), PhoneNumber: strings.Clone(k.Sender.PhoneNumber),
		NumberID: strings.Clone(k.Sender.NumberID)}
	return stamped(stop.Stop{At: k.ReceivedAt, Account: strings.Clone(k.Owner), Open: &sender})
}

// Start removes the entries that the sender's STOPs have added. key identifies the reply, whose
// repeats are ignored for keyTTL.
func (s *Service) Start(ctx context.Context, k stop.Keyword, key string, keyTTL time.Duration) error {
	err := s.changeLists(ctx, stop.Stop{At: k.ReceivedAt, Account: k.Owner,
		Start: &stop.Start{Sender: k.Sender, Key: key, KeyTTL: keyTTL}})
	if err == nil {
		s.unstored.remove(k.Owner, func(w *waitingStop) bool {
			return *w.Open == k.Sender && !w.At.After(k.ReceivedAt)
		})
	}
	return err
}

// Stop adds the person to the list of the number's owner, or else of every account that has written
// to the person from that number. After an error, this node keeps trying, because most outages last
// longer than Twilio's retries.
func (s *Service) Stop(ctx context.Context, k stop.Keyword) error {
	// Only WhatsApp says when a reply was sent. Other times are those of two nodes' clocks.
	if k.Sender.IsOnWhatsApp() && s.cfg.Cluster.Stops.Journal().IsTakenBack(k) {
		return nil
	}

	open := openStop(k)
	if s.stopKnownSenders(ctx, &open) {
		return nil
	}

	err := s.stopUnknownSenders(ctx, open)
	if err != nil {
		s.StopLater(k)
	}
	return err
}

// StopLater is like Stop, but returns at once. It does nothing if too many STOPs wait already.
func (s *Service) StopLater(k stop.Keyword) {
	open := openStop(k)
	open.IsLate = true
	s.unstored.add(open, "")
}

// stopKnownSenders reports whether it could name all accounts that a STOP concerns, and has stopped
// them.
func (s *Service) stopKnownSenders(ctx context.Context, open *stop.Stop) bool {
	health := s.cfg.Store.Health()
	if !health.Up || s.server.isBeingRepaired(health) {
		return false
	}

	findCtx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if open.Account != "" {
		entries := s.stopEntries(open, []string{open.Account})
		if err := s.ownStops.Do(findCtx, open.Account, entries...); err == nil {
			s.RecordAdditions(ctx, entries)
			return true
		} else if !errors.Is(err, message.ErrSuppressionListFull) {
			return false
		}
	}

	// An owner can invent replies, so beyond its plan's limit it must have written to the person.
	accounts, err := s.findSendersInTurn(findCtx, open)
	return err == nil && s.updateLists(ctx, open.Account, s.stopEntries(open, accounts)) == nil
}

// storeOwnStops adds STOPs at an account's own number to its list in one transaction, so that those
// of a campaign do not pile up.
func (s *Service) storeOwnStops(ctx context.Context, entries []message.Suppression) error {
	_, plan := s.cfg.Cluster.Access.AccountAndPlan(entries[0].Account)
	if plan == nil { // the account has been deleted
		return message.ErrSuppressionListFull
	}
	return s.cfg.Store.UpdateSuppressions(ctx, entries, plan.MaxSuppressions())
}

func (s *Service) findSendersInTurn(ctx context.Context, open *stop.Stop) ([]string, error) {
	if open.Account != "" {
		if err := s.writeSlots.Acquire(ctx, open.Account, 1); err != nil {
			return nil, fmt.Errorf("wait for slot: %w", err)
		}
		defer s.writeSlots.Release(open.Account, 1)
	}
	return s.findSenders(ctx, open)
}

// stopUnknownSenders records open STOPs of one account's share, or else writes them to the store.
func (s *Service) stopUnknownSenders(ctx context.Context, opens ...stop.Stop) error {
	position, recordErr := s.record(ctx, opens...)
	if recordErr == nil {
		s.followBriefly(ctx, position)
		return nil
	}

	for _, open := range opens {
		entries, findErr := s.resolve(ctx, &open, 0)
		if len(entries) > 0 {
			entry := listStop(open.Account, entries)
			entry.At = open.At
			if err := s.writeToStore(ctx, &entry); err != nil {
				return fmt.Errorf("apply STOP: %w", err)
			}
			s.recordLater(stamped(entry), recordErr)
		}
		if findErr != nil {
			return fmt.Errorf("apply STOP: %w", findErr)
		}
	}
	return nil
}

// resolve returns the entries that an open STOP adds by what the store knows now. The list of the
// number's owner is about to grow by the given number of entries. After an error, resolve returns
// the entries that it has found.
func (s *Service) resolve(ctx context.Context, open *stop.Stop, growth int) ([]message.Suppression, error) {
	if _, plan := s.cfg.Cluster.Access.AccountAndPlan(open.Account); plan != nil {
		size, err := s.cfg.Store.CountSuppressions(ctx, open.Account)
		if err != nil {
			return nil, fmt.Errorf("count suppressions: %w", err)
		}
		if limit := plan.MaxSuppressions(); limit == 0 || size+growth < limit {
			return s.stopEntries(open, []string{open.Account}), nil
		}
	}

	accounts, err := s.findSenders(ctx, open)
	return s.stopEntries(open, accounts), err
}
