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

// waitingPrefix begins the keys of an account's messages that wait to be sent to an address.
func waitingPrefix(account, address string) []byte {
	return namedPrefix(prefixWaiting, 0, account+" "+strings.ToLower(address))
}

// askList ends a message if an address that it is for is on the account's list.
func (w *writer) askList(r *message.Record) error {
	for _, address := range r.NormalizedRecipients() {
		data, err := get(w.txn, append(accountPrefix(prefixListed, r.Account), address...))
		if err = w.tree.legible(err); err == nil && r.Status.IsPending() {
			r.Suppress(message.Suppression{Address: address, Reason: string(data[8:])})
		} else if err != nil && !errors.Is(err, sink.ErrNotFound) {
			return err
		}
	}
	return nil
}

// list adds an entry to an account's list, or removes it. The key without an address has the number
// of entries.
func (w *writer) list(l message.Suppression, most int) error {
	number := accountPrefix(prefixListed, l.Account)
	key := append(bytes.Clone(number), l.Address...)
	_, err := get(w.txn, key)
	listed := err == nil
	removes := l.Reason == ""
	if removes && !listed || l.Reason == message.ReasonUnsubscribe && listed {
		return nil
	}
	n := 0
	if data, err := get(w.txn, number); err == nil {
		n = int(binary.BigEndian.Uint64(data))
	} else if !errors.Is(err, sink.ErrNotFound) {
		return err
	}
	switch {
	case removes:
		w.delete(key)
		n--
	case !listed && n >= most:
		return message.ErrSuppressionListFull
	default:
		w.set(key, append(binary.BigEndian.AppendUint64(nil, uint64(l.CreatedAt.Unix())), l.Reason...))
		if !listed {
			n++
		}
	}
	w.set(number, binary.BigEndian.AppendUint64(nil, uint64(max(0, n))))
	return nil
}

// suppress changes the lists, and ends the messages that wait for an address on them. A list gets
// no more than most entries.
func (w *writer) suppress(ctx context.Context, list []message.Suppression, most int) error {
	for _, l := range list {
		if err := w.list(l, most); err != nil {
			return err
		}
		ids := idsUnder(ctx, w.before.txn, waitingPrefix(l.Account, l.Address))
		err := w.tree.each(ctx, ids, w.read, func(r *record) error {
			next := r.Record
			if err := w.askList(&next); err != nil || next.Status == r.Status {
				return err
			}
			return w.setState(ctx, r, next.State, 0)
		})
		if err == nil {
			err = w.room(ctx, 0) // for the next entry
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *Store) UpdateSuppressions(ctx context.Context, list []message.Suppression, most int) error {
	return s.change(ctx, "suppress", func(w *writer) error {
		return w.suppress(ctx, list, cmp.Or(most, math.MaxInt))
	})
}

func (s *Store) ListSuppressions(
	ctx context.Context, account, from string, limit int,
) (list []message.Suppression, err error) {
	prefix := accountPrefix(prefixListed, account)
	err = s.view(ctx, "suppressions", func(v *snapshot) error {
		first := append(bytes.Clone(prefix), from...)
		for key, data := range s.values(ctx, v.txn, prefix, first) {
			if len(key) == len(prefix) {
				continue // the number of entries
			}
			if len(list) == limit {
				break
			}
			list = append(list, message.Suppression{
				Account:   account,
				Address:   string(key[len(prefix):]),
				Reason:    string(data[8:]),
				CreatedAt: time.Unix(int64(binary.BigEndian.Uint64(data)), 0).UTC(),
			})
		}
		return nil
	})
	return list, err
}
