package breaker

import "time"

// Policy is all in which gates differ.
type Policy struct {
	FailureThreshold int           // so many in a row close the gate
	InitialBackoff   time.Duration // before the first try; it doubles with each try that fails
	MaxBackoff       time.Duration // of these waits
}

func (p Policy) backoff(failedProbes int) time.Duration {
	return min(p.InitialBackoff<<min(failedProbes, 20), p.MaxBackoff)
}

type Phase uint8

const (
	PhaseClosed  Phase = iota
	PhaseSuspect       // another node found it closed: a single call shows whether it should be closed here, too
	PhaseOpen
)

// Outcome is what a call says about what is behind a gate.
type Outcome uint8

const (
	Neutral      Outcome = iota // nothing: it was not made, or was canceled
	Success                     // there was an answer
	Failure                     // there was none
	FatalFailure                // there was one that holds for all calls, like a refused login
)

// Breaker lets calls through as long as they are answered. The zero Gate is open.
type Breaker struct {
	Phase               Phase
	Probing             bool      // a single call is under way, and all others wait for it, but not longer than it may take
	BlockedUntil        time.Time // no call begins before, unless the gate is open
	FailedProbes        int       // how many have failed since it closed
	ConsecutiveFailures int       // in a row
	ChangedAt           time.Time // when it last opened or closed; if calls have failed since it opened, when the first one did
	Reason              string    // the reason of the last failure; empty after a success
	Fatal               bool      // the last one was Barred
	LastSuccess         time.Time // when a call last got through

	generation uint64 // how often it has closed or opened: a call that began before says nothing
}

// Permit is the permission for one call.
type Permit struct {
	startedAt  time.Time
	generation uint64
	isProbe    bool // all others wait for it
}

// BlockedFor returns for how long no call may begin.
func (b *Breaker) BlockedFor(now time.Time) time.Duration {
	if b.Phase == PhaseClosed {
		return 0
	}
	return max(b.BlockedUntil.Sub(now), 0)
}

// Allow begins a call that ends within limit. It returns false if none may begin now.
func (b *Breaker) Allow(now time.Time, timeout time.Duration) (permit Permit, ok bool) {
	if b.BlockedFor(now) > 0 {
		return permit, false
	}
	permit = Permit{startedAt: now, generation: b.generation, isProbe: b.Phase != PhaseClosed}
	if permit.isProbe {
		b.Probing, b.BlockedUntil = true, now.Add(timeout)
	}
	return permit, true
}

// Record learns from a call. It returns whether that has closed or opened the gate.
func (b *Breaker) Record(permit Permit, outcome Outcome, reason string, policy Policy, now time.Time) (changed bool) {
	if permit.generation != b.generation {
		return false
	}
	if outcome != Success && permit.startedAt.Before(b.LastSuccess) { // another call got through in the meantime
		outcome = Neutral
	}
	switch outcome {
	case Success:
		return b.recordSuccess(now)
	case Failure, FatalFailure:
		return b.recordFailure(outcome, reason, policy, now)
	}
	if permit.isProbe { // the next call is tried instead
		b.Probing, b.BlockedUntil = false, now
	}
	return false
}

func (b *Breaker) recordSuccess(now time.Time) (recovered bool) {
	recovered = b.Phase == PhaseOpen
	if b.Phase != PhaseClosed {
		b.Reset(now)
	}
	b.LastSuccess, b.ConsecutiveFailures, b.Reason, b.Fatal = now, 0, "", false
	return recovered
}

func (b *Breaker) recordFailure(outcome Outcome, reason string, policy Policy, now time.Time) (tripped bool) {
	b.ConsecutiveFailures++
	if b.ConsecutiveFailures == 1 && b.Phase == PhaseClosed {
		b.ChangedAt = now
	}
	b.Reason, b.Fatal = reason, outcome == FatalFailure
	if b.Phase == PhaseClosed && b.ConsecutiveFailures < policy.FailureThreshold && outcome != FatalFailure {
		return false
	}
	return b.Trip(policy, now)
}

// Trip closes a gate. If it is closed already, a try has failed, and the next one comes later.
// Close returns whether the gate was open.
func (b *Breaker) Trip(policy Policy, now time.Time) (tripped bool) {
	tripped = b.Phase != PhaseOpen
	if tripped {
		b.Phase, b.ChangedAt = PhaseOpen, now
		b.generation++
	} else {
		b.FailedProbes++
	}
	b.Probing, b.BlockedUntil = false, now.Add(policy.backoff(b.FailedProbes))
	return tripped
}

// Reset opens a gate, whatever was found out.
func (b *Breaker) Reset(now time.Time) {
	*b = Breaker{generation: b.generation + 1, ChangedAt: now, LastSuccess: b.LastSuccess}
}

// MarkSuspect has a single call show whether an open gate should be closed.
func (b *Breaker) MarkSuspect(now time.Time) {
	if b.Phase == PhaseClosed {
		b.Phase, b.BlockedUntil = PhaseSuspect, now
	}
}

// ExpediteProbe has the next try begin as soon as now, because there is reason to believe that it will get
// through.
func (b *Breaker) ExpediteProbe(now time.Time) {
	if b.Phase != PhaseClosed && !b.Probing && b.BlockedUntil.After(now) {
		b.BlockedUntil = now
	}
}
