package stops

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// maxConcurrentWrites limits the changes that go to the store without the journal. An account can
// invent keywords, but no rate limit may reject one.
const maxConcurrentWrites = 4

func listStop(account string, entries []message.Suppression) stop.Stop {
	entry := stop.Stop{Account: account}
	for _, e := range entries {
		entry.Entries = append(entry.Entries, stop.ListChange(e))
	}
	return entry
}

// stopEntries returns the entries that an open STOP adds to the accounts' lists.
func (s *Service) stopEntries(open *stop.Stop, accounts []string) (entries []message.Suppression) {
	entry := message.Suppression{Address: open.Open.PhoneNumber, Scope: open.Open.Scope(),
		Provider: open.Open.Provider, Reason: message.ReasonUnsubscribe, CreatedAt: open.At}
	if open.Open.IsOnWhatsApp() && s.cfg.Format.Current() < compat.V5 {
		entry.Provider = "" // the entry blocks the same messages, but START does not lift it
	}

	for _, entry.Account = range accounts {
		entries = append(entries, entry)
	}
	return entries
}

// UpdateList adds entries to an account's suppression list, or removes them, whatever the plan's
// limit. It needs either the journal or the store.
func (s *Service) UpdateList(ctx context.Context, entries []message.Suppression) error {
	return s.updateLists(ctx, entries[0].Account, entries)
}

func (s *Service) updateLists(ctx context.Context, account string, entries []message.Suppression) error {
	for chunk := range slices.Chunk(entries, stop.MaxEntries) {
		if err := s.changeLists(ctx, listStop(account, chunk)); err != nil {
			return err
		}
	}
	return nil
}

// RecordAdditions records entries that the caller has just added to an account's list in the store,
// which alone can check the plan's limit. If it cannot, they are as durable as the store.
func (s *Service) RecordAdditions(ctx context.Context, entries []message.Suppression) {
	for chunk := range slices.Chunk(entries, stop.MaxEntries) {
		entry := stamped(listStop(entries[0].Account, chunk))
		position, err := s.record(ctx, entry)
		s.recordLater(entry, err)

		// Waiting keeps an account from queuing more changes in front of other accounts' STOPs.
		if err == nil {
			s.followBriefly(ctx, position)
		}
	}
}

// changeLists records a stop that has Entries or Start, or else writes it to the store.
func (s *Service) changeLists(ctx context.Context, entry stop.Stop) error {
	entry = stamped(entry)
	position, recordErr := s.record(ctx, entry)
	if recordErr == nil {
		s.awaitEffects(ctx, position, additionsOf(&entry))
		return nil
	}

	if s.mayBeUndone(&entry) {
		return recordErr
	}
	if err := s.writeToStore(ctx, &entry); err != nil {
		return fmt.Errorf("change suppression list: %w", err)
	}
	s.recordLater(entry, recordErr)
	return nil
}

// mayBeUndone reports whether entry is a lift that the next attempt would take back, unless it is
// recorded: an open STOP of the person would add its entry again.
func (s *Service) mayBeUndone(entry *stop.Stop) bool {
	hasOpenStop := func(address string) bool {
		sms := message.Message{Account: entry.Account, To: address, Channel: message.ChannelHTTP} // in every scope
		return len(s.match(&message.Record{Message: sms}).Open) > 0
	}
	if entry.Start != nil {
		return hasOpenStop(entry.Start.Sender.PhoneNumber)
	}
	return entry.IsLift() && slices.ContainsFunc(entry.Entries, func(e stop.ListChange) bool {
		return hasOpenStop(e.Address)
	})
}

// awaitEffects lets a client find its change in the list and in its messages. The change is recorded,
// so the sweep makes up for an error.
func (s *Service) awaitEffects(ctx context.Context, position uint64, added []message.Suppression) {
	if s.followBriefly(ctx, position) {
		_ = s.suppressPending(ctx, added)
	}
}

// writeToStore applies a stop that has Entries or Start, after those in this node's journal.
func (s *Service) writeToStore(ctx context.Context, entry *stop.Stop) error {
	if err := s.writeSlots.Acquire(ctx, entry.Account, 1); err != nil {
		return fmt.Errorf("wait for slot: %w", err)
	}
	defer s.writeSlots.Release(entry.Account, 1)

	if err := s.AwaitLists(ctx); err != nil {
		return err
	}
	step := stepOf(entry)
	if step.OptIn != nil {
		return s.cfg.Store.LiftStop(ctx, *step.OptIn)
	}
	return s.cfg.Store.UpdateSuppressions(ctx, step.Entries, 0)
}

// stepOf returns the effect on the lists of a stop that is not open.
func stepOf(entry *stop.Stop) (step sink.ListStep) {
	for _, change := range entry.Entries {
		step.Entries = append(step.Entries, message.Suppression(change))
	}
	if start := entry.Start; start != nil {
		step.OptIn = &sink.OptIn{Provider: start.Sender.Provider, PhoneNumber: start.Sender.PhoneNumber,
			Account: entry.Account, ReceivedAt: entry.At, Key: start.Key, KeyTTL: start.KeyTTL}
	}
	return step
}

func additionsOf(entry *stop.Stop) []message.Suppression {
	if entry.IsLift() {
		return nil
	}
	return stepOf(entry).Entries
}

// recipient is an address in an account's list.
type recipient struct{ account, address string }

// suppressPending applies the lists to the pending messages that the entries may concern. An entry
// can change any number of its account's messages, so accounts share no transaction.
func (s *Service) suppressPending(ctx context.Context, entries []message.Suppression) (errs error) {
	byAccount := map[string][]recipient{}
	for _, e := range entries {
		byAccount[e.Account] = append(byAccount[e.Account], recipient{e.Account, e.Address})
	}
	for account, recipients := range byAccount {
		for chunk := range slices.Chunk(recipients, stop.MaxEntries) {
			errs = errors.Join(errs, s.suppressed.Do(ctx, account, chunk...))
		}
	}
	return errs
}

func (s *Service) suppressBatch(ctx context.Context, recipients []recipient) error {
	addresses := make([]string, len(recipients))
	for i, r := range recipients {
		addresses[i] = r.address
	}
	return s.cfg.Store.SuppressPending(ctx, recipients[0].account, addresses)
}
