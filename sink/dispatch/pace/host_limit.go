package pace

import "time"

// HostLimit is how many concurrent requests a server may get for all of its URLs together. It
// keeps requests from queuing at the server until they time out.
//
// A ConcurrencyLimit cannot do that. It needs a baseline, but a host's URLs each take their own
// time, and a host starts with so many requests that they may queue from the beginning.
//
// Instead, each response gives an estimate: the load at which it would have taken the target time,
// if all of its time was due to the load. The limit moves to that estimate in about one round trip.
// It thus does not overshoot at a server that queues, and grows quickly at one that does not. As in
// CoDel (RFC 8289), only a standing queue counts: a slow response lowers nothing if a later request
// has met the target in the meantime.
type HostLimit float64

const (
	// InitialHostLimit is the limit of a host that has not responded yet. A server that handles
	// three requests a second finishes that many before the default timeout.
	InitialHostLimit HostLimit = 32
	minHostLimit     HostLimit = 4
	// maxHostLimitStep lets the limit triple in a round trip.
	maxHostLimitStep = 2
)

// HostResponse describes a successful request.
type HostResponse struct {
	StartedAt         time.Time
	Duration, Timeout time.Duration
	// LoadAtStart and LoadAtEnd count the host's requests in flight, including this one.
	LoadAtStart, LoadAtEnd int
}

// Baseline is what the responses to similar requests have shown. The zero value is ready to use.
type Baseline struct {
	fastest time.Duration
	// onTargetSince is when the latest request started that has met the target time.
	onTargetSince time.Time
}

// Value returns how many requests may be in flight.
func (l HostLimit) Value() int { return int(l) }

// RecordSuccess updates b, and adapts the limit if at least half of it is in use.
func (l *HostLimit) RecordSuccess(r HostResponse, b *Baseline) {
	duration := max(r.Duration, time.Millisecond)
	// If responses are slow even at the lowest limit, the load is not the cause.
	if b.fastest == 0 || duration < b.fastest || *l == minHostLimit {
		b.fastest = duration
	}
	target := b.fastest + (r.Timeout-b.fastest)/3
	headroom := HostLimit(target) / HostLimit(duration)
	if headroom >= 1 && r.StartedAt.After(b.onTargetSince) {
		b.onTargetSince = r.StartedAt
	}
	if 2*max(r.LoadAtStart, r.LoadAtEnd) < l.Value() {
		return
	}
	if headroom < 1 {
		if !b.onTargetSince.After(r.StartedAt) {
			*l = max(*l+headroom-1, minHostLimit)
		}
		return
	}
	estimate := HostLimit(r.LoadAtStart) * headroom
	*l += min(max(estimate / *l - 1, 0), maxHostLimitStep)
}
