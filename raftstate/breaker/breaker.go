package breaker

import "time"

// Policy configures when a Breaker trips and how long it stays open.
type Policy struct {
	FailureThreshold int           // consecutive failures that trip the breaker
	InitialBackoff   time.Duration // delay before the first probe; doubles with each failed probe
	MaxBackoff       time.Duration // upper bound of the delay between probes
}

func (p Policy) backoff(failedProbes int) time.Duration {
	return min(p.InitialBackoff<<min(failedProbes, 20), p.MaxBackoff)
}

// Phase is the internal state of a Breaker. Half-open is PhaseOpen with ProbeInFlight set.
type Phase uint8

// The phases of a Breaker.
const (
	PhaseClosed Phase = iota // healthy: all requests are allowed
	// PhasePeerTripped means that another node's breaker for the same service has tripped. One
	// probe decides whether this node's breaker trips too.
	PhasePeerTripped
	PhaseOpen // tripped: requests are blocked, except for probes
)

// Outcome classifies the result of a request by what it reveals about the health of the service
// that received the request.
type Outcome uint8

const (
	OutcomeNeutral Outcome = iota // no information: the request was not sent, or was canceled
	OutcomeSuccess                // the service responded
	// The service was unreachable, unavailable or did not respond.
	OutcomeFailure
	// An error that affects all requests, such as a rejected login.
	OutcomeFatalFailure
)

// Breaker is the state machine of one circuit breaker. The zero Breaker is closed, and allows all
// requests. A Breaker is not safe for concurrent use.
type Breaker struct {
	Phase Phase
	// ProbeInFlight is true while a probe is in flight. Other requests are blocked until the probe
	// finishes or times out.
	ProbeInFlight bool
	// BlockedUntil is the earliest time at which the next probe may start. It is ignored while the
	// breaker is closed.
	BlockedUntil        time.Time
	FailedProbes        int // probes that have failed since the breaker tripped
	ConsecutiveFailures int // failures since the last success
	// ChangedAt is when the breaker last opened or closed. There is one exception: if the breaker
	// is closed and has seen failures, ChangedAt is when the latest series of consecutive failures
	// began.
	ChangedAt           time.Time
	Reason              string    // why the last request failed; empty after a success
	LastFailureWasFatal bool      // the last failure was an OutcomeFatalFailure
	LastSuccessAt       time.Time // when a request last succeeded

	// generation is incremented whenever the breaker trips or is reset. The outcome of a request
	// that started in an earlier generation is ignored.
	generation uint64
}

// RequestPermit is the permission for one request. Allow issues it, and the caller passes it to
// Record with the request's outcome.
type RequestPermit struct {
	startedAt  time.Time
	generation uint64
	isProbe    bool // the request is a probe; no other request may start while it is in flight
}

// RemainingBlockTime returns how much longer the breaker blocks requests, or 0 if a request may
// start.
func (b *Breaker) RemainingBlockTime(now time.Time) time.Duration {
	if b.Phase == PhaseClosed {
		return 0
	}
	return max(b.BlockedUntil.Sub(now), 0)
}

// Allow issues a permit for one request, or returns false if the breaker blocks requests. If the
// breaker is open or suspect (another node's breaker has tripped), the permitted request is a
// probe. The breaker then blocks other requests until the probe ends or the given timeout has
// passed.
func (b *Breaker) Allow(now time.Time, timeout time.Duration) (permit RequestPermit, ok bool) {
	if b.RemainingBlockTime(now) > 0 {
		return permit, false
	}
	permit = RequestPermit{startedAt: now, generation: b.generation, isProbe: b.Phase != PhaseClosed}
	if permit.isProbe {
		b.ProbeInFlight, b.BlockedUntil = true, now.Add(timeout)
	}
	return permit, true
}

// Record updates the breaker with the outcome of a request. It reports whether the breaker has
// tripped, or has gone from open to closed, as a result.
func (b *Breaker) Record(
	permit RequestPermit, outcome Outcome, reason string, policy Policy, now time.Time,
) (stateChanged bool) {
	if permit.generation != b.generation {
		return false
	}
	// A failure is ignored if another request has succeeded since this one started.
	if outcome != OutcomeSuccess && permit.startedAt.Before(b.LastSuccessAt) {
		outcome = OutcomeNeutral
	}
	switch outcome {
	case OutcomeSuccess:
		return b.recordSuccess(now)
	case OutcomeFailure, OutcomeFatalFailure:
		return b.recordFailure(outcome, reason, policy, now)
	}
	if permit.isProbe { // the probe was inconclusive, so the next request becomes the probe
		b.ProbeInFlight, b.BlockedUntil = false, now
	}
	return false
}

func (b *Breaker) recordSuccess(now time.Time) (recovered bool) {
	recovered = b.Phase == PhaseOpen
	if b.Phase != PhaseClosed {
		b.Reset(now)
	}
	b.LastSuccessAt, b.ConsecutiveFailures, b.Reason, b.LastFailureWasFatal = now, 0, "", false
	return recovered
}

func (b *Breaker) recordFailure(outcome Outcome, reason string, policy Policy, now time.Time) (tripped bool) {
	b.ConsecutiveFailures++
	if b.ConsecutiveFailures == 1 && b.Phase == PhaseClosed {
		b.ChangedAt = now
	}
	b.Reason, b.LastFailureWasFatal = reason, outcome == OutcomeFatalFailure
	if b.Phase == PhaseClosed && b.ConsecutiveFailures < policy.FailureThreshold && outcome != OutcomeFatalFailure {
		return false
	}
	return b.Trip(policy, now)
}

// Trip opens the breaker. If the breaker is already open, Trip counts a failed probe, doubles the
// backoff and returns false. Otherwise Trip returns true.
func (b *Breaker) Trip(policy Policy, now time.Time) (tripped bool) {
	tripped = b.Phase != PhaseOpen
	if tripped {
		b.Phase, b.ChangedAt = PhaseOpen, now
		b.generation++
	} else {
		b.FailedProbes++
	}
	b.ProbeInFlight, b.BlockedUntil = false, now.Add(policy.backoff(b.FailedProbes))
	return tripped
}

// Reset closes the breaker unconditionally, and clears its failures.
func (b *Breaker) Reset(now time.Time) {
	*b = Breaker{generation: b.generation + 1, ChangedAt: now, LastSuccessAt: b.LastSuccessAt}
}

// MarkSuspect moves a closed breaker to PhasePeerTripped, in which the next request is a probe that
// decides whether the breaker trips. MarkSuspect has no effect on a breaker in any other phase.
func (b *Breaker) MarkSuspect(now time.Time) {
	if b.Phase == PhaseClosed {
		b.Phase, b.BlockedUntil = PhasePeerTripped, now
	}
}

// AllowProbeNow ends the backoff, so that the next probe may start immediately. Call it when there
// is a sign that the service has recovered. It has no effect while a probe is in flight.
func (b *Breaker) AllowProbeNow(now time.Time) {
	if b.Phase != PhaseClosed && !b.ProbeInFlight && b.BlockedUntil.After(now) {
		b.BlockedUntil = now
	}
}
