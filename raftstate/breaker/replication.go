package breaker

import (
	"context"
	"slices"
	"time"
)

const (
	// minReportInterval is the minimum time between two reports that a node proposes to the
	// cluster.
	minReportInterval   = 250 * time.Millisecond
	reportCommitTimeout = 2 * time.Second // how long to wait for Raft to commit a report
	// probeWindowPerNode is the time that each node gets to start a probe. After that time, the
	// next node in the round-robin order may probe instead.
	probeWindowPerNode = time.Second
	// recentSuccessWindow is how long after a successful request to a service a node still
	// considers the service healthy. During that time, the node ignores breaker trips that other
	// nodes report for the service.
	recentSuccessWindow = 10 * time.Second
)

// markServiceChangedLocked updates the transition metrics of a service and queues the service for
// the next report to the cluster.
func (reg *Registry) markServiceChangedLocked(s *serviceBreaker) {
	reg.metrics.recordTransition(s)
	reg.breakersToReplicate[s] = struct{}{}
}

// proposeBreakerReport proposes this node's changes since the last report. If the proposal fails,
// the changes are queued again for the next report.
func (reg *Registry) proposeBreakerReport(ctx context.Context, propose func(context.Context, StateReport) error) {
	report, services := reg.buildReport()
	if len(report.Updates) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, reportCommitTimeout)
	defer cancel()
	err := propose(ctx, report)
	if err == nil {
		return
	}
	reg.cfg.Logger.Debug("Circuit breaker changes could not be replicated; this node continues "+
		"with its local state.", "err", err)
	reg.mu.Lock()
	defer reg.mu.Unlock()
	for _, s := range services {
		s.raftBlockedUntil = time.Time{}
		reg.breakersToReplicate[s] = struct{}{}
	}
}

// buildReport returns the next report to send to the cluster, and the services that the report
// covers.
func (reg *Registry) buildReport() (report StateReport, services []*serviceBreaker) {
	reg.mu.Lock()
	defer reg.mu.Unlock()

	now := time.Now()
	report = StateReport{Node: reg.cfg.Node, At: now.UTC()}
	for s := range reg.breakersToReplicate {
		if len(services) == maxUpdatesPerReport {
			break
		}
		delete(reg.breakersToReplicate, s)

		alreadyReportedOpen := slices.Contains(s.replicatedState.OpenOnNodes, reg.cfg.Node)
		switch {
		case s.Phase == PhaseOpen && (!alreadyReportedOpen || !s.raftBlockedUntil.Equal(s.BlockedUntil)):
			s.raftBlockedUntil = s.BlockedUntil
			report.Updates = append(report.Updates, StateUpdate{
				Service:             s.name,
				Open:                true,
				BackoffMillis:       max(s.BlockedUntil.Sub(now), 0).Milliseconds(),
				FailedProbes:        s.FailedProbes,
				Reason:              s.Reason,
				LastFailureWasFatal: s.LastFailureWasFatal,
			})
		case s.Phase == PhaseClosed &&
			(alreadyReportedOpen || (s.confirmedHealthy && len(s.replicatedState.OpenOnNodes) > 0)):
			report.Updates = append(report.Updates, StateUpdate{Service: s.name})
		default:
			continue
		}

		s.confirmedHealthy = false
		services = append(services, s)
	}

	reg.requestEarlyProbesLocked(&report, now)
	return report, services
}

// ObserveReport updates this node's breakers for the services that the report mentions. The given
// State must already include the report.
func (reg *Registry) ObserveReport(state *State, report StateReport) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	for _, update := range report.Updates {
		reg.syncLocalBreakerLocked(state, update.Service, report.Node, now)
	}
}

// SyncFromReplicatedState updates the registry from the complete replicated state: the settings,
// operators' overrides and the open breakers.
func (reg *Registry) SyncFromReplicatedState(state *State, settings Settings) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	reg.applySettingsLocked(settings, now)
	for name := range state.OpenBreakers {
		reg.syncLocalBreakerLocked(state, name, 0, now)
	}
	for name := range state.Overrides {
		if reg.services[name] == nil {
			reg.createBreakerLocked(name, now)
		}
	}
	for name, s := range reg.services {
		if _, isOpen := state.OpenBreakers[name]; !isOpen {
			reg.syncLocalBreakerLocked(state, name, 0, now)
		}
		reg.applyOverrideLocked(s, state.Overrides[name], now)
	}
}

// applySettingsLocked applies the cluster-wide breaker settings. If the recovery time has been
// shortened, the new value also applies to breakers that are already open.
func (reg *Registry) applySettingsLocked(settings Settings, now time.Time) {
	if settings == (Settings{}) || settings == reg.settings {
		return
	}
	reg.settings = settings
	policy := reg.policy()
	for _, s := range reg.services {
		probeAt := now.Add(policy.backoff(s.FailedProbes))
		if s.Phase == PhaseOpen && !s.ProbeInFlight && probeAt.Before(s.BlockedUntil) {
			s.BlockedUntil = probeAt
			// Tell the Subscribe callback that the new settings have moved the next probe to an
			// earlier time.
			reg.notifySubscriberLocked(s)
		}
	}
}

// applyOverrideLocked applies an operator's latest override to the service s. If the override
// differs from the previous one, the service's Breaker is reset to closed.
func (reg *Registry) applyOverrideLocked(s *serviceBreaker, override Override, now time.Time) {
	if override.Mode == s.operatorOverride.Mode && override.At.Equal(s.operatorOverride.At) {
		return
	}
	s.operatorOverride = override
	s.Reset(now)
	reg.markServiceChangedLocked(s)
	reg.notifySubscriberLocked(s)
}

// syncLocalBreakerLocked updates a service's local breaker from the replicated state. reportingNode
// is the node whose report changed that state, or 0 if that node is unknown.
func (reg *Registry) syncLocalBreakerLocked(
	state *State, name string, reportingNode uint16, now time.Time,
) {
	replicatedBreaker := state.OpenBreakers[name]
	_, isKnownService := reg.services[name]
	s := reg.getOrCreateBreakerLocked(name, now)
	if s == nil {
		return
	}

	previousState, previousBlockDuration := s.replicatedState, s.RemainingBlockTime(now)
	s.replicatedState = replicatedBreaker
	self := reg.cfg.Node
	reportedOpen := slices.Contains(replicatedBreaker.OpenOnNodes, self)
	earlyProbeGranted := replicatedBreaker.Version != previousState.Version &&
		s.earlyProbe.noteVersionAndCheckGrant(replicatedBreaker, self, now)

	switch {
	case !isKnownService && reportedOpen:
		reg.restoreOpenStateLocked(s, now)
	case s.Phase == PhaseOpen && len(replicatedBreaker.OpenOnNodes) == 0:
		if reportingNode != self && len(previousState.OpenOnNodes) > 0 {
			// Another node's probe succeeded. This node may be waiting for that probe's timeout,
			// even if its own trip is not replicated yet. If its requests to the service still
			// fail, the breaker will soon trip again.
			s.Reset(now)
		}
	case s.Phase == PhaseOpen && !s.ProbeInFlight:
		reg.scheduleProbeLocked(s, previousState, reportingNode, now)
	case s.Phase == PhaseClosed && now.Sub(s.LastSuccessAt) > recentSuccessWindow:
		isNewlyOpenOnPeer := func(node uint16) bool {
			return node != self && !slices.Contains(previousState.OpenOnNodes, node)
		}
		if slices.ContainsFunc(replicatedBreaker.OpenOnNodes, isNewlyOpenOnPeer) {
			s.MarkSuspect(now)
		}
	}
	reg.metrics.recordTransition(s)

	// The replicated state records whether this node's breaker is open. If that record differs from
	// the actual state of the local breaker, report the local state again. Without room for the
	// record, that report would be ignored and repeated forever; the next probe reports it instead.
	if reportedOpen != (s.Phase == PhaseOpen) && state.hasRoomFor(name) {
		reg.breakersToReplicate[s] = struct{}{}
	}

	if earlyProbeGranted || (isKnownService && s.RemainingBlockTime(now) < previousBlockDuration) {
		reg.notifySubscriberLocked(s)
	}
}

// restoreOpenStateLocked reopens a breaker that was open on this node before the process
// restarted.
func (reg *Registry) restoreOpenStateLocked(s *serviceBreaker, now time.Time) {
	replicatedBreaker := s.replicatedState
	s.Trip(reg.policy(), now)
	s.ChangedAt = replicatedBreaker.OpenedAt
	s.FailedProbes = replicatedBreaker.FailedProbes
	s.ConsecutiveFailures = 1
	s.Reason = replicatedBreaker.Reason
	s.LastFailureWasFatal = replicatedBreaker.LastFailureWasFatal
	s.BlockedUntil = now.Add(reg.probeStaggerDelay(replicatedBreaker.LastProber))
	s.raftBlockedUntil = s.BlockedUntil
}

// scheduleProbeLocked reschedules the next probe of an open breaker after any node has reported a
// probe. The schedule makes the nodes probe in round-robin order.
func (reg *Registry) scheduleProbeLocked(s *serviceBreaker, previous OpenBreaker, reportingNode uint16, now time.Time) {
	currentState, self := s.replicatedState, reg.cfg.Node
	switch {
	case currentState.LastProber != self && !currentState.LastProbeAt.Equal(previous.LastProbeAt):
		s.FailedProbes = max(s.FailedProbes, currentState.FailedProbes)
		s.BlockedUntil = now.Add(time.Duration(currentState.BackoffMillis)*time.Millisecond +
			reg.probeStaggerDelay(currentState.LastProber))
	// This node has just reported a scheduled probe (a trial request that tests whether the service
	// has recovered). Delay this node's next probe until the other nodes have had their turns.
	//
	// A node also sends a report to ask for permission to probe ahead of schedule. Such a report
	// leaves LastProbeAt unchanged, so it does not match this case and does not delay the scheduled
	// probe.
	case reportingNode == self && len(currentState.OpenOnNodes) > 1 &&
		!currentState.LastProbeAt.Equal(previous.LastProbeAt):
		s.BlockedUntil = s.BlockedUntil.Add(reg.probeStaggerDelay(self))
	default:
		return
	}
	s.raftBlockedUntil = s.BlockedUntil
}

// probeStaggerDelay returns how long this node waits before it probes. Nodes take turns in
// round-robin order, starting with the node after lastProber. The delay is one probeWindowPerNode
// for each node that is ahead of this node in that order.
func (reg *Registry) probeStaggerDelay(lastProber uint16) time.Duration {
	members := reg.cfg.Members()
	slices.Sort(members)
	selfIndex, lastProberIndex, n := slices.Index(members, reg.cfg.Node), slices.Index(members, lastProber),
		len(members)
	if selfIndex < 0 || n < 2 {
		return 0
	}
	return time.Duration((selfIndex-lastProberIndex-1+n)%n) * probeWindowPerNode
}
