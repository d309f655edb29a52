package embedded

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/wal/message"
)

// The queue is an index of the messages that still have to be sent. Like the other indexes it
// follows their states (see indexKeys), so a message has a delivery exactly as long as it should.

func (s *Store) Ownership() *sink.Ownership { return s.owned.Load() }

// own publishes what this process may send: everything, unless the store is held.
func (s *Store) own(held bool) {
	s.owned.Store(&sink.Ownership{Queues: []sink.QueueID{ours}, Paused: held})
}

// Hold has the store send nothing until Release is called, like a restored one: it is an older
// copy.
func (s *Store) Hold(ctx context.Context) error {
	err := s.change(ctx, "pause_delivery", func(w *writer) error {
		w.set(heldKey, []byte{})
		return nil
	})
	if err == nil {
		s.own(true)
	}
	return err
}

// Release lets a store send again that was restored.
func (s *Store) Release(ctx context.Context) error {
	err := s.change(ctx, "resume_delivery", func(w *writer) error {
		w.delete(heldKey)
		return nil
	})
	if err == nil {
		s.own(false)
		s.cfg.Hooks.OnDue(0)
	}
	return err
}

// ScanFlows implements sink.Queue. It seeks once for each flow that has several deliveries.
func (s *Store) ScanFlows(
	ctx context.Context, after sink.Flow, limit int,
) (found []sink.Flow, err error) {
	lane := []byte{prefixReady, byte(after.Priority)}
	from := lane
	if after.Account != "" || after.Destination != "" {
		from = past(flowPrefix(after))
	}
	err = s.view(ctx, "scan_queue", func(v *snapshot) error {
		it := v.txn.NewIterator(badger.IteratorOptions{Prefix: lane})
		defer it.Close()
		for it.Seek(from); it.Valid() && len(found) < limit && ctx.Err() == nil; {
			key := it.Item().Key()
			flow := bytes.Clone(key[:len(key)-idLen])
			found = append(found, flowOf(flow))
			it.Next()
			if it.ValidForPrefix(flow) {
				it.Seek(past(flow))
			}
		}
		return nil
	})
	return found, err
}

// past returns a key that comes after all keys of a flow.
func past(flow []byte) []byte { return append(flow, bytes.Repeat([]byte{0xff}, idLen+1)...) }

func (s *Store) ReadFlows(ctx context.Context, from []sink.Cursor) (found []*sink.Delivery, err error) {
	now := s.cfg.Now().Node
	add := func(r *record) error {
		found = append(found, deliveryOf(r, now))
		return nil
	}
	err = s.view(ctx, "read_queue", func(v *snapshot) error {
		it := v.txn.NewIterator(badger.IteratorOptions{Prefix: []byte{prefixReady}})
		defer it.Close()
		for i := range from {
			flow := flowPrefix(from[i].Flow)
			seek := append(bytes.Clone(flow), from[i].After[:]...)
			if !from[i].After.IsZero() {
				seek = append(seek, 0)
			}
			end := len(found) + from[i].Limit
			thereAlready := it.ValidForPrefix(flow) && bytes.Compare(it.Item().Key(), seek) >= 0
			if !thereAlready {
				it.Seek(seek)
			}
			for ; it.ValidForPrefix(flow) && len(found) < end; it.Next() {
				id := keyID(it.Item().Key())
				if err := s.each(ctx, []message.ID{id}, whole(v.read), add); err != nil {
					return fmt.Errorf("read delivery: %w", err)
				}
			}
		}
		return nil
	})
	return found, err
}

// whole returns a function that reads messages with their texts, also if these are their events'.
func whole(read func(message.ID) (record, error)) func(message.ID) (record, error) {
	return func(id message.ID) (record, error) {
		r, err := read(id)
		if err != nil || r.EventID.IsZero() {
			return r, err
		}
		event, err := read(r.EventID)
		r.CopyEventContent(&event.Message)
		return r, err
	}
}

// deliveryOf returns the delivery of a message. now is the store's time.
func deliveryOf(r *record, now message.Instant) *sink.Delivery {
	d := &sink.Delivery{Record: r.Record, Queue: ours}
	if r.expires != message.Never {
		d.ExpiresAt = time.Now().Add(r.expires.Sub(now))
	}
	return d
}

func (s *Store) PromoteDue(
	ctx context.Context, limit int,
) (ready []*sink.Delivery, next time.Duration, err error) {
	err = s.change(ctx, "mark_ready", func(w *writer) error {
		var due []message.ID
		now := s.cfg.Now().Node
		from := timedKey(prefixLater, message.Instant(s.firstDue.Load()), message.ID{})
		due, next = timed(ctx, w.before.txn, from, now, limit)
		return s.each(ctx, due, whole(w.read), func(r *record) error {
			if len(ready) == 0 {
				s.firstDue.Store(int64(r.due))
			}
			state := r.State
			state.HoldReason, state.NextAttemptAt = "", time.Time{}
			if state.Status == message.Scheduled {
				state.Status = message.Queued
			}
			err := w.setState(ctx, r, state, 0)
			ready = append(ready, deliveryOf(r, now))
			return err
		})
	})
	if err != nil {
		return nil, 0, err
	}
	return ready, next, nil
}

func (s *Store) ListExpired(ctx context.Context, limit int) (found []*sink.Delivery, err error) {
	now := s.cfg.Now().Node
	err = s.view(ctx, "list_expired", func(v *snapshot) error {
		ids, _ := timed(ctx, v.txn, []byte{prefixExpires}, now, limit)
		return s.each(ctx, ids, whole(v.read), func(r *record) error {
			found = append(found, deliveryOf(r, now))
			return nil
		})
	})
	return found, err
}

// VisitPending implements sink.Queue. It passes the keys of all deliveries that are due later.
func (s *Store) VisitPending(
	ctx context.Context, account string, visit func([]*sink.Delivery) error,
) error {
	var ids []message.ID
	err := s.view(ctx, "list_pending", func(v *snapshot) error {
		for lane := range message.Priority(message.NumPriorities) {
			ids = append(ids, idsUnder(ctx, v.txn, accountFlows(lane, account, 0))...)
		}
		for key, flow := range s.values(ctx, v.txn, []byte{prefixLater}, nil) {
			if flowOf(flow).Account == account {
				ids = append(ids, keyID(key))
			}
		}
		return nil
	})
	for some := range slices.Chunk(ids, 500) {
		if err != nil {
			break
		}
		var found []*sink.Delivery
		err = s.view(ctx, "list_pending", func(v *snapshot) error {
			return s.each(ctx, some, whole(v.read), func(r *record) error {
				if r.waits() {
					found = append(found, deliveryOf(r, s.cfg.Now().Node))
				}
				return nil
			})
		})
		if len(found) > 0 && err == nil {
			err = visit(found)
		}
	}
	return err
}

func (s *Store) RecordChanges(ctx context.Context, changes []sink.Change) error {
	return s.change(ctx, "record_outcomes", func(w *writer) error {
		for i := range changes {
			c := &changes[i]
			r, err := w.read(c.Record.ID)
			if err = s.legible(err); errors.Is(err, sink.ErrNotFound) {
				continue // retention has deleted it
			}
			if err != nil {
				return err
			}
			merged := r.Merge(c.State)
			state, heard := s.hear(ctx, w, &r.Record, merged)
			due := message.Instant(0)
			if c.RetryDelay > 0 {
				due = s.cfg.Now().Node.Add(c.RetryDelay)
			}
			if state.Status.IsPending() && !merged.Status.IsPending() {
				due = w.revive(&r, state)
			}
			if r.waits() {
				r.moves = c.Record.Destination
			}
			moved := r.moves != "" && r.moves != r.Destination
			if moved || due != r.due || !state.Equivalent(&r.State) {
				err = w.setState(ctx, &r, state, due)
			}
			if err != nil {
				return err
			}
			w.delete(heard...)
		}
		return nil
	})
}

func (s *Store) FindDelivery(
	ctx context.Context, id message.ID,
) (d *sink.Delivery, node uint16, err error) {
	err = s.view(ctx, "find_delivery", func(v *snapshot) error {
		r, err := whole(v.read)(id)
		if err == nil && !r.waits() {
			err = sink.ErrNotFound
		}
		if err == nil {
			d = deliveryOf(&r, s.cfg.Now().Node)
		}
		return err
	})
	return d, s.cfg.Node, err
}

// Backlog implements sink.Queue. It passes the keys of all deliveries.
func (s *Store) Backlog(ctx context.Context) (list []sink.Backlog, err error) {
	counts := map[string]*sink.Backlog{}
	at := func(flow []byte) *sink.Backlog {
		service := sink.ServiceOf(flowOf(flow).Destination)
		if counts[service] == nil {
			node := s.cfg.Node
			counts[service] = &sink.Backlog{Queue: ours, OwnerNode: node, CreatorNode: node, Service: service}
		}
		return counts[service]
	}
	err = s.view(ctx, "count_backlog", func(v *snapshot) error {
		for item := range scan(ctx, v.txn, []byte{prefixReady}, nil) {
			at(item.Key()[:len(item.Key())-idLen]).Ready++
		}
		for _, flow := range s.values(ctx, v.txn, []byte{prefixLater}, nil) {
			at(flow).Deferred++
		}
		return nil
	})
	for _, b := range counts {
		list = append(list, *b)
	}
	return list, err
}

const ours sink.QueueID = 1 // the only queue of an embedded store
