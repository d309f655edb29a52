package breaker

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

const (
	// maxOpenBreakers limits the size of State.OpenBreakers. The breakers of webhook hosts and
	// account services that open beyond this limit are not replicated.
	maxOpenBreakers     = maxBreakers
	maxUpdatesPerReport = 256
	maxServiceNameBytes = 300 // maximum length of a service name
	maxReasonBytes      = 160 // maximum length of a failure reason
)

// State is the replicated state of the circuit breakers. It is determined by Raft commands alone,
// and is not safe for concurrent use.
type State struct {
	Overrides    map[string]Override    `json:"forced"` // the latest override, by service name
	OpenBreakers map[string]OpenBreaker `json:"open"`   // by service name
}

// NewState returns a State with no open breakers and no overrides.
func NewState() *State {
	return &State{Overrides: map[string]Override{}, OpenBreakers: map[string]OpenBreaker{}}
}

// Clone returns a copy of s for a Raft snapshot. The copy can be encoded while s continues to
// change.
func (s *State) Clone() *State {
	return &State{Overrides: maps.Clone(s.Overrides), OpenBreakers: maps.Clone(s.OpenBreakers)}
}

// OpenBreaker is the replicated state of a breaker that is open on at least one node. Its
// timestamps come from the clocks of the reporting nodes. The timestamps are displayed and compared
// for equality, but never used for scheduling.
type OpenBreaker struct {
	// OpenOnNodes lists the IDs of the nodes on which the breaker is open, in ascending order.
	OpenOnNodes []uint16 `json:"nodes"`
	// LastProber is the node that sent the last probe. Nodes take turns probing, in the order of
	// their IDs.
	LastProber    uint16    `json:"last_prober"`
	OpenedAt      time.Time `json:"since"`   // when the breaker first tripped on any node
	LastProbeAt   time.Time `json:"at"`      // when LastProber reported its probe
	BackoffMillis int64     `json:"wait_ms"` // the delay between LastProbeAt and the next probe
	// FailedProbes is the number of probes that have failed since the breaker tripped.
	FailedProbes        int    `json:"failures"`
	Reason              string `json:"reason"`         // why the last request failed
	LastFailureWasFatal bool   `json:"fatal,omitzero"` // the last failure was fatal

	// Version counts the reports that nodes have made about this breaker since it opened. It starts
	// at 1.
	//
	// EarlyProbeNodeID is the node that is currently allowed to send a probe before the
	// backoff has ended, or 0 if there is none. See earlyProbeState.
	Version          uint64 `json:"version"`
	EarlyProbeNodeID uint16 `json:"prober,omitzero"`
}

// StateReport is the Raft command with which a node announces that its breakers have changed state.
type StateReport struct {
	Node    uint16        `json:"node"`
	At      time.Time     `json:"at"` // measured by the reporting node's clock
	Updates []StateUpdate `json:"updates"`
}

// StateUpdate is the state of one breaker on the reporting node.
type StateUpdate struct {
	Service string `json:"service"`
	Open    bool   `json:"open,omitzero"`
	// BackoffMillis is the time until the next probe. If a probe is in flight, BackoffMillis is the
	// time until that probe times out.
	BackoffMillis       int64  `json:"wait_ms,omitzero"`
	FailedProbes        int    `json:"failures,omitzero"`
	Reason              string `json:"reason,omitzero"`
	LastFailureWasFatal bool   `json:"fatal,omitzero"`

	// A non-zero ProbeClaimVersion means that this update does not report the breaker's state.
	// Instead, the node asks for permission to probe before the backoff has ended. The value is the
	// last OpenBreaker.Version that the node has seen.
	ProbeClaimVersion uint64 `json:"claim,omitzero"`
}

// Validate returns an error if the report has too many updates or an invalid service name.
func (r StateReport) Validate() error {
	if len(r.Updates) > maxUpdatesPerReport {
		return fmt.Errorf("report has %d circuit breaker updates: want at most %d",
			len(r.Updates), maxUpdatesPerReport)
	}
	for _, update := range r.Updates {
		if !isValidServiceName(update.Service) {
			return fmt.Errorf("invalid service name %q", update.Service)
		}
	}
	return nil
}

// Merge applies a node's report to the state. Applying the same report twice in a row has the same
// effect as applying it once.
func (s *State) Merge(r StateReport) {
	for _, update := range r.Updates {
		current, known := s.OpenBreakers[update.Service]
		openOnReporter := slices.Contains(current.OpenOnNodes, r.Node)
		switch {
		case update.ProbeClaimVersion > 0:
			if update.ProbeClaimVersion == current.Version {
				current.Version, current.EarlyProbeNodeID = current.Version+1, r.Node
				s.OpenBreakers[update.Service] = current
			}
		case update.Open:
			if s.hasRoomFor(update.Service) {
				s.OpenBreakers[update.Service] = current.withUpdate(r, update)
			}
		// The breaker was open on the reporting node and has now closed. Treat the service as
		// recovered on all nodes.
		case openOnReporter:
			delete(s.OpenBreakers, update.Service)
		// The breaker is open on other nodes, but the reporting node can reach the service and its
		// own breaker never tripped. The failure may affect only those other nodes, so their
		// breakers stay open. Let them probe without a backoff.
		case known:
			current.LastProber, current.LastProbeAt, current.BackoffMillis = r.Node, r.At, 0
			s.OpenBreakers[update.Service] = current
		}
	}
}

// hasRoomFor reports whether Merge would record the service's breaker as open.
func (s *State) hasRoomFor(service string) bool {
	_, isKnown := s.OpenBreakers[service]
	return isKnown || serviceKindPrefix(service) == "" || len(s.OpenBreakers) < maxOpenBreakers
}

func (b OpenBreaker) withUpdate(r StateReport, update StateUpdate) OpenBreaker {
	nodes := slices.Clone(b.OpenOnNodes)
	if !slices.Contains(nodes, r.Node) {
		nodes = append(nodes, r.Node)
		slices.Sort(nodes)
	}
	if b.OpenedAt.IsZero() {
		b.OpenedAt = r.At
	}
	if isRepeatedUpdate := b.LastProber == r.Node && b.LastProbeAt.Equal(r.At); !isRepeatedUpdate {
		b.Version++
	}
	return OpenBreaker{
		OpenOnNodes:         nodes,
		LastProber:          r.Node,
		OpenedAt:            b.OpenedAt,
		LastProbeAt:         r.At,
		BackoffMillis:       update.BackoffMillis,
		FailedProbes:        update.FailedProbes,
		Reason:              update.Reason,
		LastFailureWasFatal: update.LastFailureWasFatal,
		Version:             b.Version,
	}
}

// RemoveFormerMembers removes former cluster members from the OpenOnNodes list of every open
// breaker. members lists the current members. It returns the names of the services whose state has
// changed.
func (s *State) RemoveFormerMembers(members []uint16) (changed []string) {
	for service, b := range s.OpenBreakers {
		nodes := slices.DeleteFunc(slices.Clone(b.OpenOnNodes), func(node uint16) bool {
			return !slices.Contains(members, node)
		})
		if len(nodes) == len(b.OpenOnNodes) {
			continue
		}
		changed = append(changed, service)
		if len(nodes) == 0 {
			delete(s.OpenBreakers, service)
			continue
		}
		b.OpenOnNodes = nodes
		s.OpenBreakers[service] = b
	}
	return changed
}

// OverrideMode is an operator's setting for a breaker: forced open, forced closed or automatic.
type OverrideMode string

const (
	ForcedOpen   OverrideMode = "open"   // all requests are blocked
	ForcedClosed OverrideMode = "closed" // all requests are allowed
	NoOverride   OverrideMode = "auto"   // ends the override and resets the breaker to closed
)

// Override is an operator's command to force a breaker open or closed, or to return it to automatic
// operation.
type Override struct {
	Service  string       `json:"service"`
	Mode     OverrideMode `json:"to"`
	Operator string       `json:"actor"`
	// At is when the operator issued the override, by the clock of the node that received the
	// command.
	At time.Time `json:"at"`
}

// Validate returns an error if the service name or the mode is invalid.
func (o Override) Validate() error {
	if !isValidServiceName(o.Service) {
		return fmt.Errorf("invalid service name %q", o.Service)
	}
	if o.Mode != ForcedOpen && o.Mode != ForcedClosed && o.Mode != NoOverride {
		return fmt.Errorf("invalid breaker mode %q: want open, closed or auto", o.Mode)
	}
	return nil
}

// SetOverride applies an operator's override to a service's breaker. Whatever the override's mode,
// even NoOverride, SetOverride also discards what the nodes have reported about the service.
func (s *State) SetOverride(o Override) {
	delete(s.OpenBreakers, o.Service)
	if o.Mode == NoOverride {
		o.Mode = "" // keep the entry in s.Overrides, to record which operator ended the override
	}
	s.Overrides[o.Service] = o
}

// isValidServiceName reports whether name is a valid service name: not empty, at most
// maxServiceNameBytes long, printable and without spaces.
func isValidServiceName(name string) bool {
	isInvalid := func(r rune) bool { return r <= ' ' || r == 0x7f || r == '\uFFFD' }
	return name != "" && len(name) <= maxServiceNameBytes && !strings.ContainsFunc(name, isInvalid)
}

// sanitizeReason reduces a failure reason to one line of valid UTF-8 of at most maxReasonBytes.
func sanitizeReason(text string) string {
	text = strings.Join(strings.Fields(text), " ")
	return strings.ToValidUTF8(text[:min(len(text), maxReasonBytes)], "")
}

// serviceKindPrefix returns the part of a service's name before the first colon, such as "webhook"
// for "webhook:HOST:PORT". This class name stands for all services of that kind. If the name has no
// colon, serviceKindPrefix returns "".
func serviceKindPrefix(service string) string {
	class, _, hasClass := strings.Cut(service, ":")
	if !hasClass {
		return ""
	}
	return class
}

const hostClass = "webhook" // the serviceKindPrefix of webhook hosts

// IsAccountService reports whether a service's name has the form PROVIDER:ACCOUNT, and so stands
// for one account's use of a provider with its own credentials.
func IsAccountService(name string) bool {
	class := serviceKindPrefix(name)
	return class != "" && class != hostClass
}
