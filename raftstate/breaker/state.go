package breaker

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

const (
	maxOpenBreakers     = 4096 // gates of which the group knows that they are closed; with more, nodes go by themselves
	maxUpdatesPerReport = 256  // in a report
	maxNameBytes        = 300  // bytes of a service's name
	maxReasonBytes      = 160  // bytes of the reason of a failure
)

// State is the replicated part. It follows from the commands alone, and is not safe for concurrent
// use.
type State struct {
	Overrides map[string]Override    `json:"forced"` // the last order of an operator, by service
	Open      map[string]OpenBreaker `json:"open"`   // by service
}

func NewState() *State {
	return &State{Overrides: map[string]Override{}, Open: map[string]OpenBreaker{}}
}

// Clone returns a copy for a snapshot, which can be encoded while s changes.
func (s *State) Clone() *State {
	return &State{Overrides: maps.Clone(s.Overrides), Open: maps.Clone(s.Open)}
}

// OpenBreaker is a gate that at least one node found closed. Times are by the clocks of the nodes, and
// for people only.
type OpenBreaker struct {
	Nodes         []uint16  `json:"nodes"`          // these nodes, ascending
	LastProber    uint16    `json:"last_prober"`    // the node that tried last; those after it are next
	OpenedAt      time.Time `json:"since"`          // when the first node found it closed
	LastProbeAt   time.Time `json:"at"`             // when the last one tried
	BackoffMillis int64     `json:"wait_ms"`        // how long the next try has to wait after that, in ms
	FailedProbes  int       `json:"failures"`       // how many have failed
	Reason        string    `json:"reason"`         // the reason of the last failure
	Fatal         bool      `json:"fatal,omitzero"` // the service doesn't let us in

	// Version counts the reports about this breaker since it opened, from 1. Prober is the node
	// that this version grants an early probe, or 0. See earlyProbeState.
	Version     uint64 `json:"version"`
	EarlyProber uint16 `json:"prober,omitzero"`
}

// Report is the command by which a node tells what has changed at its gates.
type Report struct {
	Node    uint16    `json:"node"`
	At      time.Time `json:"at"` // by the node's clock
	Updates []Update  `json:"updates"`
}

// Update says how a gate stands on a node.
type Update struct {
	Service       string `json:"service"`
	Open          bool   `json:"open,omitzero"`
	BackoffMillis int64  `json:"wait_ms,omitzero"` // in ms: until the next try, or until one that is under way must have ended
	FailedProbes  int    `json:"failures,omitzero"`
	Reason        string `json:"reason,omitzero"`
	Fatal         bool   `json:"fatal,omitzero"`

	// Claim, if it is not 0, asks for an early probe instead of reporting a state. It is the last
	// Closure.Version that the node has seen.
	ClaimVersion uint64 `json:"claim,omitzero"`
}

func (r Report) Validate() error {
	if len(r.Updates) > maxUpdatesPerReport {
		return fmt.Errorf("%d changes of gates in one report: want %d at most", len(r.Updates), maxUpdatesPerReport)
	}
	for _, update := range r.Updates {
		if !validName(update.Service) {
			return fmt.Errorf("service %q: no such name", update.Service)
		}
	}
	return nil
}

// Merge takes in a report. The same report may come twice.
func (s *State) Merge(r Report) {
	for _, update := range r.Updates {
		current, known := s.Open[update.Service]
		openOnReporter := slices.Contains(current.Nodes, r.Node)
		switch {
		case update.ClaimVersion > 0:
			if update.ClaimVersion == current.Version {
				current.Version, current.EarlyProber = current.Version+1, r.Node
				s.Open[update.Service] = current
			}
		case update.Open:
			if known || len(s.Open) < maxOpenBreakers {
				s.Open[update.Service] = current.withUpdate(r, update)
			}
		case openOnReporter: // it got through where it had not before: the service is back for all
			delete(s.Open, update.Service)
		case known: // it always got through: those that don't had better try at once, as they may be ill
			current.LastProber, current.LastProbeAt, current.BackoffMillis = r.Node, r.At, 0
			s.Open[update.Service] = current
		}
	}
}

func (b OpenBreaker) withUpdate(r Report, update Update) OpenBreaker {
	nodes := slices.Clone(b.Nodes)
	if !slices.Contains(nodes, r.Node) {
		nodes = append(nodes, r.Node)
		slices.Sort(nodes)
	}
	if b.OpenedAt.IsZero() {
		b.OpenedAt = r.At
	}
	if repeated := b.LastProber == r.Node && b.LastProbeAt.Equal(r.At); !repeated {
		b.Version++
	}
	return OpenBreaker{Nodes: nodes, LastProber: r.Node, OpenedAt: b.OpenedAt, LastProbeAt: r.At,
		BackoffMillis: update.BackoffMillis, FailedProbes: update.FailedProbes, Reason: update.Reason, Fatal: update.Fatal, Version: b.Version}
}

// RetainMembers forgets what nodes have found that are no longer members. It returns the services of which
// that changes something.
func (s *State) RetainMembers(members []uint16) (changed []string) {
	for service, b := range s.Open {
		nodes := slices.DeleteFunc(slices.Clone(b.Nodes), func(node uint16) bool { return !slices.Contains(members, node) })
		if len(nodes) == len(b.Nodes) {
			continue
		}
		changed = append(changed, service)
		if len(nodes) == 0 {
			delete(s.Open, service)
			continue
		}
		b.Nodes = nodes
		s.Open[service] = b
	}
	return changed
}

// Mode is how an operator wants a breaker to be. An open breaker is a closed gate.
type Mode string

const (
	ForcedOpen   Mode = "open"   // no call is made
	ForcedClosed Mode = "closed" // all calls are made
	Auto         Mode = "auto"   // closed now, and then by its own rules
)

// Override is an operator's order to hold a breaker open or closed, or to end that.
type Override struct {
	Service  string    `json:"service"`
	Mode     Mode      `json:"to"`
	Operator string    `json:"actor"`
	At       time.Time `json:"at"` // by the clock of the operator's node; for people only
}

func (o Override) Validate() error {
	if !validName(o.Service) {
		return fmt.Errorf("service %q: no such name", o.Service)
	}
	if o.Mode != ForcedOpen && o.Mode != ForcedClosed && o.Mode != Auto {
		return fmt.Errorf("position %q: want open, closed or auto", o.Mode)
	}
	return nil
}

// SetOverride takes in an order. With Auto, what the nodes have found out is forgotten, too.
func (s *State) SetOverride(o Override) {
	delete(s.Open, o.Service)
	if o.Mode == Auto {
		o.Mode = "" // the entry stays, as it says who has done that
	}
	s.Overrides[o.Service] = o
}

// validName reports whether a service can have that name: it must be short and printable, without
// spaces.
func validName(name string) bool {
	isInvalid := func(r rune) bool { return r <= ' ' || r == 0x7f || r == '\uFFFD' }
	return name != "" && len(name) <= maxNameBytes && !strings.ContainsFunc(name, isInvalid)
}

// sanitizeReason makes a short line of a reason.
func sanitizeReason(text string) string {
	text = strings.Join(strings.Fields(text), " ")
	return strings.ToValidUTF8(text[:min(len(text), maxReasonBytes)], "")
}

// classOf returns the name that stands for all services of a kind: "webhook" for
// "webhook:HOST:PORT". It is empty for others.
func classOf(service string) string {
	class, _, hasClass := strings.Cut(service, ":")
	if !hasClass {
		return ""
	}
	return class
}
