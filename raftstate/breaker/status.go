package breaker

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

// CircuitState is the state of a breaker as shown to operators. The internal PhasePeerTripped is
// shown as closed.
type CircuitState string

const (
	StateClosed   CircuitState = "closed"    // requests are allowed
	StateHalfOpen CircuitState = "half-open" // a probe is in flight
	StateOpen     CircuitState = "open"      // requests are blocked
)

var circuitStates = []CircuitState{StateClosed, StateHalfOpen, StateOpen}

// severity returns the state's value in the forebay_breaker_state metric: 0 closed, 1 half-open, 2
// open.
func (s CircuitState) severity() int { return slices.Index(circuitStates, s) }

func (s *serviceBreaker) circuitState() CircuitState {
	switch {
	case s.isForcedOpen(), s.Phase == PhaseOpen && !s.ProbeInFlight:
		return StateOpen
	case s.Phase == PhaseOpen:
		return StateHalfOpen
	}
	return StateClosed
}

// Status is a breaker as operators see it.
type Status struct {
	Name  string       `json:"name"`  // such as email or webhook:HOST:PORT
	State CircuitState `json:"state"` // closed, half-open or open
	// ForcedState is ForcedOpen or ForcedClosed if an operator has overridden the breaker.
	ForcedState OverrideMode `json:"forced,omitzero"`
	ForcedBy    string       `json:"forced_by,omitzero"` // who last changed ForcedState
	ForcedAt    time.Time    `json:"forced_at,omitzero"`
	// OpenOnNodes lists the nodes on which the breaker is open. It is omitted if the breaker is
	// open on all nodes or on none.
	OpenOnNodes []uint16  `json:"open_on,omitzero"`
	Since       time.Time `json:"since,omitzero"` // when the breaker entered this state
	Failures    uint64    `json:"failures"`       // consecutive failures
	// Reason is why the last request failed. A success clears it.
	Reason string `json:"reason,omitzero"`
	// LastFailureWasFatal means that the last failure will not go away until an operator fixes its
	// cause.
	LastFailureWasFatal bool `json:"fatal,omitzero"`
	// When an open breaker allows a probe.
	NextProbeAt time.Time `json:"next_probe,omitzero"`
}

func (reg *Registry) statusOf(s *serviceBreaker, members []uint16) Status {
	override := s.operatorOverride
	if s.isForcedOpen() && override.Mode != ForcedOpen {
		override = s.parent.operatorOverride
	}
	status := Status{Name: s.name, State: s.circuitState(), Since: s.ChangedAt.UTC(),
		Failures:    uint64(s.ConsecutiveFailures),
		ForcedState: override.Mode, ForcedBy: override.Operator, ForcedAt: override.At}

	for _, node := range members {
		if slices.Contains(s.replicatedState.OpenOnNodes, node) || (node == reg.cfg.Node && s.Phase == PhaseOpen) {
			status.OpenOnNodes = append(status.OpenOnNodes, node)
		}
	}
	slices.Sort(status.OpenOnNodes)
	if len(status.OpenOnNodes) == len(members) {
		status.OpenOnNodes = nil
	}

	if status.ForcedState != "" {
		return status
	}
	status.Reason, status.LastFailureWasFatal = s.Reason, s.LastFailureWasFatal
	if s.Phase == PhaseOpen {
		status.NextProbeAt = s.BlockedUntil.UTC()
	}
	if s.Reason == "" {
		status.Reason, status.LastFailureWasFatal = s.replicatedState.Reason, s.replicatedState.LastFailureWasFatal
	}
	return status
}

// Status returns the status of the named service's breaker. If the service has not been used yet,
// its breaker is reported as closed. The exception is when an operator has forced open the breakers
// of the service's whole class, such as "webhook".
func (reg *Registry) Status(name string) Status {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	s := reg.services[name]
	if s == nil {
		s = &serviceBreaker{name: name, parent: reg.services[serviceKindPrefix(name)]}
	}
	return reg.statusOf(s, reg.cfg.Members())
}

// IsForcedOpenByName reports whether an operator has forced open the breaker with exactly this
// name. Unlike Status, it ignores an override of the service's whole class, such as "webhook".
func (reg *Registry) IsForcedOpenByName(name string) bool {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	s := reg.services[name]
	return s != nil && s.operatorOverride.Mode == ForcedOpen
}

// OpenUntil reports whether the named service's breaker is open and blocking requests, and when the
// blocking ends. The returned time is zero if the end is unknown, for example because an operator
// has forced the breaker open.
func (reg *Registry) OpenUntil(name string) (until time.Time, open bool) {
	if reg == nil {
		return until, false
	}
	s := reg.Status(name)
	return s.NextProbeAt, s.ForcedState == ForcedOpen || s.NextProbeAt.After(time.Now())
}

// FatalFailureReason describes the fatal failure that opened the named service's breaker on this
// node. It returns "" if the breaker is not open, or is open for another reason.
func (reg *Registry) FatalFailureReason(name string) (reason string) {
	if reg == nil {
		return ""
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if s := reg.services[name]; s != nil && s.Phase == PhaseOpen && s.LastFailureWasFatal &&
		s.operatorOverride.Mode == "" {
		reason = s.Reason
	}
	return reason
}

// HasService reports whether name is one of BuiltinServiceNames or a service that has a breaker on
// this node.
func (reg *Registry) HasService(name string) bool {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	return reg.services[name] != nil || slices.Contains(BuiltinServiceNames, name)
}

// Statuses returns the status of every breaker on this node, sorted by name.
func (reg *Registry) Statuses() []Status {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	return reg.statusesLocked(slices.Collect(maps.Keys(reg.services)))
}

// NotableStatuses is like Statuses, but of the webhook hosts and account services, it returns only
// those that are forced, or open on any node.
func (reg *Registry) NotableStatuses() []Status {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	var names []string
	for name, s := range reg.services {
		if s.parent == nil || s.circuitState() != StateClosed || s.operatorOverride.Mode != "" ||
			len(s.replicatedState.OpenOnNodes) > 0 {
			names = append(names, name)
		}
	}
	return reg.statusesLocked(names)
}

// statusesLocked sorts names, and returns the statuses of those services.
func (reg *Registry) statusesLocked(names []string) []Status {
	slices.Sort(names)
	members := reg.cfg.Members()
	list := make([]Status, 0, len(names))
	for _, name := range names {
		list = append(list, reg.statusOf(reg.services[name], members))
	}
	return list
}

// BuiltinServiceNames are the breaker names that always appear in metrics and health responses, in
// addition to the names of configured providers. Each webhook host has its own breaker, but those
// breakers are not listed individually, because the number of hosts is unbounded. Instead, the name
// "webhook" shows the worst state of any host's breaker.
var BuiltinServiceNames = []string{"database", "email", "webhook", "whatsapp"}

// WorstStatusByName returns one status for each name in BuiltinServiceNames and for each provider.
// Webhooks have one breaker per host, so the entry "webhook" reports the host in the worst state.
// Open is worse than half-open, which is worse than closed. The caller must not modify the map.
//
// If there are more than maxBreakersForExactSummary breakers, the result may be up to a second old.
// Unauthenticated clients can call this method through /readyz, and the accounts' webhook hosts
// determine the number of breakers.
func (reg *Registry) WorstStatusByName() map[string]Status {
	summary := &reg.summary
	summary.mu.Lock()
	defer summary.mu.Unlock()
	if now := time.Now(); !now.Before(summary.reuseUntil) {
		statuses, breakerCount := reg.statusesForSummary()
		summary.worstByName = selectWorstByName(statuses)
		if breakerCount > maxBreakersForExactSummary {
			summary.reuseUntil = now.Add(time.Second)
		}
	}
	return summary.worstByName
}

// statusesForSummary leaves out the account services, which say nothing about their provider.
// breakerCount includes them.
func (reg *Registry) statusesForSummary() (_ []Status, breakerCount int) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	var names []string
	for name := range reg.services {
		if !IsAccountService(name) {
			names = append(names, name)
		}
	}
	return reg.statusesLocked(names), len(reg.services)
}

const maxBreakersForExactSummary = 64

// statusSummary is the latest result of Registry.WorstStatusByName.
type statusSummary struct {
	mu          sync.Mutex // guards the fields below; acquired before Registry.mu
	worstByName map[string]Status
	reuseUntil  time.Time
}

func selectWorstByName(statuses []Status) map[string]Status {
	worstByName := make(map[string]Status, len(BuiltinServiceNames))
	for _, name := range BuiltinServiceNames {
		worstByName[name] = Status{Name: name, State: StateClosed}
	}
	for _, s := range statuses {
		name, _, _ := strings.Cut(s.Name, ":")
		worstSeverity := worstByName[name].State.severity()
		if (s.Name == name && worstSeverity <= s.State.severity()) ||
			s.State.severity() > worstSeverity {
			worstByName[name] = s
		}
	}
	return worstByName
}
