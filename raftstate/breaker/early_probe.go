package breaker

import "time"

// permitLifetime is how long a node may keep the cluster's permission for an early probe before it
// starts the probe. It is short so that two nodes never hold a permission at the same time.
const permitLifetime = time.Second

// earlyProbeState is a node's state for probing one open circuit breaker before its recovery time
// is over, on behalf of critical messages.
//
// The cluster allows one early probe for each Settings.CriticalProbeInterval, without comparing the
// clocks of its nodes. Each report about a breaker increments OpenBreaker.Version. A node that has
// seen no new version for the interval claims the next probe, and names the version that it has
// seen. State.Merge grants only the first claim for a version. A node without quorum is granted
// nothing, and waits for the recovery time.
type earlyProbeState struct {
	wantedUntil    time.Time // a critical message wants early probes until this time
	versionSeenAt  time.Time // when this node saw OpenBreaker.Version last change
	claimedVersion uint64    // the OpenBreaker.Version in this node's last claim; 0 if none
	permitUntil    time.Time // a granted probe may start until this time
}

// RequestEarlyProbes records that a new critical message is waiting for a service. For one recovery
// time from now, the service's breaker is probed every Settings.CriticalProbeInterval while it is
// open. The subscriber is notified when a probe may start.
//
// A service that has rejected the login gets no early probes, because repeated logins can lock the
// provider account.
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

// isAwaitingRecovery reports whether only the recovery time keeps an open breaker from being probed.
func (s *service) isAwaitingRecovery(now time.Time) bool {
	rejectedLogin := s.Fatal || s.replicated.Fatal
	return s.Phase == PhaseOpen && !s.Probing && !rejectedLogin && s.BlockedFor(now) > 0
}

// mayProbeEarly reports whether this node holds the permission for an early probe.
func (s *service) mayProbeEarly(now time.Time) bool {
	return now.Before(s.earlyProbe.permitUntil) && s.isAwaitingRecovery(now)
}

// claimEarlyProbesLocked adds a claim to the report for each breaker whose early probe is due.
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

// observeVersion records a new version of the replicated breaker. It reports whether that version
// grants this node's claim for an early probe.
func (e *earlyProbeState) observeVersion(replicated OpenBreaker, node uint16, now time.Time) (granted bool) {
	granted = e.claimedVersion > 0 && replicated.Version == e.claimedVersion+1 && replicated.EarlyProber == node
	e.versionSeenAt = now
	e.claimedVersion = 0
	e.permitUntil = time.Time{}
	if granted {
		e.permitUntil = now.Add(permitLifetime)
	}
	return granted
}
