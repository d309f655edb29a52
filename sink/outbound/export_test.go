package outbound

var TrustOnly = trustOnly

// ChargedBytes returns the memory that the pool's limits allow for what it holds.
func (p *ConnectionPool) ChargedBytes() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return (p.count+2*p.totalLingering)*BytesPerConnection + p.totalExcess + p.sessions.size
}

// ChargedBytes returns the memory that the cache's limit allows for its entries.
func (r *Resolver) ChargedBytes() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.cache) * bytesPerCachedHost
}
