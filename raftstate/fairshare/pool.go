package fairshare

import (
	"context"
	"slices"
	"sync"
)

// Pool is a weighted semaphore that shares its capacity fairly among tenants. It is safe for
// concurrent use. The zero Pool has no capacity; see SetSize.
type Pool struct {
	mu              sync.Mutex // guards the fields below
	size, used      int64
	usageByTenant   map[string]int64     // tenants with no usage are omitted
	waitersByTenant map[string]*waitList // tenants with no waiters are omitted
	waitingTenants  Queue[string]        // the tenants that have waiters
}

// waitList holds one tenant's waiters, in order of arrival.
type waitList struct {
	waiters []*waiter
	entry   Entry[string]
}

type waiter struct {
	requestedAmount int64
	granted         chan struct{} // closed when the amount has been granted
}

// SetSize changes the pool's capacity. Shrinking the pool does not revoke what tenants already
// hold.
func (p *Pool) SetSize(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.size = n
	p.serveWaitersLocked()
}

// TotalInUse returns the total amount that tenants hold.
func (p *Pool) TotalInUse() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.used
}

// IsWaiting reports whether an Acquire call of the tenant is blocked.
func (p *Pool) IsWaiting(tenant string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.waitersByTenant[tenant] != nil
}

// TryAcquire tries to acquire n units for the tenant without blocking, and reports whether it
// succeeded. It fails if the units would take the tenant above its fair share (see IsWithinShare).
// When capacity is released, blocked Acquire calls take precedence over TryAcquire.
func (p *Pool) TryAcquire(tenant string, n int64) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if !p.canAcquireLocked(tenant, n) {
		return false
	}
	p.addUsageLocked(tenant, n)
	return true
}

// Acquire blocks until it has acquired n units of the pool's capacity for the tenant. If ctx is
// canceled first, Acquire returns the context's cause and acquires nothing.
func (p *Pool) Acquire(ctx context.Context, tenant string, n int64) error {
	if p.TryAcquire(tenant, n) {
		return nil
	}
	w := &waiter{requestedAmount: n, granted: make(chan struct{})}
	p.mu.Lock()
	p.addWaiterLocked(tenant, w)
	p.serveWaitersLocked() // capacity may have been released since TryAcquire
	p.mu.Unlock()
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-w.granted: // the grant arrived at the same time as ctx was canceled
		return nil
	default:
	}
	p.removeWaiterLocked(tenant, w)
	p.serveWaitersLocked()
	return context.Cause(ctx)
}

// Release returns n units to the pool. n may be all or part of what the tenant has acquired.
func (p *Pool) Release(tenant string, n int64) {
	if n == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.addUsageLocked(tenant, -n)
	p.serveWaitersLocked()
}

func (p *Pool) canAcquireLocked(tenant string, n int64) bool {
	return IsWithinShare(p.usageByTenant[tenant], n, p.size-p.used)
}

// addUsageLocked adds delta, which may be negative, to the tenant's usage.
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

// serveWaitersLocked serves waiters in queue order. It stops at the first waiter whose request
// would exceed its tenant's fair share.
func (p *Pool) serveWaitersLocked() {
	for {
		tenant, ok := p.waitingTenants.Peek()
		if !ok {
			return
		}
		tenantWaiters := p.waitersByTenant[tenant]
		w := tenantWaiters.waiters[0]
		if !p.canAcquireLocked(tenant, w.requestedAmount) {
			return
		}
		p.addUsageLocked(tenant, w.requestedAmount)
		p.removeWaiterLocked(tenant, w)
		close(w.granted)
		// If the tenant has more waiters, requeue it behind all tenants that currently use the same
		// amount of the pool. Tenants with equal usage thus take turns.
		if tenantWaiters.entry.IsQueued() {
			tenantWaiters.entry.Remove()
			p.waitingTenants.Push(&tenantWaiters.entry, tenant, float64(p.usageByTenant[tenant]))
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
		p.waitingTenants.Push(&list.entry, tenant, float64(p.usageByTenant[tenant]))
	}
	list.waiters = append(list.waiters, w)
}

func (p *Pool) removeWaiterLocked(tenant string, w *waiter) {
	list := p.waitersByTenant[tenant]
	i := slices.Index(list.waiters, w)
	list.waiters = slices.Delete(list.waiters, i, i+1)
	if len(list.waiters) == 0 {
		list.entry.Remove()
		delete(p.waitersByTenant, tenant)
	}
}
