package alerting

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/tidwall/btree"

	"forebay/sink"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// memoryStore is the part of a store that a node's deliveries need. It derives the side effects of
// a change with the code that the real stores use. Their own background work would take most of
// the simulation's time.
type memoryStore struct {
	unusedMethods
	ownership sink.QueueOwnership
	format    *compat.Tracker

	mu       sync.Mutex
	hooks    *sink.StoreHooks
	rows     map[message.ID]*row
	ready    map[sink.Subqueue]*rowIndex // by ID; has no empty index
	deferred *rowIndex                   // by dueAt
	expiring *rowIndex                   // all pending rows, by ExpiresAt

	deferredCounts map[sink.Subqueue]int
}

// unusedMethods is nil, so that a call of a method which memoryStore lacks panics.
type unusedMethods interface {
	sink.Store
	sink.Queue
}

type row struct {
	sink.Delivery
	dueAt time.Time // zero if the row is ready
}

type rowIndex = btree.BTreeG[*row]

// newRowIndex returns an index that is ordered by key, and then by ID.
func newRowIndex(key func(*row) time.Time) *rowIndex {
	return btree.NewBTreeG(func(a, b *row) bool {
		return cmp.Or(key(a).Compare(key(b)), a.Record.ID.Compare(b.Record.ID)) < 0
	})
}

func byDueTime(r *row) time.Time { return r.dueAt }

func newMemoryStore() *memoryStore {
	return &memoryStore{
		ownership: sink.QueueOwnership{Queues: []sink.QueueID{0}},
		format:    compat.NewTracker(compat.Supported()),
		rows:      map[message.ID]*row{},
		ready:     map[sink.Subqueue]*rowIndex{},
		deferred:  newRowIndex(byDueTime),
		expiring:  newRowIndex(func(r *row) time.Time { return r.ExpiresAt }),

		deferredCounts: map[sink.Subqueue]int{},
	}
}

func (s *memoryStore) setHooks(hooks *sink.StoreHooks) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hooks = hooks
}

func (s *memoryStore) newEffects() *sink.SideEffects {
	s.mu.Lock()
	defer s.mu.Unlock()
	return &sink.SideEffects{Hooks: s.hooks, Format: s.format}
}

func (s *memoryStore) enqueueLocked(r *row, delay time.Duration) {
	s.expiring.Set(r)
	if delay > 0 {
		r.dueAt = time.Now().Add(delay)
		s.deferred.Set(r)
		s.deferredCounts[r.Subqueue()]++
		return
	}
	if s.ready[r.Subqueue()] == nil {
		s.ready[r.Subqueue()] = newRowIndex(byDueTime)
	}
	r.dueAt = time.Time{}
	s.ready[r.Subqueue()].Set(r)
}

func (s *memoryStore) dequeueLocked(r *row) {
	s.expiring.Delete(r)
	if _, wasDeferred := s.deferred.Delete(r); wasDeferred {
		s.deferredCounts[r.Subqueue()]--
	}
	if subqueue := s.ready[r.Subqueue()]; subqueue != nil {
		subqueue.Delete(r)
		if subqueue.Len() == 0 {
			delete(s.ready, r.Subqueue())
		}
	}
}

// insert stores a queued message and its fallback message, if any. Both must have a TTL.
func (s *memoryStore) insert(record *message.Record) {
	effects := s.newEffects()
	defer effects.CallHooks(effects.Hooks.Listener.BeginDeliveryHandoff())
	fallbacks := effects.CollectFromChange(record, &message.State{Status: message.Accepted}, nodeID)
	record.Fallback = nil
	effects.AddDelivery(record, 0)
	for i := range fallbacks {
		effects.AddDelivery(&fallbacks[i], 0)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, d := range effects.Deliveries {
		s.rows[d.Record.ID] = &row{Delivery: *d}
		s.enqueueLocked(s.rows[d.Record.ID], d.Record.RemainingDelay())
	}
}

// applyReport applies a delivery report to a message that has been sent.
func (s *memoryStore) applyReport(id message.ID, report message.State) {
	if report.Error != nil {
		report.FailedAt = time.Now()
	}
	_ = s.RecordChanges(context.Background(), []sink.DeliveryChange{
		{Delivery: &sink.Delivery{Record: message.Record{ID: id}}, State: report}})
}

func (s *memoryStore) stateOf(id message.ID) message.State {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rows[id].Record.State
}

func (s *memoryStore) Health() sink.Health             { return sink.Health{Up: true} }
func (s *memoryStore) Ownership() *sink.QueueOwnership { return &s.ownership }

func (s *memoryStore) RecordChanges(_ context.Context, changes []sink.DeliveryChange) error {
	effects := s.newEffects()
	defer effects.CallHooks(nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range changes {
		r := s.rows[c.Record.ID]
		s.dequeueLocked(r)
		before := r.Record.State
		r.Record.State = before.Merge(c.State)
		r.Record.Destination = cmp.Or(c.Record.Destination, r.Record.Destination)
		if r.Record.Status.IsPending() {
			s.enqueueLocked(r, c.RetryDelay)
		}
		effects.CollectFromChange(new(r.Record), &before, nodeID)
	}
	s.applyFallbackChangesLocked(effects)
	return nil
}

func (s *memoryStore) applyFallbackChangesLocked(effects *sink.SideEffects) {
	for _, change := range effects.FallbackChanges {
		f := s.rows[change.First.ID.FallbackID()]
		state, hasChanged := change.NextState(f.Record.State)
		if !hasChanged {
			continue
		}
		s.dequeueLocked(f)
		if f.Record.State = state; state.Status.IsPending() {
			s.enqueueLocked(f, time.Millisecond)
			effects.OwnersToWake = []uint16{nodeID}
		}
	}
}

func compareSubqueues(a, b sink.Subqueue) int {
	return cmp.Or(cmp.Compare(a.Account, b.Account), cmp.Compare(a.Destination, b.Destination),
		cmp.Compare(strconv.FormatBool(a.IsRetry), strconv.FormatBool(b.IsRetry)))
}

func (s *memoryStore) ScanSubqueues(
	_ context.Context, after sink.Subqueue, limit int,
) ([]sink.Subqueue, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	found := slices.DeleteFunc(slices.Collect(maps.Keys(s.ready)), func(q sink.Subqueue) bool {
		return q.Priority != after.Priority || compareSubqueues(q, after) <= 0
	})
	slices.SortFunc(found, compareSubqueues)
	return found[:min(len(found), limit)], nil
}

func (s *memoryStore) ReadSubqueues(
	_ context.Context, cursors []sink.SubqueueCursor, _ int,
) (found []*sink.Delivery, isCut bool, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range cursors {
		if s.ready[c.Subqueue] == nil {
			continue
		}
		end := len(found) + c.Limit
		s.ready[c.Subqueue].Scan(func(r *row) bool {
			if r.Record.ID.Compare(c.After) > 0 {
				found = append(found, new(r.Delivery))
			}
			return len(found) < end
		})
	}
	return found, false, nil
}

func (s *memoryStore) MarkDueDeliveriesReady(
	_ context.Context, limit int,
) (ready []*sink.Delivery, nextDue time.Duration, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for r, ok := s.deferred.Min(); ok; r, ok = s.deferred.Min() {
		if wait := time.Until(r.dueAt); wait > 0 || len(ready) == limit {
			return ready, max(wait, 0), nil
		}
		s.dequeueLocked(r)
		r.Record.State = r.Record.AsOf(time.Now())
		s.enqueueLocked(r, 0)
		ready = append(ready, new(r.Delivery))
	}
	return ready, -1, nil
}

func (s *memoryStore) ListExpired(
	_ context.Context, limit int, except ...message.ID,
) (expired []*sink.Delivery, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expiring.Scan(func(r *row) bool {
		hasExpired := !r.ExpiresAt.After(time.Now())
		if hasExpired && !slices.Contains(except, r.Record.ID) {
			expired = append(expired, new(r.Delivery))
		}
		return hasExpired && len(expired) < limit
	})
	return expired, nil
}

func (s *memoryStore) FindOwnedDeliveries(
	_ context.Context, ids []message.ID,
) (found []*sink.Delivery, rest []message.ID, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, id := range ids {
		if r := s.rows[id]; r.Record.Status.IsPending() {
			found = append(found, new(r.Delivery))
		}
	}
	return found, nil, nil
}

func (s *memoryStore) Backlog(context.Context) (backlogs []sink.Backlog, sampled bool, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	add := func(q sink.Subqueue, ready, deferred int) {
		backlogs = append(backlogs, sink.Backlog{OwnerNode: nodeID, CreatorNode: nodeID,
			Account: q.Account, Service: sink.ParseRoute(q.Destination).Service,
			Priority: q.Priority, HasRetries: q.IsRetry, ReadyCount: ready, DeferredCount: deferred})
	}
	for q, rows := range s.ready {
		add(q, rows.Len(), 0)
	}
	for q, count := range s.deferredCounts {
		if count > 0 {
			add(q, 0, count)
		}
	}
	return backlogs, false, nil
}
