package breaker

import "time"

// earlyProbePermissionTTL is how long the cluster's permission to send an early probe (see
// earlyProbeState) remains valid. The node must start the probe within that time. The lifetime is
// short so that one node's permission expires before another node gets the next permission.
const earlyProbePermissionTTL = time.Second

// earlyProbeState tracks the early probes of one open circuit breaker on this node. An early probe
// starts before the recovery time is over, because a critical message is waiting.
//
// The cluster allows one early probe per Settings.CriticalProbeInterval. It enforces this limit
// with version numbers, so the nodes' clocks are never compared:
//
//   - Each report about a breaker increments OpenBreaker.Version.
//   - If a node sees no new version for a whole interval, it sends a claim for the next probe. The
//     claim includes the last version that the node saw.
//   - State.Merge grants only the first claim for each version.
//
// Claims cannot be granted without a quorum, so a node without quorum waits until the recovery time
// is over.
type earlyProbeState struct {
	// requestProbesUntil is set when a critical message is waiting. This node requests early probes
	// until that time.
	requestProbesUntil time.Time
	mayLockAccount     bool // see RequestEarlyProbes
	// awaitsReportUntil is until when the provider may report that an accepted probe has failed.
	awaitsReportUntil   time.Time
	lastVersionChangeAt time.Time // when this node last saw OpenBreaker.Version change
	// versionAtProbeRequest is the OpenBreaker.Version at which this node asked the cluster for
	// an early probe. It is reset to 0 when the version changes.
	versionAtProbeRequest uint64
	grantExpiresAt        time.Time // a granted probe may start until this time
}

// RequestEarlyProbes is called when a new critical message is waiting for a service whose breaker
// is open. It asks for the service to be probed before the breaker's recovery time is over. For a
// period of Settings.RecoveryTime from now, the breaker then allows a probe every
// Settings.CriticalProbeInterval. The callback passed to Subscribe is called when a probe may
// start.
//
// mayLockAccount means that repeated failed logins can lock the account at the service, as they do
// at mail servers. Such a service gets no early probes after a fatal failure.
func (reg *Registry) RequestEarlyProbes(name string, mayLockAccount bool) {
	if reg == nil {
		return
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	if s := reg.getOrCreateBreakerLocked(name, now); s != nil {
		s.earlyProbe.requestProbesUntil = now.Add(reg.settings.RecoveryTime)
		s.earlyProbe.mayLockAccount = mayLockAccount
		reg.breakersToProbeEarly[s] = struct{}{}
	}
}

// IsEarlyProbe reports whether the request is a probe that started before the open breaker's next
// regular probe was due.
func (req *Request) IsEarlyProbe() bool { return req != nil && !req.nextScheduledProbeAt.IsZero() }

// isAwaitingRecovery reports whether all of the following are true:
//
//   - The breaker is open, and its backoff has not ended yet.
//   - No probe is in flight.
//   - If the last failure was fatal, a probe cannot lock the account, and its response would show
//     whether the service has recovered. See TripOnFatalFailure for a case in which it would not.
func (s *serviceBreaker) isAwaitingRecovery(now time.Time) bool {
	hadFatalFailure := s.LastFailureWasFatal || s.replicatedState.LastFailureWasFatal
	dependsOnReport := s.trippedByProviderReport || now.Before(s.earlyProbe.awaitsReportUntil)
	if hadFatalFailure && (s.earlyProbe.mayLockAccount || dependsOnReport) {
		return false
	}
	return s.Phase == PhaseOpen && !s.ProbeInFlight && s.RemainingBlockTime(now) > 0
}

// mayProbeEarly reports whether the cluster has allowed this node to probe now, before the backoff
// has ended.
func (s *serviceBreaker) mayProbeEarly(now time.Time) bool {
	return now.Before(s.earlyProbe.grantExpiresAt) && s.isAwaitingRecovery(now)
}

// requestEarlyProbesLocked asks the cluster for permission to probe open breakers before their
// backoff has ended. It does so by adding a claim to the argument report for each breaker whose
// early probe is due.
func (reg *Registry) requestEarlyProbesLocked(report *StateReport, now time.Time) {
	probeInterval := reg.settings.CriticalProbeInterval
	for s := range reg.breakersToProbeEarly {
		if !now.Before(s.earlyProbe.requestProbesUntil) {
			delete(reg.breakersToProbeEarly, s)
			continue
		}
		probeDue := probeInterval > 0 && now.Sub(s.earlyProbe.lastVersionChangeAt) >= probeInterval
		isReplicated := s.replicatedState.Version > 0
		if probeDue && isReplicated && s.isAwaitingRecovery(now) && len(report.Updates) < maxUpdatesPerReport {
			s.earlyProbe.versionAtProbeRequest = s.replicatedState.Version
			report.Updates = append(report.Updates,
				StateUpdate{Service: s.name, ProbeClaimVersion: s.replicatedState.Version})
		}
	}
}

// noteVersionAndCheckGrant records that the breaker's replicated state has a new Version. It
// reports whether the new state grants the early probe that this node has asked for. An early probe
// is a probe that starts before the breaker's backoff has ended.
func (e *earlyProbeState) noteVersionAndCheckGrant(
	replicatedState OpenBreaker, localNodeID uint16, now time.Time,
) (earlyProbeGranted bool) {
	earlyProbeGranted = e.versionAtProbeRequest > 0 &&
		replicatedState.Version == e.versionAtProbeRequest+1 && replicatedState.EarlyProbeNodeID == localNodeID
	e.lastVersionChangeAt = now
	e.versionAtProbeRequest = 0
	e.grantExpiresAt = time.Time{}
	if earlyProbeGranted {
		e.grantExpiresAt = now.Add(earlyProbePermissionTTL)
	}
	return earlyProbeGranted
}
