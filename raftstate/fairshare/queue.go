package fairshare

import "container/heap"

// Line has those who wait for their turn. The one that has least is next; of equals, the one that
// joined first. The zero Line is empty. It has no lock.
type Line[T any] struct {
	places   places[T]
	arrivals uint64
}

// Place is a holder's place in a Line. The zero Place is in none.
type Place[T any] struct {
	holder  T
	has     float64
	arrival uint64
	line    *Line[T]
	index   int
}

// Join puts a holder into the line. p must be in none.
func (l *Line[T]) Join(p *Place[T], holder T, has float64) {
	l.arrivals++
	*p = Place[T]{holder: holder, has: has, arrival: l.arrivals, line: l}
	heap.Push(&l.places, p)
}

// Next returns whose turn it is, or false if nobody waits. The holder stays in the line.
func (l *Line[T]) Next() (holder T, ok bool) {
	if len(l.places) == 0 {
		return holder, false
	}
	return l.places[0].holder, true
}

// Waits reports whether the place is in a line.
func (p *Place[T]) Waits() bool { return p.line != nil }

// Set notes how much the holder has now, if it waits.
func (p *Place[T]) Set(has float64) {
	if p.Waits() && has != p.has {
		p.has = has
		heap.Fix(&p.line.places, p.index)
	}
}

// Leave takes the place out of its line, if it is in one.
func (p *Place[T]) Leave() {
	if p.Waits() {
		heap.Remove(&p.line.places, p.index)
		p.line = nil
	}
}

// places implements heap.Interface.
type places[T any] []*Place[T]

func (h places[T]) Len() int { return len(h) }

func (h places[T]) Less(i, j int) bool {
	if h[i].has == h[j].has {
		return h[i].arrival < h[j].arrival
	}
	return h[i].has < h[j].has
}

func (h places[T]) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index = i
	h[j].index = j
}

func (h *places[T]) Push(x any) {
	p := x.(*Place[T])
	p.index = len(*h)
	*h = append(*h, p)
}

func (h *places[T]) Pop() any {
	last := len(*h) - 1
	p := (*h)[last]
	(*h)[last] = nil
	*h = (*h)[:last]
	return p
}
