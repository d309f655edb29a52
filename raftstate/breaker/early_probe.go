package breaker

import "time"

// permitLifetime is how long a node may keep the cluster's permission for an early probe before it
// starts the probe. It is short so that two nodes never hold a permission at the same time.
const permitLifetime = time.Second

// earlyProbes is a node's state for probing one open circuit breaker before its recovery time is
// over, on behalf of critical messages.
//
// The cluster allows one early probe for each Settings.CriticalProbeInterval, without comparing the
// clocks of its nodes. Each report about a breaker increments Closure.Version. A node that has seen
// no new version for the interval claims the next probe, and names the version that it has seen.
// State.Merge grants only the first claim for a version. A node without quorum is granted nothing,
// and waits for the recovery time.
type earlyProbes struct {
	wantedUntil time.Time // a critical message wants early probes until this time
	versionSeen time.Time // when Closure.Version last changed, by this node's clock
	claimed     uint64    // the Closure.Version in this node's last claim; 0 if there is none
	permitUntil time.Time // a granted probe may start until this time
}

// RequestEarlyProbes records that a new critical message is waiting for a service. For one recovery
// time from now, the service's breaker is probed every Settings.CriticalProbeInterval while it is
// open. The subscriber is notified when a probe may start.
//
// A service that has rejected the login gets no early probes, because repeated logins can lock the
// provider account.
func (k *Keeper) RequestEarlyProbes(name string) {
	if k == nil {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	if s := k.serviceLocked(name, now); s != nil {
		s.early.wantedUntil = now.Add(k.settings.Recovery)
	}
}

// Early reports whether the call is a probe that started before the recovery time was over.
func (c *Call) Early() bool { return c != nil && !c.regularProbe.IsZero() }

// waitsForRecovery reports whether only the recovery time keeps an open breaker from being probed.
func (s *service) waitsForRecovery(now time.Time) bool {
	rejectedLogin := s.Barred || s.group.Barred
	return s.Phase == Closed && !s.Trying && !rejectedLogin && s.Wait(now) > 0
}

// mayProbeEarly reports whether this node holds the permission for an early probe.
func (s *service) mayProbeEarly(now time.Time) bool {
	return now.Before(s.early.permitUntil) && s.waitsForRecovery(now)
}

// claimEarlyProbesLocked adds a claim to the report for each breaker whose early probe is due.
func (k *Keeper) claimEarlyProbesLocked(r *Report, now time.Time) {
	interval := k.settings.CriticalProbeInterval
	if interval == 0 {
		return
	}
	for _, s := range k.services {
		due := now.Before(s.early.wantedUntil) && now.Sub(s.early.versionSeen) >= interval
		replicated := s.group.Version > 0
		if due && replicated && s.waitsForRecovery(now) && len(r.News) < mostNews {
			s.early.claimed = s.group.Version
			r.News = append(r.News, News{Service: s.name, Claim: s.group.Version})
		}
	}
}

// observe takes in a new version of the replicated breaker. It reports whether that version grants
// this node's claim.
func (e *earlyProbes) observe(c Closure, node uint16, now time.Time) (granted bool) {
	granted = e.claimed > 0 && c.Version == e.claimed+1 && c.Prober == node
	e.versionSeen = now
	e.claimed = 0
	e.permitUntil = time.Time{}
	if granted {
		e.permitUntil = now.Add(permitLifetime)
	}
	return granted
}
