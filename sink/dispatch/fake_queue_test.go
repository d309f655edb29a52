package dispatch_test

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"strconv"
	"sync"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// fakeStore is an in-memory table of deliveries that several simulated processes share.
type fakeStore struct {
	mu           sync.Mutex
	rows         map[message.ID]*deliveryRow
	deferredRows map[*deliveryRow]bool // the rows that are not ready
	// subqueues maps each delivery subqueue to its ready rows, sorted by ID. Rows are deleted
	// lazily: a deleted row stays in its slice until it reaches the front.
	subqueues       map[sink.Subqueue][]*deliveryRow
	states          map[message.ID]message.State
	ownersByQueue   map[sink.QueueID]*fakeQueue
	sortedSubqueues []sink.Subqueue // caches the sorted keys of the "subqueues" field; nil if out of date
	lastSeq         uint64
	readCount       int        // calls of ReadSubqueues and ScanSubqueues
	rowRemoved      *sync.Cond // signaled when a row is removed
}

type deliveryRow struct {
	delivery *sink.Delivery
	dueAt    time.Time
	ready    bool
	deleted  bool
}

// fakeQueue is one process's view of a fakeStore. It implements sink.Queue, with fault injection.
type fakeQueue struct {
	*fakeStore
	node           uint16
	ownership      *sink.QueueOwnership
	hooks          sinktest.Listener
	anomalyWatcher *anomalytest.LogWatcher // watches the log of the dispatcher that uses this queue; may be nil

	isDown                bool          // every call fails and changes nothing
	commitResponsesToDrop int           // how many RecordChanges calls will commit but return an error
	latency               time.Duration // added to every call
	ownershipCallCount    int

	lastDueGroup, lastExpiredGroup string
}

func newFakeStore() *fakeStore {
	s := &fakeStore{rows: map[message.ID]*deliveryRow{}, subqueues: map[sink.Subqueue][]*deliveryRow{},
		states: map[message.ID]message.State{}, ownersByQueue: map[sink.QueueID]*fakeQueue{}}
	s.deferredRows = map[*deliveryRow]bool{}
	s.rowRemoved = sync.NewCond(&s.mu)
	return s
}

// queueForNewProcess simulates a new process that takes over the given delivery queues. It returns
// that process's sink.Queue.
func (s *fakeStore) queueForNewProcess(node uint16, queues ...sink.QueueID) *fakeQueue {
	q := &fakeQueue{fakeStore: s, node: node, ownership: &sink.QueueOwnership{}}
	q.takeOverQueues(queues...)
	return q
}

// takeOverQueues moves the given queues from their current owners to this process.
func (q *fakeQueue) takeOverQueues(queues ...sink.QueueID) {
	q.mu.Lock()
	var previousOwners []*fakeQueue
	for _, id := range queues {
		if owner := q.ownersByQueue[id]; owner != nil && owner != q {
			ownership := *owner.ownership
			ownership.Queues = slices.DeleteFunc(slices.Clone(ownership.Queues), func(other sink.QueueID) bool {
				return other == id
			})
			owner.ownership = &ownership
			previousOwners = append(previousOwners, owner)
		}
		q.ownersByQueue[id] = q
	}
	ownership := *q.ownership
	ownership.Queues = append(slices.Clone(ownership.Queues), queues...)
	q.ownership = &ownership
	q.mu.Unlock()
	for _, q := range append(previousOwners, q) {
		q.notifyOwnershipChange()
	}
}

// updateOwnership modifies this process's QueueOwnership and notifies its dispatcher.
func (q *fakeQueue) updateOwnership(change func(*sink.QueueOwnership)) {
	q.mu.Lock()
	ownership := *q.ownership
	change(&ownership)
	q.ownership = &ownership
	q.mu.Unlock()
	q.notifyOwnershipChange()
}

func (q *fakeQueue) notifyOwnershipChange() {
	q.hooks.RequestRescan()
}

func (q *fakeQueue) Ownership() *sink.QueueOwnership {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.ownershipCallCount++
	return q.ownership
}

func (q *fakeQueue) simulateRoundTrip(ctx context.Context) error {
	q.mu.Lock()
	latency, down := q.latency, q.isDown
	q.mu.Unlock()
	if latency > 0 {
		select {
		case <-ctx.Done():
			return &sink.UnavailableError{Err: ctx.Err()}
		case <-time.After(latency):
		}
	}
	if down {
		return &sink.UnavailableError{Err: errors.New("no route to the store")}
	}
	return nil
}

func (q *fakeQueue) setDown(down bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.isDown = down
}

func (s *fakeStore) markRowReady(row *deliveryRow) {
	row.ready = true
	delete(s.deferredRows, row)
	key := row.delivery.Subqueue()
	rows, subqueueExists := s.subqueues[key]
	if !subqueueExists {
		s.sortedSubqueues = nil
	}
	index, _ := slices.BinarySearchFunc(rows, row, func(a, b *deliveryRow) int {
		return a.delivery.Record.ID.Compare(b.delivery.Record.ID)
	})
	s.subqueues[key] = slices.Insert(rows, index, row)
}

func (s *fakeStore) copyDelivery(row *deliveryRow) *sink.Delivery {
	d := *row.delivery
	d.Attempt = 0
	return &d
}

// insert stores messages as Store.Insert does. If handOff is true, insert hands the
// deliveries that are ready to send directly to the dispatcher. Otherwise the dispatcher must find
// them by scanning the store. The dispatcher reports deliveries found that way as missed, so insert
// tells the test to tolerate that report.
func (q *fakeQueue) insert(handOff bool, records ...message.Record) {
	finishHandoff := func([]*sink.Delivery) {}
	if handOff && q.hooks.Handoff != nil {
		finishHandoff = q.hooks.Handoff()
	}
	if !handOff && q.anomalyWatcher != nil {
		q.anomalyWatcher.AllowAnomalies(anomaly.MissedReadyDeliveryCheck)
	}
	q.mu.Lock()
	var ready []*sink.Delivery
	nextDue := time.Duration(-1)
	for _, record := range records {
		if record.ID.IsZero() {
			q.lastSeq++
			record.ID = message.NewID(uint64(time.Now().UnixMilli()), uint16(q.lastSeq&4095), q.node,
				record.Priority, q.lastSeq)
		}
		if record.Status == 0 {
			record.Status = message.Queued
		}
		row := &deliveryRow{delivery: &sink.Delivery{Record: record, Queue: q.ownership.Queues[0]}}
		if record.TTL > 0 {
			row.delivery.ExpiresAt = time.Now().Add(record.TTL)
		}
		q.rows[record.ID], q.states[record.ID] = row, record.State
		if wait := time.Until(record.SendAt); !record.SendAt.IsZero() && wait > 0 {
			row.dueAt, q.deferredRows[row] = record.SendAt, true
			if nextDue < 0 || wait < nextDue {
				nextDue = wait
			}
			continue
		}
		q.markRowReady(row)
		ready = append(ready, q.copyDelivery(row))
	}
	q.mu.Unlock()
	finishHandoff(ready)
	if nextDue >= 0 && q.hooks.Due != nil {
		q.hooks.Due(nextDue)
	}
}

func (s *fakeStore) readAfter(key sink.Subqueue, id message.ID, limit int) (found []*sink.Delivery) {
	rows := s.subqueues[key]
	index, exact := slices.BinarySearchFunc(rows, id, func(row *deliveryRow, id message.ID) int {
		return row.delivery.Record.ID.Compare(id)
	})
	if exact {
		index++
	}
	for ; index < len(rows) && len(found) < limit; index++ {
		if !rows[index].deleted {
			found = append(found, s.copyDelivery(rows[index]))
		}
	}
	return found
}

func (q *fakeQueue) ScanSubqueues(
	ctx context.Context, after sink.Subqueue, limit int,
) (subqueues []sink.Subqueue, err error) {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return nil, err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.readCount++
	byName := func(a, b sink.Subqueue) int {
		return cmp.Or(cmp.Compare(a.Queue, b.Queue), cmp.Compare(a.Priority, b.Priority),
			cmp.Compare(a.Account, b.Account), cmp.Compare(a.Destination, b.Destination),
			firstAttemptsFirstSortKey(a)-firstAttemptsFirstSortKey(b))
	}
	if q.sortedSubqueues == nil {
		for key := range q.subqueues {
			q.sortedSubqueues = append(q.sortedSubqueues, key)
		}
		slices.SortFunc(q.sortedSubqueues, byName)
	}
	index, foundExactly := slices.BinarySearchFunc(q.sortedSubqueues, after, byName)
	if foundExactly {
		index++
	}
	for ; index < len(q.sortedSubqueues) && len(subqueues) < limit && q.sortedSubqueues[index].Queue == after.Queue &&
		q.sortedSubqueues[index].Priority == after.Priority; index++ {
		if len(q.readAfter(q.sortedSubqueues[index], message.ID{}, 1)) > 0 {
			subqueues = append(subqueues, q.sortedSubqueues[index])
		}
	}
	return subqueues, nil
}

func (q *fakeQueue) ReadSubqueues(
	ctx context.Context, cursors []sink.SubqueueCursor, maxBytes int,
) (found []*sink.Delivery, isCut bool, err error) {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return nil, false, err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.readCount++
	for _, c := range cursors {
		for _, d := range q.readAfter(c.Subqueue, c.After, c.Limit) {
			if maxBytes <= 0 {
				return found, true, nil
			}
			found = append(found, d)
			maxBytes -= d.Record.EncodedSizeHint()
		}
	}
	return found, false, nil
}

func (q *fakeQueue) MarkDueDeliveriesReady(
	ctx context.Context, limit int,
) (ready []*sink.Delivery, untilNextDue time.Duration, err error) {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return nil, 0, err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	untilNextDue = -1
	var due []*deliveryRow
	for row := range q.deferredRows {
		untilDue := time.Until(row.dueAt)
		switch {
		case q.ownersByQueue[row.delivery.Queue] != q:
		case untilDue <= 0:
			due = append(due, row)
		case untilNextDue < 0 || untilDue < untilNextDue:
			untilNextDue = untilDue
		}
	}
	if len(due) > limit {
		untilNextDue = 0
	}
	for _, row := range shareBatch(due, limit, &q.lastDueGroup) {
		row.delivery.Record.State = row.delivery.Record.State.AsOf(time.Now())
		q.markRowReady(row)
		ready = append(ready, q.copyDelivery(row))
	}
	return ready, untilNextDue, nil
}

// shareBatch returns up to limit rows.
func shareBatch(rows []*deliveryRow, limit int, lastServed *string) []*deliveryRow {
	if len(rows) <= limit {
		return rows
	}
	groupOf := func(row *deliveryRow) string {
		r := &row.delivery.Record
		return r.Priority.String() + strconv.FormatBool(r.HasAttempts()) + r.Account
	}
	rows = sink.RoundRobin(rows, groupOf, *lastServed)[:limit]
	*lastServed = groupOf(rows[limit-1])
	return rows
}

func (q *fakeQueue) ListExpired(
	ctx context.Context, limit int, except ...message.ID,
) (deliveries []*sink.Delivery, err error) {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return nil, err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	var expired []*deliveryRow
	now := time.Now()
	for _, row := range q.rows {
		if at := row.delivery.ExpiresAt; !at.IsZero() && !now.Before(at) && q.ownersByQueue[row.delivery.Queue] == q &&
			!slices.Contains(except, row.delivery.Record.ID) {
			expired = append(expired, row)
		}
	}
	slices.SortFunc(expired, func(a, b *deliveryRow) int { return a.delivery.ExpiresAt.Compare(b.delivery.ExpiresAt) })
	for _, row := range shareBatch(expired, limit, &q.lastExpiredGroup) {
		deliveries = append(deliveries, q.copyEnvelope(row))
	}
	return deliveries, nil
}

func (q *fakeQueue) VisitPending(
	ctx context.Context, filter sink.PendingFilter, visit func([]*sink.Delivery) error,
) error {
	for _, ready := range []bool{false, true} {
		if ready && filter.DeferredOnly {
			break
		}
		found, err := q.findOwned(ctx, func(row *deliveryRow) bool {
			return row.ready == ready && filter.MatchesAccountAndDestination(&row.delivery.Record)
		})
		if err != nil {
			return err
		}
		for batch := range slices.Chunk(found, sink.PendingBatchSize) {
			if err := visit(batch); err != nil {
				return err
			}
		}
	}
	return nil
}

func (q *fakeQueue) FindOwnedDeliveries(
	ctx context.Context, ids []message.ID,
) ([]*sink.Delivery, []message.ID, error) {
	found, err := q.findOwned(ctx, func(row *deliveryRow) bool {
		return slices.Contains(ids, row.delivery.Record.ID)
	})
	return found, nil, err
}

func (q *fakeQueue) findOwned(ctx context.Context, match func(*deliveryRow) bool) (found []*sink.Delivery, _ error) {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return nil, err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, row := range q.rows {
		if q.ownersByQueue[row.delivery.Queue] == q && match(row) {
			found = append(found, q.copyEnvelope(row))
		}
	}
	return found, nil
}

func (q *fakeQueue) copyEnvelope(row *deliveryRow) *sink.Delivery {
	d := q.copyDelivery(row)
	d.Record = d.Record.Envelope()
	return d
}

func (q *fakeQueue) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	for _, c := range changes {
		id := c.Record.ID
		q.states[id] = q.states[id].Merge(c.State)
		row := q.rows[id]
		if row == nil {
			continue
		}
		if !c.State.Status.IsPending() {
			q.removeRow(row)
			continue
		}
		state := q.states[id]
		if q.ownersByQueue[row.delivery.Queue] != q {
			row.delivery.Record.State = state
			continue
		}
		updatedDelivery := *row.delivery
		updatedDelivery.Record.State = state
		if destination := c.Record.Destination; destination != "" {
			updatedDelivery.Record.Destination = destination
		}
		if c.RetryDelay == 0 && row.ready && updatedDelivery.Subqueue() == row.delivery.Subqueue() {
			row.delivery.Record.State = state
			continue
		}
		q.removeRow(row)
		row = &deliveryRow{delivery: &updatedDelivery}
		q.rows[id] = row
		if c.RetryDelay > 0 {
			row.dueAt, q.deferredRows[row] = time.Now().Add(c.RetryDelay), true
		} else {
			q.markRowReady(row)
		}
	}
	if q.commitResponsesToDrop > 0 {
		q.commitResponsesToDrop--
		return &sink.UnavailableError{Err: errors.New("the commit response was lost"), OutcomeUnknown: true}
	}
	return nil
}

func (s *fakeStore) removeRow(row *deliveryRow) {
	s.rowRemoved.Broadcast()
	delete(s.rows, row.delivery.Record.ID)
	delete(s.deferredRows, row)
	row.deleted = true
	key := row.delivery.Subqueue()
	rows := s.subqueues[key]
	for len(rows) > 0 && rows[0].deleted {
		rows = rows[1:]
	}
	s.subqueues[key] = rows
}

func (q *fakeQueue) findDelivery(ctx context.Context, id message.ID) (*sink.Delivery, error) {
	if err := q.simulateRoundTrip(ctx); err != nil {
		return nil, err
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	row := q.rows[id]
	if row == nil {
		return nil, sink.ErrNotFound
	}
	return q.copyEnvelope(row), nil
}

func (q *fakeQueue) FindQueueOwner(context.Context, message.ID) (uint16, error) {
	return 0, errors.ErrUnsupported // the dispatcher never asks
}

func (q *fakeQueue) Backlog(context.Context) ([]sink.Backlog, bool, error) { return nil, false, nil }

// pendingCount returns the number of deliveries that remain to be sent.
func (s *fakeStore) pendingCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.rows)
}

// waitForPending blocks until at most n deliveries remain.
func (s *fakeStore) waitForPending(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for len(s.rows) > n {
		s.rowRemoved.Wait()
	}
}

// readsSinceLastCall returns the number of reads since the previous call.
func (s *fakeStore) readsSinceLastCall() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer func() { s.readCount = 0 }()
	return s.readCount
}

// countByStatus returns the number of messages in each status.
func (s *fakeStore) countByStatus() map[message.Status]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := map[message.Status]int{}
	for _, s := range s.states {
		n[s.Status]++
	}
	return n
}

func (s *fakeStore) state(id message.ID) message.State {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.states[id]
}

// soleMessageState returns the state of the store's only message.
func (s *fakeStore) soleMessageState() (state message.State) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, state = range s.states {
	}
	return state
}

// firstAttemptsFirstSortKey returns the sort key that puts first attempts before retries.
func firstAttemptsFirstSortKey(f sink.Subqueue) int {
	if f.IsRetry {
		return 1
	}
	return 0
}
