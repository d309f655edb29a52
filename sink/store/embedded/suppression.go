package embedded

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/dgraph-io/badger/v4"
	"github.com/go-json-experiment/json"

	"forebay/sink"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// recipientPrefix returns the key prefix that indexes an account's pending messages to an address.
func recipientPrefix(account, address string) []byte {
	return keyPrefixWithNameHash(keyPrefixRecipientIndex, 0, account+" "+strings.ToLower(address))
}

// suppressionKey returns the key of the address's plain entry. Without an address,
// it returns the prefix of all keys of the list, under which the number of entries is stored.
func suppressionKey(account, address string) []byte {
	return append(accountIndexKeyPrefix(keyPrefixSuppression, account), address...)
}

// scopedSuppressionsKey returns the key of the address's other entries. They share one key, so that
// checking a message needs no iterator.
func scopedSuppressionsKey(account, address string) []byte {
	return append(suppressionKey(account, address), 0)
}

// stopKey returns the key that indexes an entry with a provider. Without an account, it returns the
// prefix of the keys of all accounts.
func stopKey(provider, address, account string) []byte {
	return append([]byte{keyPrefixStopIndex}, provider+"\x00"+address+"\x00"+account...)
}

// scopedEntry is an element of the JSON array under a scopedSuppressionsKey. The array is ordered
// by compareSuppressions.
type scopedEntry struct {
	Scope     string `json:"scope"`
	Provider  string `json:"provider,omitzero"`
	Reason    string `json:"reason"`
	CreatedAt int64  `json:"created_at"` // in Unix seconds
}

// compareSuppressions compares the positions of two entries in a list.
func compareSuppressions(a, b message.Suppression) int {
	return cmp.Or(cmp.Compare(a.Address, b.Address), cmp.Compare(a.Scope, b.Scope),
		cmp.Compare(a.Provider, b.Provider))
}

// decodeSuppressions returns the entries that are stored under a key with keyPrefixSuppression.
func decodeSuppressions(key, data []byte) (entries []message.Suppression, _ error) {
	account, rest := cutAccount(key)
	var stored []scopedEntry
	address, isScoped := strings.CutSuffix(string(rest), "\x00")
	if isScoped {
		if err := json.Unmarshal(data, &stored); err != nil {
			return nil, corruptValueError(key, err)
		}
	} else if address != "" { // not the list's size
		createdAt := int64(binary.BigEndian.Uint64(data))
		stored = []scopedEntry{{Reason: string(data[8:]), CreatedAt: createdAt}}
	}
	for _, e := range stored {
		entries = append(entries, message.Suppression{
			Account: account, Address: address, Reason: e.Reason, Provider: e.Provider,
			Scope: message.SuppressionScope(e.Scope), CreatedAt: time.Unix(e.CreatedAt, 0).UTC(),
		})
	}
	return entries, nil
}

// readSuppressions returns the entries under a key. A missing or corrupt value has none.
func (d *database) readSuppressions(txn *badger.Txn, key []byte) ([]message.Suppression, error) {
	var entries []message.Suppression
	data, err := getVerifiedValue(txn, key)
	if err == nil {
		entries, err = decodeSuppressions(key, data)
	}
	if err = d.treatCorruptAsNotFound(err); errors.Is(err, sink.ErrNotFound) {
		return nil, nil
	}
	return entries, err
}

// markIfSuppressed applies the account's suppression list to a pending message.
func (w *writer) markIfSuppressed(r *message.Record) error {
	for _, address := range r.NormalizedRecipients() {
		entries, err := w.store.readSuppressions(w.txn, suppressionKey(r.Account, address))
		if err == nil && !r.IsBlockedOnlyByPlainEntries() {
			var scoped []message.Suppression
			scoped, err = w.store.readSuppressions(w.txn, scopedSuppressionsKey(r.Account, address))
			entries = append(entries, scoped...)
		}
		if err != nil {
			return err
		}
		for _, entry := range entries {
			if r.Status.IsPending() {
				r.ApplySuppression(entry)
			}
		}
	}
	return nil
}

// addSuppression adds an entry to an account's suppression list, or replaces an entry.
func (w *writer) addSuppression(entry message.Suppression, maxEntries int) error {
	key := suppressionKey(entry.Account, entry.Address)
	if !entry.IsPlain() {
		key = scopedSuppressionsKey(entry.Account, entry.Address)
	}

	entries, err := w.store.readSuppressions(w.txn, key)
	i, exists := slices.BinarySearchFunc(entries, entry, compareSuppressions)
	isLaterStop := exists && entry.Provider != "" && entry.CreatedAt.After(entries[i].CreatedAt)
	replacesOnlyBounce := entry.Reason == message.ReasonBounce ||
		(entry.Reason == message.ReasonUnsubscribe && !isLaterStop)
	switch {
	case err != nil:
		return err
	case exists && replacesOnlyBounce && entries[i].Reason != message.ReasonBounce:
		return nil
	case exists:
		entries[i] = entry
	default:
		if err := w.changeSuppressionCount(entry.Account, 1, maxEntries); err != nil {
			return err
		}
		entries = slices.Insert(entries, i, entry)
	}

	if entry.Provider != "" {
		w.setKey(stopKey(entry.Provider, entry.Address, entry.Account), nil)
	}
	return w.writeSuppressions(key, entries)
}

// removeSuppressions removes those entries under a key for which isRemoved returns true.
func (w *writer) removeSuppressions(key []byte, isRemoved func(message.Suppression) bool) error {
	entries, err := w.store.readSuppressions(w.txn, key)
	var kept []message.Suppression
	for _, entry := range entries {
		if !isRemoved(entry) {
			kept = append(kept, entry)
		} else if entry.Provider != "" {
			w.delete(stopKey(entry.Provider, entry.Address, entry.Account))
		}
	}
	if err != nil || len(kept) == len(entries) {
		return err
	}
	err = w.changeSuppressionCount(entries[0].Account, len(kept)-len(entries), math.MaxInt)
	return cmp.Or(err, w.writeSuppressions(key, kept))
}

// writeSuppressions is the inverse of readSuppressions.
func (w *writer) writeSuppressions(key []byte, entries []message.Suppression) error {
	switch {
	case len(entries) == 0:
		w.delete(key)
		return nil
	case entries[0].IsPlain():
		data := binary.BigEndian.AppendUint64(nil, uint64(entries[0].CreatedAt.Unix()))
		w.setKey(key, append(data, entries[0].Reason...))
		return nil
	}
	stored := make([]scopedEntry, len(entries))
	for i, e := range entries {
		stored[i] = scopedEntry{string(e.Scope), e.Provider, e.Reason, e.CreatedAt.Unix()}
	}
	data, err := json.Marshal(stored)
	w.setKey(key, data)
	return err
}

// CountSuppressions implements sink.StopFollower.
func (d *database) CountSuppressions(ctx context.Context, account string) (count int, err error) {
	err = d.withSnapshot(ctx, "list_size", func(snap *snapshot) error {
		count, err = d.readSuppressionCount(snap.txn, account)
		return err
	})
	return count, err
}

// readSuppressionCount returns 0 for a corrupt count, which would otherwise block every later stop.
func (d *database) readSuppressionCount(txn *badger.Txn, account string) (int, error) {
	data, err := getVerifiedValue(txn, suppressionKey(account, ""))
	if errors.Is(d.treatCorruptAsNotFound(err), sink.ErrNotFound) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	return int(binary.BigEndian.Uint64(data)), nil
}

// changeSuppressionCount adds delta to the number of entries in an account's list.
func (w *writer) changeSuppressionCount(account string, delta, maxEntries int) error {
	n, err := w.store.readSuppressionCount(w.txn, account)
	if err != nil {
		return err
	}
	if n += delta; n > maxEntries {
		return message.ErrSuppressionListFull
	}
	w.setKey(suppressionKey(account, ""), binary.BigEndian.AppendUint64(nil, uint64(max(0, n))))
	return nil
}

// updateSuppression adds an entry to an account's suppression list, or removes entries of its
// address if entry.Reason is empty.
func (w *writer) updateSuppression(entry message.Suppression, maxEntries int) error {
	switch {
	case entry.Address == "":
		return nil // Ignore the entry. With an empty address, its key would be that of the count.
	case entry.Reason != "":
		return w.addSuppression(entry, maxEntries)
	}
	matches := func(e message.Suppression) bool {
		return !entry.OnlyScope || e.Scope == entry.Scope
	}
	return cmp.Or(w.removeSuppressions(suppressionKey(entry.Account, entry.Address), matches),
		w.removeSuppressions(scopedSuppressionsKey(entry.Account, entry.Address), matches))
}

// applySuppressions updates the suppression lists, and suppresses the pending messages to the
// suppressed addresses. It returns message.ErrSuppressionListFull if a list would exceed
// maxEntries.
func (w *writer) applySuppressions(
	ctx context.Context, list []message.Suppression, maxEntries int,
) error {
	for _, entry := range list {
		if err := w.updateSuppression(entry, maxEntries); err != nil {
			return err
		}
		if entry.Reason != "" { // a removal suppresses nothing
			if err := w.suppressPending(ctx, entry.Account, entry.Address); err != nil {
				return err
			}
		}
		// Make sure that the next entry fits into the transaction.
		if err := w.ensureTxnCapacity(ctx, 0); err != nil {
			return err
		}
	}
	return nil
}

// suppressPending applies the account's list to its pending messages to the address.
func (w *writer) suppressPending(ctx context.Context, account, address string) error {
	ids := idsWithPrefix(ctx, w.snapshot.txn, recipientPrefix(account, address))
	return w.store.forEachIndexedMessage(ctx, ids, w.readEnvelope, func(r *record) error {
		if r.Status == message.Scheduled {
			return nil
		}
		updatedRecord := r.Record
		err := w.markIfSuppressed(&updatedRecord)
		if err != nil || updatedRecord.Equivalent(&r.State) {
			return err
		}
		return w.setState(ctx, r, updatedRecord.State, r.dueAt)
	})
}

// UpdateSuppressions implements sink.Store.
func (s *Store) UpdateSuppressions(
	ctx context.Context, list []message.Suppression, maxEntries int,
) error {
	if err := s.cfg.Format.CheckFields(list); err != nil {
		return err
	}
	return s.update(ctx, "suppress", func(w *writer) error {
		return w.applySuppressions(ctx, list, cmp.Or(maxEntries, math.MaxInt))
	})
}

// ListSuppressions implements sink.Store.
func (s *Store) ListSuppressions(
	ctx context.Context, account, from string, limit int,
) (suppressions []message.Suppression, err error) {
	first := message.ParseSuppressionCursor(from)
	prefix, startKey := suppressionKey(account, ""), suppressionKey(account, first.Address)
	err = s.withSnapshot(ctx, "suppressions", func(snap *snapshot) error {
		for key, data := range s.scanVerifiedValues(ctx, snap.txn, prefix, startKey) {
			entries, err := decodeSuppressions(key, data)
			for _, entry := range entries {
				if len(suppressions) < limit && compareSuppressions(entry, first) >= 0 {
					suppressions = append(suppressions, entry)
				}
			}
			if err != nil || len(suppressions) == limit {
				return err
			}
		}
		return nil
	})
	return suppressions, err
}

// FindSuppressions implements sink.Store.
func (s *Store) FindSuppressions(
	ctx context.Context, accounts, addresses []string,
) (found []message.Suppression, err error) {
	err = s.withSnapshot(ctx, "find_suppressions", func(snap *snapshot) error {
		for _, account := range accounts {
			for _, address := range addresses {
				for _, key := range [][]byte{
					suppressionKey(account, address), scopedSuppressionsKey(account, address),
				} {
					entries, err := s.readSuppressions(snap.txn, key)
					if err != nil {
						return err
					}
					found = append(found, entries...)
				}
			}
		}
		return nil
	})
	return found, err
}

// ListSuppressionAccounts implements sink.Store.
func (s *Store) ListSuppressionAccounts(ctx context.Context) (accounts []string, err error) {
	err = s.withSnapshot(ctx, "suppression_accounts", func(snap *snapshot) error {
		it := snap.txn.NewIterator(badger.IteratorOptions{Prefix: []byte{keyPrefixSuppression}})
		defer it.Close()
		for it.Rewind(); it.Valid() && ctx.Err() == nil; {
			account, _ := cutAccount(it.Item().Key())
			accounts = append(accounts, account)
			it.Seek(suppressionKey(account, "\xff\xff")) // after every address
		}
		return nil
	})
	return accounts, err
}

// LiftStop implements sink.Store.
func (s *Store) LiftStop(ctx context.Context, optIn sink.OptIn) error {
	return s.update(ctx, "lift_stop", func(w *writer) error {
		if _, isRepeat, err := w.findOptIn(optIn.Key); err != nil || isRepeat {
			return err
		}
		return w.liftStop(ctx, &optIn)
	})
}

func optInKey(key string) []byte { return append([]byte{keyPrefixOptIn}, key...) }

// findOptIn looks up the opt-in that was applied with a key. receivedAt is in Unix microseconds, or
// 0 if the key was written before format version 5.
func (w *writer) findOptIn(key string) (receivedAt int64, isKnown bool, _ error) {
	data, err := getVerifiedValue(w.txn, optInKey(key))
	if errors.Is(w.store.treatCorruptAsNotFound(err), sink.ErrNotFound) {
		return 0, false, nil
	}
	receivedAt, _ = binary.Varint(data)
	return receivedAt, true, err
}

// liftStop removes the entries that optIn takes back, including those that this writer has added.
func (w *writer) liftStop(ctx context.Context, optIn *sink.OptIn) error {
	var owners []string
	prefix := stopKey(optIn.Provider, optIn.PhoneNumber, "")
	for item := range scanPrefix(ctx, w.txn, prefix, nil) {
		owner := string(item.Key()[len(prefix):])
		if optIn.Account == "" || owner == optIn.Account {
			owners = append(owners, owner)
		}
	}

	isLifted := func(entry message.Suppression) bool {
		return entry.Provider == optIn.Provider && !entry.CreatedAt.After(optIn.ReceivedAt)
	}
	for _, owner := range owners {
		key := scopedSuppressionsKey(owner, optIn.PhoneNumber)
		if err := w.removeSuppressions(key, isLifted); err != nil {
			return err
		}
		if err := w.ensureTxnCapacity(ctx, 0); err != nil {
			return err
		}
	}

	data := []byte{}
	if w.store.cfg.Format.Current() >= compat.V5 {
		data = binary.AppendVarint(data, optIn.ReceivedAt.UnixMicro())
	}
	w.setWithTTL(optIn.KeyTTL, optInKey(optIn.Key), data)
	return w.ensureTxnCapacity(ctx, 0)
}

// rebuildStopIndex writes the stopKey of every readable entry that has a provider.
func rebuildStopIndex(ctx context.Context, w *writer) error {
	prefix := []byte{keyPrefixSuppression}
	for key, data := range w.store.scanVerifiedValues(ctx, w.snapshot.txn, prefix, nil) {
		entries, _ := decodeSuppressions(key, data)
		for _, entry := range entries {
			if entry.Provider != "" {
				w.setKey(stopKey(entry.Provider, entry.Address, entry.Account), nil)
			}
		}
		if err := w.ensureTxnCapacity(ctx, 0); err != nil {
			return err
		}
	}
	return nil
}

// sendersKeyPrefix returns the key prefix that indexes the messages to a recipient by their
// message.Record.SentThrough.
func sendersKeyPrefix(via, to string) []byte {
	return appendNameHash([]byte{keyPrefixSenderIndex}, via+" "+to)
}

// senderKeyPrefix is like sendersKeyPrefix, for the messages of one account.
func senderKeyPrefix(via, to, account string) []byte {
	key := binary.AppendUvarint(sendersKeyPrefix(via, to), uint64(len(account)))
	return append(key, account...)
}

// indexedRecipient returns the recipient under which the index of senders has a message.
func indexedRecipient(r *message.Record) string {
	if r.Channel == message.ChannelWhatsApp {
		return strings.ToLower(r.To) // a user ID, as the lists have it
	}
	return r.To
}

// ListSenders implements sink.Store. It reads one message of each account, because the index has
// only a hash of the recipient, and then jumps to the next account.
func (d *database) ListSenders(
	ctx context.Context, via, address string,
) (senders sink.Senders, err error) {
	prefix := sendersKeyPrefix(via, address)
	err = d.withSnapshot(ctx, "list_senders", func(snap *snapshot) error {
		it := snap.txn.NewIterator(badger.IteratorOptions{Prefix: prefix})
		defer it.Close()
		for it.Rewind(); it.Valid() && ctx.Err() == nil; {
			key := it.Item().KeyCopy(nil)
			next, ids := append(key, 0), []message.ID{idFromKey(key)}
			err := d.forEachIndexedMessage(ctx, ids, snap.readEnvelope, func(r *record) error {
				if r.SentThrough() == via && indexedRecipient(&r.Record) == address {
					senders.Accounts = append(senders.Accounts, r.Account)
					next = append(key[:len(key)-idLen], bytes.Repeat([]byte{0xff}, idLen+1)...)
				}
				return nil
			})
			if err != nil {
				return err
			}
			it.Seek(next)
		}
		return nil
	})
	return senders, err
}
