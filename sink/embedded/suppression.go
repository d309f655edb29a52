package embedded

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"math"
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// recipientPrefix returns the key prefix that indexes an account's pending messages to an address.
func recipientPrefix(account, address string) []byte {
	return keyPrefixWithNameHash(keyPrefixRecipientIndex, 0, account+" "+strings.ToLower(address))
}

// markIfSuppressed applies the account's suppression list to a pending message.
func (w *writer) markIfSuppressed(r *message.Record) error {
	for _, address := range r.NormalizedRecipients() {
		key := append(accountIndexKeyPrefix(keyPrefixSuppression, r.Account), address...)
		data, err := getVerifiedValue(w.txn, key)
		if err = w.store.treatCorruptAsNotFound(err); err == nil && r.Status.IsPending() {
			r.ApplySuppression(message.Suppression{Address: address, Reason: string(data[8:])})
		} else if err != nil && !errors.Is(err, sink.ErrNotFound) {
			return err
		}
	}
	return nil
}

// updateSuppression adds an entry to an account's suppression list, or removes the entry if
// entry.Reason is empty. It also updates the number of entries in the list. That number is stored
// under the bare prefix that all of the list's keys share.
func (w *writer) updateSuppression(entry message.Suppression, maxEntries int) error {
	if entry.Address == "" {
		return nil // Ignore the entry. With an empty address, its key would equal countKey.
	}
	countKey := accountIndexKeyPrefix(keyPrefixSuppression, entry.Account)
	key := append(bytes.Clone(countKey), entry.Address...)
	_, err := getVerifiedValue(w.txn, key)
	entryExists := err == nil
	isRemoval := entry.Reason == ""
	if isRemoval && !entryExists || entry.Reason == message.ReasonUnsubscribe && entryExists {
		return nil
	}
	n := 0
	if data, err := getVerifiedValue(w.txn, countKey); err == nil {
		n = int(binary.BigEndian.Uint64(data))
	} else if !errors.Is(err, sink.ErrNotFound) {
		return err
	}
	switch {
	case isRemoval:
		w.delete(key)
		n--
	case !entryExists && n >= maxEntries:
		return message.ErrSuppressionListFull
	default:
		data := binary.BigEndian.AppendUint64(nil, uint64(entry.CreatedAt.Unix()))
		w.setKey(key, append(data, entry.Reason...))
		if !entryExists {
			n++
		}
	}
	w.setKey(countKey, binary.BigEndian.AppendUint64(nil, uint64(max(0, n))))
	return nil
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
		var ids []message.ID
		if entry.Reason != "" { // a removal suppresses nothing
			ids = idsWithPrefix(ctx, w.snapshot.txn, recipientPrefix(entry.Account, entry.Address))
		}
		err := w.store.forEachIndexedMessage(ctx, ids, w.readMessage, func(r *record) error {
			if w.sideEffects.DefersSuppressionCheck(&r.Record) {
				return nil
			}
			updatedRecord := r.Record
			err := w.markIfSuppressed(&updatedRecord)
			if err != nil || updatedRecord.Equivalent(&r.State) {
				return err
			}
			return w.setState(ctx, r, updatedRecord.State, r.dueAt)
		})
		if err == nil {
			// Make sure that the next entry fits into the transaction.
			err = w.ensureTxnCapacity(ctx, 0)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// UpdateSuppressions implements sink.Store.
func (s *Store) UpdateSuppressions(
	ctx context.Context, list []message.Suppression, maxEntries int,
) error {
	return s.update(ctx, "suppress", func(w *writer) error {
		return w.applySuppressions(ctx, list, cmp.Or(maxEntries, math.MaxInt))
	})
}

// ListSuppressions implements sink.Store.
func (s *Store) ListSuppressions(
	ctx context.Context, account, from string, limit int,
) (suppressions []message.Suppression, err error) {
	prefix := accountIndexKeyPrefix(keyPrefixSuppression, account)
	err = s.withSnapshot(ctx, "suppressions", func(snap *snapshot) error {
		startKey := append(bytes.Clone(prefix), from...)
		for key, data := range s.scanVerifiedValues(ctx, snap.txn, prefix, startKey) {
			if len(key) == len(prefix) {
				continue // this key holds the count of suppressions, not a suppression
			}
			if len(suppressions) == limit {
				break
			}
			suppressions = append(suppressions, decodeSuppression(account, key[len(prefix):], data))
		}
		return nil
	})
	return suppressions, err
}

func decodeSuppression(account string, address, data []byte) message.Suppression {
	return message.Suppression{
		Account:   account,
		Address:   string(address),
		Reason:    string(data[8:]),
		CreatedAt: time.Unix(int64(binary.BigEndian.Uint64(data)), 0).UTC(),
	}
}
