package breaker

import (
	"slices"
	"strings"
	"time"
)

// CircuitState is a gate as people know it. An open breaker is a closed gate: no call gets through.
type CircuitState string

const (
	StateClosed   CircuitState = "closed"
	StateHalfOpen CircuitState = "half-open" // a single call is under way, to find out whether the service is back
	StateOpen     CircuitState = "open"
)

var circuitStates = []CircuitState{StateClosed, StateHalfOpen, StateOpen}

// severity returns the state as forebay_breaker_state has it.
func (s CircuitState) severity() int { return slices.Index(circuitStates, s) }

func (s *service) circuitState() CircuitState {
	switch {
	case s.isForcedOpen(), s.Phase == PhaseOpen && !s.Probing:
		return StateOpen
	case s.Phase == PhaseOpen:
		return StateHalfOpen
	}
	return StateClosed
}

// Status is a breaker as operators see it.
type Status struct {
	Name        string       `json:"name"`               // the service: whatsapp, email, database, webhook:HOST
	State       CircuitState `json:"state"`              // closed, half-open, open
	Forced      Mode         `json:"forced,omitzero"`    // open or closed, if an operator holds it so
	ForcedBy    string       `json:"forced_by,omitzero"` // the operator who did that, or last set it to auto
	ForcedAt    time.Time    `json:"forced_at,omitzero"`
	OpenOnNodes []uint16     `json:"open_on,omitzero"`    // the nodes where it is open; left out if that is all or none
	Since       time.Time    `json:"since,omitzero"`      // when it came to this state
	Failures    uint64       `json:"failures"`            // in a row
	Reason      string       `json:"reason,omitzero"`     // that of the last failure, until there is a success
	Fatal       bool         `json:"fatal,omitzero"`      // the service doesn't let us in: an operator has to act
	NextProbe   time.Time    `json:"next_probe,omitzero"` // when an open breaker allows the next call
}

func (reg *Registry) statusOf(s *service, members []uint16) Status {
	override := s.override
	if s.isForcedOpen() && override.Mode != ForcedOpen {
		override = s.class.override
	}
	status := Status{Name: s.name, State: s.circuitState(), Since: s.ChangedAt.UTC(), Failures: uint64(s.ConsecutiveFailures),
		Forced: override.Mode, ForcedBy: override.Operator, ForcedAt: override.At}
	for _, node := range members {
		if slices.Contains(s.replicated.Nodes, node) || node == reg.cfg.Node && s.Phase == PhaseOpen {
			status.OpenOnNodes = append(status.OpenOnNodes, node)
		}
	}
	slices.Sort(status.OpenOnNodes)
	if len(status.OpenOnNodes) == len(members) {
		status.OpenOnNodes = nil
	}
	if status.Forced != "" {
		return status
	}
	status.Reason, status.Fatal = s.Reason, s.Fatal
	if s.Phase == PhaseOpen {
		status.NextProbe = s.BlockedUntil.UTC()
	}
	if s.Reason == "" {
		status.Reason, status.Fatal = s.replicated.Reason, s.replicated.Fatal
	}
	return status
}

// Status returns the breaker of a service, which may be unknown so far.
func (reg *Registry) Status(name string) Status {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	s := reg.services[name]
	if s == nil {
		s = &service{name: name, class: reg.services[classOf(name)]}
	}
	return reg.statusOf(s, reg.cfg.Members())
}

// OpenUntil reports whether there must be no call to a service now, and until when. A zero time means
// that this is not known.
func (reg *Registry) OpenUntil(name string) (until time.Time, open bool) {
	if reg == nil {
		return until, false
	}
	s := reg.Status(name)
	return s.NextProbe, s.Forced == ForcedOpen || s.NextProbe.After(time.Now())
}

// FatalReason returns why a service doesn't let us in. It is empty if it does, as far as this node
// knows.
func (reg *Registry) FatalReason(name string) (reason string) {
	if reg == nil {
		return ""
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if s := reg.services[name]; s != nil && s.Phase == PhaseOpen && s.Fatal && s.override.Mode == "" {
		reason = s.Reason
	}
	return reason
}

func (reg *Registry) Has(name string) bool {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	return reg.services[name] != nil || slices.Contains(BuiltinNames, name)
}

// Statuses returns the breakers of all services that this node knows, by name.
func (reg *Registry) Statuses() []Status {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	members := reg.cfg.Members()
	list := make([]Status, 0, len(reg.services))
	for _, s := range reg.services {
		list = append(list, reg.statusOf(s, members))
	}
	slices.SortFunc(list, func(a, b Status) int { return strings.Compare(a.Name, b.Name) })
	return list
}

// BuiltinNames are the names of breakers in metrics and in answers about health, beside those of the
// senders that operators have named. The breakers of webhook hosts, which clients choose, are
// counted together, and the worst is shown.
var BuiltinNames = []string{"database", "email", "webhook", "whatsapp"}

// WorstStatuses returns a breaker for each of Names and each sender. For webhooks, that is the host whose
// breaker is furthest from closed.
func (reg *Registry) WorstStatuses() map[string]Status {
	worst := make(map[string]Status, len(BuiltinNames))
	for _, name := range BuiltinNames {
		worst[name] = Status{Name: name, State: StateClosed}
	}
	for _, s := range reg.Statuses() {
		name, _, _ := strings.Cut(s.Name, ":")
		if worstSeverity := worst[name].State.severity(); s.Name == name && worstSeverity <= s.State.severity() || s.State.severity() > worstSeverity {
			worst[name] = s
		}
	}
	return worst
}
