package breaker

import "time"

// earlyProbeGrantLifetime is how long a node has to start an early probe (see earlyProbeState) after the
// cluster has granted it. The time is short so that two nodes never hold a grant at once.
const earlyProbeGrantLifetime = time.Second

// earlyProbeState tracks the early probes of one open circuit breaker on this node. An early probe
// is a probe that starts before the recovery time is over, because a critical message is waiting.
//
// The cluster allows one early probe for each Settings.CriticalProbeInterval, without comparing the
// clocks of its nodes. Each report about a breaker increments OpenBreaker.Version. If a node sees
// no new version for a whole interval, it sends a claim for the next probe, which includes the last
// version that it saw. State.Merge grants only the first claim for a version. A node without quorum
// is granted nothing, and waits for the recovery time.
type earlyProbeState struct {
	wantedUntil    time.Time // a critical message wants early probes until this time
	versionSeenAt  time.Time // when this node saw OpenBreaker.Version last change
	claimedVersion uint64    // the OpenBreaker.Version in this node's last claim; 0 if none
	grantExpiresAt time.Time // a granted probe may start until this time
}

// RequestEarlyProbes asks for a service's open breaker to be probed before its recovery time is
// over, because a new critical message is waiting. The request lasts for Settings.RecoveryTime,
// during which the breaker is probed every Settings.CriticalProbeInterval. The Subscribe callback
// is called when a probe may start.
//
// A service that has rejected Forebay's credentials gets no early probes, because repeated failed
// logins can lock the provider account.
func (reg *Registry) RequestEarlyProbes(name string) {
	if reg == nil {
		return
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	if s := reg.ensureServiceLocked(name, now); s != nil {
		s.earlyProbe.wantedUntil = now.Add(reg.settings.RecoveryTime)
	}
}

// IsEarlyProbe reports whether the request is a probe that started before the recovery time was
// over.
func (req *Request) IsEarlyProbe() bool { return req != nil && !req.regularProbeAt.IsZero() }

// isAwaitingRecovery reports whether the breaker is open and merely waiting for its backoff to end:
// no probe is in flight, and the last failure was not fatal.
func (s *service) isAwaitingRecovery(now time.Time) bool {
	rejectedLogin := s.Fatal || s.replicated.Fatal
	return s.Phase == PhaseOpen && !s.Probing && !rejectedLogin && s.BlockedFor(now) > 0
}

// mayProbeEarly reports whether the cluster has allowed this node to probe now, before the backoff
// has ended.
func (s *service) mayProbeEarly(now time.Time) bool {
	return now.Before(s.earlyProbe.grantExpiresAt) && s.isAwaitingRecovery(now)
}

// claimEarlyProbesLocked asks the cluster for permission to probe early: it adds a claim to report
// for each breaker whose early probe is due.
func (reg *Registry) claimEarlyProbesLocked(report *Report, now time.Time) {
	interval := reg.settings.CriticalProbeInterval
	if interval == 0 {
		return
	}
	for _, s := range reg.services {
		due := now.Before(s.earlyProbe.wantedUntil) && now.Sub(s.earlyProbe.versionSeenAt) >= interval
		isReplicated := s.replicated.Version > 0
		if due && isReplicated && s.isAwaitingRecovery(now) && len(report.Updates) < maxUpdatesPerReport {
			s.earlyProbe.claimedVersion = s.replicated.Version
			report.Updates = append(report.Updates, Update{Service: s.name, ClaimVersion: s.replicated.Version})
		}
	}
}

// observeVersion records that the breaker's replicated state has a new Version. It reports whether
// the new state grants the early probe that this node asked for.
func (e *earlyProbeState) observeVersion(replicated OpenBreaker, node uint16, now time.Time) (granted bool) {
	granted = e.claimedVersion > 0 && replicated.Version == e.claimedVersion+1 && replicated.EarlyProber == node
	e.versionSeenAt = now
	e.claimedVersion = 0
	e.grantExpiresAt = time.Time{}
	if granted {
		e.grantExpiresAt = now.Add(earlyProbeGrantLifetime)
	}
	return granted
}
