package fairshare

import "container/heap"

// Queue is a priority queue of waiting tenants. The tenant with the lowest usage is first; ties are
// broken in order of arrival. The zero Queue is empty. A Queue is not safe for concurrent use.
type Queue[T any] struct {
	entries      entryHeap[T]
	arrivalCount uint64
}

// Entry is a tenant's position in a Queue. The zero Entry is not queued.
type Entry[T any] struct {
	tenant       T
	tenantUsage  float64
	arrivalOrder uint64
	queue        *Queue[T]
	index        int
}

// Push adds a tenant with the given usage to the queue. The caller provides the tenant's entry e,
// which must not be in a queue already.
func (q *Queue[T]) Push(e *Entry[T], tenant T, usage float64) {
	q.arrivalCount++
	*e = Entry[T]{tenant: tenant, tenantUsage: usage, arrivalOrder: q.arrivalCount, queue: q}
	heap.Push(&q.entries, e)
}

// Peek returns the first tenant without removing it, or false if the queue is empty.
func (q *Queue[T]) Peek() (tenant T, ok bool) {
	if len(q.entries) == 0 {
		return tenant, false
	}
	return q.entries[0].tenant, true
}

// Len returns the number of tenants in the queue.
func (q *Queue[T]) Len() int { return len(q.entries) }

// Tenants returns the tenants in the queue, in no particular order.
func (q *Queue[T]) Tenants() []T {
	tenants := make([]T, len(q.entries))
	for i, e := range q.entries {
		tenants[i] = e.tenant
	}
	return tenants
}

// IsQueued reports whether the entry is in a queue.
func (e *Entry[T]) IsQueued() bool { return e.queue != nil }

// SetUsage updates the tenant's usage, which determines the entry's position in the queue. It does
// nothing if the entry is not queued.
func (e *Entry[T]) SetUsage(usage float64) {
	if e.IsQueued() && usage != e.tenantUsage {
		e.tenantUsage = usage
		heap.Fix(&e.queue.entries, e.index)
	}
}

// Remove removes the entry from its queue, if it is in one.
func (e *Entry[T]) Remove() {
	if e.IsQueued() {
		heap.Remove(&e.queue.entries, e.index)
		e.queue = nil
	}
}

// entryHeap implements heap.Interface.
type entryHeap[T any] []*Entry[T]

func (h entryHeap[T]) Len() int { return len(h) }

func (h entryHeap[T]) Less(i, j int) bool {
	if h[i].tenantUsage == h[j].tenantUsage {
		return h[i].arrivalOrder < h[j].arrivalOrder
	}
	return h[i].tenantUsage < h[j].tenantUsage
}

func (h entryHeap[T]) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index = i
	h[j].index = j
}

func (h *entryHeap[T]) Push(x any) {
	e := x.(*Entry[T])
	e.index = len(*h)
	*h = append(*h, e)
}

func (h *entryHeap[T]) Pop() any {
	last := len(*h) - 1
	e := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return e
}
