package fairshare

import "container/heap"

// Queue has those who wait for their turn. The one that has least is next; of equals, the one that
// joined first. The zero Line is empty. It has no lock.
type Queue[T any] struct {
	entries  entryHeap[T]
	arrivals uint64
}

// Entry is a holder's place in a Line. The zero Place is in none.
type Entry[T any] struct {
	tenant       T
	usage        float64
	arrivalOrder uint64
	queue        *Queue[T]
	index        int
}

// Push puts a holder into the line. p must be in none.
func (q *Queue[T]) Push(e *Entry[T], tenant T, usage float64) {
	q.arrivals++
	*e = Entry[T]{tenant: tenant, usage: usage, arrivalOrder: q.arrivals, queue: q}
	heap.Push(&q.entries, e)
}

// Peek returns whose turn it is, or false if nobody waits. The holder stays in the line.
func (q *Queue[T]) Peek() (tenant T, ok bool) {
	if len(q.entries) == 0 {
		return tenant, false
	}
	return q.entries[0].tenant, true
}

// IsQueued reports whether the place is in a line.
func (e *Entry[T]) IsQueued() bool { return e.queue != nil }

// SetUsage notes how much the holder has now, if it waits.
func (e *Entry[T]) SetUsage(usage float64) {
	if e.IsQueued() && usage != e.usage {
		e.usage = usage
		heap.Fix(&e.queue.entries, e.index)
	}
}

// Remove takes the place out of its line, if it is in one.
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
	if h[i].usage == h[j].usage {
		return h[i].arrivalOrder < h[j].arrivalOrder
	}
	return h[i].usage < h[j].usage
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
