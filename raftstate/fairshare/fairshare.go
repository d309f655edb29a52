package fairshare

import (
	"context"
	"net/netip"
	"slices"
	"sync"
)

// Allows reports whether a holder may get more: only if it then has no more than was free. (These
// are the dynamic thresholds of A. Choudhury and E. Hahne, 1998.) So a single holder gets half, two
// get a third each, and something is always left for those who have less: only a holder that has
// nothing gets the last place.
func Allows[N int | int64](has, more, free N) bool { return has+more <= free }

// Pool is what is shared. The zero Pool has nothing; see SetSize.
type Pool struct {
	mu         sync.Mutex // guards what follows
	size, used int64
	held       map[string]int64  // by holder; those with 0 are left out
	waiting    map[string]*queue // by holder; none is empty
	line       Line[string]      // of the holders that wait
}

// queue has what one holder waits for, in order of arrival.
type queue struct {
	waiters []*waiter
	place   Place[string]
}

type waiter struct {
	n       int64
	granted chan struct{} // closed once it has what it waits for
}

// SetSize changes how much there is. A holder that has more keeps it.
func (p *Pool) SetSize(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.size = n
	p.grantLocked()
}

func (p *Pool) Used() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.used
}

// TryAcquire gives n to a holder if it may have that now. What becomes free goes to those who wait
// first.
func (p *Pool) TryAcquire(holder string, n int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.allowsLocked(holder, n) {
		return false
	}
	p.countLocked(holder, n)
	return true
}

// Acquire waits until the holder gets n. If ctx ends before, it returns the cause, and the holder
// gets nothing.
func (p *Pool) Acquire(ctx context.Context, holder string, n int64) error {
	if p.TryAcquire(holder, n) {
		return nil
	}
	w := &waiter{n: n, granted: make(chan struct{})}
	p.mu.Lock()
	p.addLocked(holder, w)
	p.grantLocked() // enough may have become free meanwhile
	p.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-w.granted: // just now
		return nil
	default:
	}
	p.removeLocked(holder, w)
	p.grantLocked()
	return context.Cause(ctx)
}

// Release gives back what a holder was given, or a part of it.
func (p *Pool) Release(holder string, n int64) {
	if n == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.countLocked(holder, -n)
	p.grantLocked()
}

func (p *Pool) allowsLocked(holder string, n int64) bool {
	return Allows(p.held[holder], n, p.size-p.used)
}

// countLocked notes that a holder has n more, or less if n is negative.
func (p *Pool) countLocked(holder string, n int64) {
	if p.held == nil {
		p.held = map[string]int64{}
	}
	p.used += n
	has := p.held[holder] + n
	if has > 0 {
		p.held[holder] = has
	} else {
		delete(p.held, holder)
	}
	if q := p.waiting[holder]; q != nil {
		q.place.Set(float64(has))
	}
}

// grantLocked gives those who wait what they may have now.
func (p *Pool) grantLocked() {
	for {
		holder, ok := p.line.Next()
		if !ok {
			return
		}
		q := p.waiting[holder]
		w := q.waiters[0]
		if !p.allowsLocked(holder, w.n) {
			return
		}
		p.countLocked(holder, w.n)
		p.removeLocked(holder, w)
		close(w.granted)
		if q.place.Waits() { // it has had its turn, and goes behind its equals
			q.place.Leave()
			p.line.Join(&q.place, holder, float64(p.held[holder]))
		}
	}
}

func (p *Pool) addLocked(holder string, w *waiter) {
	if p.waiting == nil {
		p.waiting = map[string]*queue{}
	}
	q := p.waiting[holder]
	if q == nil {
		q = &queue{}
		p.waiting[holder] = q
		p.line.Join(&q.place, holder, float64(p.held[holder]))
	}
	q.waiters = append(q.waiters, w)
}

func (p *Pool) removeLocked(holder string, w *waiter) {
	q := p.waiting[holder]
	q.waiters = slices.DeleteFunc(q.waiters, func(other *waiter) bool { return other == w })
	if len(q.waiters) == 0 {
		q.place.Leave()
		delete(p.waiting, holder)
	}
}

const siteBits = 64 // how many bits of an IPv6 address identify a site: RFC 6177

// Site returns the holder for a client of which only the address is known. The whole IPv6 network
// of a site is one holder.
func Site(at netip.Addr) netip.Addr {
	at = at.Unmap().WithZone("")
	if !at.Is6() {
		return at
	}
	site, _ := at.Prefix(siteBits) // an IPv6 address has that many bits
	return site.Addr()
}
