package embedded

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/klauspost/compress/s2"

	"forebay/sink"
	"forebay/wal/message"
)

const ours sink.QueueID = 1 // the only queue of an embedded store

// flowPrefix begins the keys of a flow. Neither accounts nor destinations have a NUL in them.
func flowPrefix(f sink.Flow) []byte {
	key := accountFlows(f.Priority, f.Account, len(f.Destination)+2+idLen+1)
	key = append(append(key, f.Destination...), 0)
	if f.IsRetry {
		return append(key, 1)
	}
	return append(key, 0)
}

// accountFlows begins the keys of all flows of an account in a lane. It has room for more bytes.
func accountFlows(lane message.Priority, account string, more int) []byte {
	key := append(make([]byte, 0, 3+len(account)+more), prefixReady, byte(lane))
	return append(append(key, account...), 0)
}

// flowOf reads what flowPrefix has written.
func flowOf(key []byte) sink.Flow {
	account, rest, _ := bytes.Cut(key[2:], []byte{0})
	destination, tried, _ := bytes.Cut(rest, []byte{0})
	return sink.Flow{
		Queue:       ours,
		Priority:    message.Priority(key[1]),
		Account:     string(account),
		Destination: string(destination),
		IsRetry:     tried[0] == 1,
	}
}

// waitingPrefix begins the keys of an account's messages that wait to be sent to an address.
func waitingPrefix(account, address string) []byte {
	return namedPrefix(prefixWaiting, 0, account+" "+strings.ToLower(address))
}

// indexKeys returns the keys by which a message can be found because of its state, or its
// client_ref.
func indexKeys(r *record) (keys []indexKey) {
	add := func(key, data []byte) { keys = append(keys, indexKey{key, data}) }
	found := func(prefix []byte) {
		at := newExtent(r.ID, r.ID)
		add(append(prefix, at[:]...), s2.Encode(nil, appendItem(nil, r.ID, summaryOf(&r.Record))))
	}
	if looked(r.Status) {
		found([]byte{prefixStatus, byte(r.Status)})
	}
	if r.ClientRef != "" {
		found(refPrefix(r.ClientRef))
	}
	if r.ProviderID != "" {
		add(append(namedPrefix(prefixProvider, r.Channel, r.ProviderID), r.ID[:]...), nil)
	}
	if r.AwaitsReport() {
		add(timedKey(prefixSent, message.Instant(r.SentAt.UnixMilli()), r.ID), nil)
	}
	if !r.waits() {
		if !r.ContentExpiresAt.IsZero() {
			add(timedKey(prefixText, message.Instant(r.ContentExpiresAt.UnixMilli()), r.ID), nil)
		}
		return keys
	}
	if r.Channel.UsesSuppressionList() {
		add(append(waitingPrefix(r.Account, r.To), r.ID[:]...), nil)
	}
	flow := flowPrefix(sink.Flow{
		Priority: r.Priority, Account: r.Account, Destination: r.Destination, IsRetry: r.HasAttempts(),
	})
	if r.due == 0 {
		add(append(flow, r.ID[:]...), nil)
	} else {
		add(timedKey(prefixLater, r.due, r.ID), flow)
	}
	if r.expires != message.Never {
		add(timedKey(prefixExpires, r.expires, r.ID), nil)
	}
	return keys
}

// prepare encodes a new message, with its delivery if it has to be sent.
func (w *writer) prepare(in message.Record) text {
	r := &record{Record: in, expires: message.Never}
	if r.waits() {
		now := w.tree.cfg.Now().Node
		if d := r.RemainingDelay(); d > 0 {
			r.due = now.Add(d)
		}
		if left, ok := r.RemainingTTL(); ok {
			r.expires = now.Add(left)
		}
	}
	return text{r, appendRecord(make([]byte, 0, 160+len(r.Destination)+r.SizeHint()), r)}
}

// add writes a new message with all its keys. The transaction must have room.
func (w *writer) add(t text) {
	w.fresh[t.ID] = t.record
	w.texts = append(w.texts, t)
	h := &w.tree.head
	h.Seq = max(h.Seq, t.Seq)
	if t.ID.Compare(h.ID) > 0 {
		h.ID = t.ID
	}
	w.count(len(t.data) + itemHead)      // for its block
	w.count(2*itemHead + len(t.Account)) // for the one of its account
	w.replaceKeys(nil, indexKeys(t.record))
	if t.waits() {
		w.next.AddDelivery(&t.Record, ours)
	}
}

const maxStateBytes = 16 << 10 // of a state; a longer one keeps only its last 20 attempts

// setState gives a message another state, and its delivery another due time (0: at once). It writes
// the state, the keys that have changed, and what follows from the change.
func (w *writer) setState(
	ctx context.Context, r *record, state message.State, due message.Instant,
) error {
	before, was := indexKeys(r), r.State
	r.State = state
	r.due = due
	r.Destination = cmp.Or(r.moves, r.Destination)
	data := appendStanding(nil, r)
	if len(data) > maxStateBytes {
		r.Attempts = r.Attempts[max(len(r.Attempts)-20, 0):]
		data = appendStanding(nil, r)
	}
	if err := w.room(ctx, len(data)); err != nil {
		return err
	}
	w.set(stateKey(r.ID), data)
	w.replaceKeys(before, indexKeys(r))
	return w.follow(ctx, r, &was)
}

// revive gives a new delivery to a message that its provider has given back, and returns when that
// is due.
func (w *writer) revive(r *record, state message.State) message.Instant {
	again, now := r.Record, w.tree.cfg.Now().Node
	again.State = state
	again = w.tree.cfg.Hooks.PrepareRedelivery(again)
	r.Destination = again.Destination
	if left, ends := again.RemainingTTL(); ends {
		r.expires = now.Add(left)
	}
	w.next.AddDelivery(&again, ours)
	return now.Add(again.RemainingDelay())
}

// follow adds what follows from a change of r: derived messages, and what its end does to the
// suppression list of its account. It notes what has to be announced. was is the state before.
func (w *writer) follow(ctx context.Context, r *record, was *message.State) error {
	w.count(2 * len(r.Account)) // for two counts of usage
	for _, derived := range w.next.RecordChange(&r.Record, was, r.ID.Node()) {
		w.add(w.prepare(derived))
	}
	listed := w.next.Suppressions
	w.next.Suppressions = nil
	return w.suppress(ctx, listed, math.MaxInt)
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

// Insert implements sink.Store. A batch is one transaction with one sync, or several if it is
// larger than Badger's limit of about 2 MiB.
func (s *Store) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	results := make([]sink.InsertResult, len(batch))
	err := s.change(ctx, "insert", func(w *writer) (err error) {
		if !s.look() {
			return s.down()
		}
		now := time.Now().UTC().Truncate(time.Millisecond)
		for i := 0; i < len(batch) && err == nil; i++ {
			results[i], err = s.insert(ctx, w, batch[i], now)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return results, nil
}

func (s *Store) insert(
	ctx context.Context, w *writer, r message.Record, now time.Time,
) (sink.InsertResult, error) {
	known, lost := s.known(w, r.ID)
	if !isDamaged(lost) && !errors.Is(lost, sink.ErrNotFound) {
		return sink.InsertResult{Outcome: sink.InsertExisting, State: known.State}, lost
	}
	outcome := sink.InsertNew
	holder, takes, err := s.claimant(w, &r)
	if err != nil {
		return sink.InsertResult{}, err
	}
	r.State = sink.InitialState(&r, now)
	if !holder.IsZero() {
		outcome = sink.InsertDuplicate
		first, err := w.read(holder)
		same := err != nil || first.Fingerprint == r.Fingerprint // a damaged message counts as that
		r.MarkDuplicate(holder, same)
	}
	if err := w.askList(&r); err != nil {
		return sink.InsertResult{}, err
	}
	t := w.prepare(r)
	if len(t.data) > MaxRecordBytes {
		outcome = sink.InsertQuarantined
		setAside(&r)
		s.log.Error("message set aside: it is too large for the store", "id", r.ID)
		t = w.prepare(r)
	}
	if err := w.room(ctx, len(t.data)+len(r.EndpointIDs)*deliveryBytes); err != nil {
		return sink.InsertResult{}, err
	}
	w.add(t)
	if isDamaged(lost) {
		// Together with others, it could overwrite a block that has still more messages.
		w.texts = w.texts[:len(w.texts)-1]
		w.set(stateKey(r.ID), appendStanding(nil, t.record))
		if known.ID != r.ID { // not only its state was damaged
			w.writeBlock([]text{t})
		}
	}
	if takes && outcome == sink.InsertNew {
		w.set(claimKey(r.Account, r.IdempotencyKey), r.ID[:])
	}
	err = w.follow(ctx, t.record, &message.State{Status: message.Accepted})
	return sink.InsertResult{Outcome: outcome, State: t.State}, err
}

// known returns the message if the store has it, or else sink.ErrNotFound. The log hands out each
// lane in order of ids. So a message is new if its id is the highest of its lane, and need not be
// looked for. If only its state is damaged, the record has its id.
func (s *Store) known(w *writer, id message.ID) (record, error) {
	if highest := &s.highest[id.Priority()]; id.Compare(*highest) > 0 {
		*highest = id
		return record{}, sink.ErrNotFound
	}
	r, err := w.read(id)
	if isDamaged(err) {
		s.log.Error("A damaged message is replaced by what the log still has of it.",
			"err", err)
	}
	return r, err
}

// claimant returns the message that has the idempotency key of r, or zero if r may be sent. A claim
// holds for messages whose ids are less than IdempotencyTTL apart in time. The clock does not
// matter, so a backlog that drains late has the same outcomes. takes says that r gets the claim: a
// message that comes very late does not take it from a newer one.
func (s *Store) claimant(
	w *writer, r *message.Record,
) (holder message.ID, takes bool, err error) {
	if r.IdempotencyKey == "" {
		return holder, false, nil
	}
	holder, err = w.claimed(claimKey(r.Account, r.IdempotencyKey))
	if err != nil || holder.IsZero() {
		return holder, true, err
	}
	apart := r.AcceptedAt().Sub(holder.Time())
	if holder == r.ID || apart.Abs() >= s.Tuning().IdempotencyTTL {
		return message.ID{}, apart >= 0, nil
	}
	return holder, false, nil
}

// setAside turns a record that is too large for the store into a failed one without texts. The
// configuration lets no such message in, but it may have been changed since this one was accepted.
func setAside(r *message.Record) {
	const text = "the message is too long for the store, which takes %d bytes"
	r.Status = message.Failed
	r.FailedAt = r.StoredAt
	r.DuplicateOf = message.ID{}
	r.Error = &message.Failure{
		Code: "store_refused", Category: "store", Message: fmt.Sprintf(text, MaxRecordBytes),
	}
	r.Message = r.WithoutContent()
	r.Attempts = nil
}
