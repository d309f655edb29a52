package fairshare

import (
	"context"
	"slices"
	"sync"
)

// Pool is what is shared. The zero Pool has nothing; see SetSize.
type Pool struct {
	mu              sync.Mutex // guards what follows
	size, used      int64
	usageByTenant   map[string]int64     // by holder; those with 0 are left out
	waitersByTenant map[string]*waitList // by holder; none is empty
	queue           Queue[string]        // of the holders that wait
}

// waitList has what one holder waits for, in order of arrival.
type waitList struct {
	waiters []*waiter
	entry   Entry[string]
}

type waiter struct {
	amount  int64
	granted chan struct{} // closed once it has what it waits for
}

// SetSize changes how much there is. A holder that has more keeps it.
func (p *Pool) SetSize(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.size = n
	p.grantWaitersLocked()
}

func (p *Pool) Used() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.used
}

// TryAcquire gives n to a holder if it may have that now. What becomes free goes to those who wait
// first.
func (p *Pool) TryAcquire(tenant string, n int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.allowsLocked(tenant, n) {
		return false
	}
	p.addUsageLocked(tenant, n)
	return true
}

// Acquire waits until the holder gets n. If ctx ends before, it returns the cause, and the holder
// gets nothing.
func (p *Pool) Acquire(ctx context.Context, tenant string, n int64) error {
	if p.TryAcquire(tenant, n) {
		return nil
	}
	w := &waiter{amount: n, granted: make(chan struct{})}
	p.mu.Lock()
	p.addWaiterLocked(tenant, w)
	p.grantWaitersLocked() // enough may have become free meanwhile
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
	p.removeWaiterLocked(tenant, w)
	p.grantWaitersLocked()
	return context.Cause(ctx)
}

// Release gives back what a holder was given, or a part of it.
func (p *Pool) Release(tenant string, n int64) {
	if n == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.addUsageLocked(tenant, -n)
	p.grantWaitersLocked()
}

func (p *Pool) allowsLocked(tenant string, n int64) bool {
	return Allows(p.usageByTenant[tenant], n, p.size-p.used)
}

// addUsageLocked notes that a holder has n more, or less if n is negative.
func (p *Pool) addUsageLocked(tenant string, delta int64) {
	if p.usageByTenant == nil {
		p.usageByTenant = map[string]int64{}
	}
	p.used += delta
	usage := p.usageByTenant[tenant] + delta
	if usage > 0 {
		p.usageByTenant[tenant] = usage
	} else {
		delete(p.usageByTenant, tenant)
	}
	if list := p.waitersByTenant[tenant]; list != nil {
		list.entry.SetUsage(float64(usage))
	}
}

// grantWaitersLocked gives those who wait what they may have now.
func (p *Pool) grantWaitersLocked() {
	for {
		tenant, ok := p.queue.Peek()
		if !ok {
			return
		}
		list := p.waitersByTenant[tenant]
		w := list.waiters[0]
		if !p.allowsLocked(tenant, w.amount) {
			return
		}
		p.addUsageLocked(tenant, w.amount)
		p.removeWaiterLocked(tenant, w)
		close(w.granted)
		if list.entry.IsQueued() { // it has had its turn, and goes behind its equals
			list.entry.Remove()
			p.queue.Push(&list.entry, tenant, float64(p.usageByTenant[tenant]))
		}
	}
}

func (p *Pool) addWaiterLocked(tenant string, w *waiter) {
	if p.waitersByTenant == nil {
		p.waitersByTenant = map[string]*waitList{}
	}
	list := p.waitersByTenant[tenant]
	if list == nil {
		list = &waitList{}
		p.waitersByTenant[tenant] = list
		p.queue.Push(&list.entry, tenant, float64(p.usageByTenant[tenant]))
	}
	list.waiters = append(list.waiters, w)
}

func (p *Pool) removeWaiterLocked(tenant string, w *waiter) {
	list := p.waitersByTenant[tenant]
	list.waiters = slices.DeleteFunc(list.waiters, func(other *waiter) bool { return other == w })
	if len(list.waiters) == 0 {
		list.entry.Remove()
		delete(p.waitersByTenant, tenant)
	}
}
