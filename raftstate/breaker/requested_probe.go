package breaker

import "time"

const (
	// requestedProbeInterval is the least time between the probes that one account causes at one
	// service, on one node.
	requestedProbeInterval = time.Second
	// requestedProbeTTL is how long a request for a probe waits for a message to probe with.
	requestedProbeTTL = 10 * time.Second
)

// requestedProbes is the state of the probes that one account asks for.
//
// Such a probe uses the account's own message. Its success closes the breaker. Its failure changes
// nothing and is not replicated, so that no account can delay the regular probes.
type requestedProbes struct {
	wantedUntil   time.Time // zero once the probe has started
	lastStartedAt time.Time
}

// Caller says on whose behalf a request is made.
type Caller struct {
	Account string
	// IsTest marks a request that the account makes to find out whether the service works. It needs
	// no call of RequestProbe, and its failure never counts against the service.
	IsTest bool
}

// RequestProbe lets the account's next request to the named service pass the open breaker, unless
// an operator has forced it open. The callback passed to Subscribe is not called.
func (reg *Registry) RequestProbe(name, account string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if s := reg.services[name]; s != nil && s.Phase != PhaseClosed {
		s.setRequestedProbes(account, requestedProbes{
			wantedUntil:   time.Now().Add(requestedProbeTTL),
			lastStartedAt: s.requestedProbes[account].lastStartedAt,
		})
	}
}

func (s *serviceBreaker) setRequestedProbes(account string, p requestedProbes) {
	if s.requestedProbes == nil {
		s.requestedProbes = map[string]requestedProbes{}
	}
	s.requestedProbes[account] = p
}

// timeUntilRequestedProbe returns how long the caller's probe must wait. isWanted is false if the
// breaker is closed, or the caller has asked for no probe.
func (s *serviceBreaker) timeUntilRequestedProbe(
	caller Caller, now time.Time,
) (wait time.Duration, isWanted bool) {
	p := s.requestedProbes[caller.Account]
	wait = max(p.lastStartedAt.Add(requestedProbeInterval).Sub(now), 0)
	return wait, s.Phase != PhaseClosed && (caller.IsTest || now.Before(p.wantedUntil))
}

// startRequestedProbe reports whether the caller's request may start as a requested probe.
func (s *serviceBreaker) startRequestedProbe(caller Caller, now time.Time) bool {
	wait, isWanted := s.timeUntilRequestedProbe(caller, now)
	if !isWanted || wait > 0 {
		return false
	}
	s.setRequestedProbes(caller.Account, requestedProbes{lastStartedAt: now})
	return true
}

// forgetOldRequestedProbes drops the state that no longer has any effect.
func (s *serviceBreaker) forgetOldRequestedProbes(now time.Time) {
	for account, p := range s.requestedProbes {
		if now.After(p.wantedUntil) && now.Sub(p.lastStartedAt) >= requestedProbeInterval {
			delete(s.requestedProbes, account)
		}
	}
}
