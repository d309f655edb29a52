package breaker

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

const (
	mostClosed = 4096 // gates of which the group knows that they are closed; with more, nodes go by themselves
	mostNews   = 256  // in a report
	maxName    = 300  // bytes of a service's name
	maxReason  = 160  // bytes of the reason of a failure
)

// State is the replicated part. It follows from the commands alone, and is not safe for concurrent
// use.
type State struct {
	Forced map[string]Force   `json:"forced"` // the last order of an operator, by service
	Closed map[string]Closure `json:"open"`   // by service
}

func NewState() *State { return &State{Forced: map[string]Force{}, Closed: map[string]Closure{}} }

// Clone returns a copy for a snapshot, which can be encoded while s changes.
func (s *State) Clone() *State {
	return &State{Forced: maps.Clone(s.Forced), Closed: maps.Clone(s.Closed)}
}

// Closure is a gate that at least one node found closed. Times are by the clocks of the nodes, and
// for people only.
type Closure struct {
	On     []uint16  `json:"nodes"`          // these nodes, ascending
	Tried  uint16    `json:"last_prober"`    // the node that tried last; those after it are next
	Since  time.Time `json:"since"`          // when the first node found it closed
	At     time.Time `json:"at"`             // when the last one tried
	Wait   int64     `json:"wait_ms"`        // how long the next try has to wait after that, in ms
	Tries  int       `json:"failures"`       // how many have failed
	Why    string    `json:"reason"`         // the reason of the last failure
	Barred bool      `json:"fatal,omitzero"` // the service doesn't let us in

	// Version counts the reports about this breaker since it opened, from 1. Prober is the node
	// that this version grants an early probe, or 0. See earlyProbes.
	Version uint64 `json:"version"`
	Prober  uint16 `json:"prober,omitzero"`
}

// Report is the command by which a node tells what has changed at its gates.
type Report struct {
	Node uint16    `json:"node"`
	At   time.Time `json:"at"` // by the node's clock
	News []News    `json:"updates"`
}

// News says how a gate stands on a node.
type News struct {
	Service string `json:"service"`
	Closed  bool   `json:"open,omitzero"`
	Wait    int64  `json:"wait_ms,omitzero"` // in ms: until the next try, or until one that is under way must have ended
	Tries   int    `json:"failures,omitzero"`
	Why     string `json:"reason,omitzero"`
	Barred  bool   `json:"fatal,omitzero"`

	// Claim, if it is not 0, asks for an early probe instead of reporting a state. It is the last
	// Closure.Version that the node has seen.
	Claim uint64 `json:"claim,omitzero"`
}

func (r Report) Validate() error {
	if len(r.News) > mostNews {
		return fmt.Errorf("%d changes of gates in one report: want %d at most", len(r.News), mostNews)
	}
	for _, n := range r.News {
		if !validName(n.Service) {
			return fmt.Errorf("service %q: no such name", n.Service)
		}
	}
	return nil
}

// Merge takes in a report. The same report may come twice.
func (s *State) Merge(r Report) {
	for _, n := range r.News {
		was, known := s.Closed[n.Service]
		found := slices.Contains(was.On, r.Node)
		switch {
		case n.Claim > 0:
			if n.Claim == was.Version {
				was.Version, was.Prober = was.Version+1, r.Node
				s.Closed[n.Service] = was
			}
		case n.Closed:
			if known || len(s.Closed) < mostClosed {
				s.Closed[n.Service] = was.with(r, n)
			}
		case found: // it got through where it had not before: the service is back for all
			delete(s.Closed, n.Service)
		case known: // it always got through: those that don't had better try at once, as they may be ill
			was.Tried, was.At, was.Wait = r.Node, r.At, 0
			s.Closed[n.Service] = was
		}
	}
}

func (c Closure) with(r Report, n News) Closure {
	on := slices.Clone(c.On)
	if !slices.Contains(on, r.Node) {
		on = append(on, r.Node)
		slices.Sort(on)
	}
	if c.Since.IsZero() {
		c.Since = r.At
	}
	if repeated := c.Tried == r.Node && c.At.Equal(r.At); !repeated {
		c.Version++
	}
	return Closure{On: on, Tried: r.Node, Since: c.Since, At: r.At,
		Wait: n.Wait, Tries: n.Tries, Why: n.Why, Barred: n.Barred, Version: c.Version}
}

// Retain forgets what nodes have found that are no longer members. It returns the services of which
// that changes something.
func (s *State) Retain(members []uint16) (changed []string) {
	for service, c := range s.Closed {
		on := slices.DeleteFunc(slices.Clone(c.On), func(node uint16) bool { return !slices.Contains(members, node) })
		if len(on) == len(c.On) {
			continue
		}
		changed = append(changed, service)
		if len(on) == 0 {
			delete(s.Closed, service)
			continue
		}
		c.On = on
		s.Closed[service] = c
	}
	return changed
}

// Position is how an operator wants a breaker to be. An open breaker is a closed gate.
type Position string

const (
	ForcedOpen   Position = "open"   // no call is made
	ForcedClosed Position = "closed" // all calls are made
	Auto         Position = "auto"   // closed now, and then by its own rules
)

// Force is an operator's order to hold a breaker open or closed, or to end that.
type Force struct {
	Service string    `json:"service"`
	To      Position  `json:"to"`
	Who     string    `json:"actor"`
	At      time.Time `json:"at"` // by the clock of the operator's node; for people only
}

func (f Force) Validate() error {
	if !validName(f.Service) {
		return fmt.Errorf("service %q: no such name", f.Service)
	}
	if f.To != ForcedOpen && f.To != ForcedClosed && f.To != Auto {
		return fmt.Errorf("position %q: want open, closed or auto", f.To)
	}
	return nil
}

// Force takes in an order. With Auto, what the nodes have found out is forgotten, too.
func (s *State) Force(f Force) {
	delete(s.Closed, f.Service)
	if f.To == Auto {
		f.To = "" // the entry stays, as it says who has done that
	}
	s.Forced[f.Service] = f
}

// validName reports whether a service can have that name: it must be short and printable, without
// spaces.
func validName(name string) bool {
	strange := func(r rune) bool { return r <= ' ' || r == 0x7f || r == '\uFFFD' }
	return name != "" && len(name) <= maxName && !strings.ContainsFunc(name, strange)
}

// reasonOf makes a short line of a reason.
func reasonOf(text string) string {
	text = strings.Join(strings.Fields(text), " ")
	return strings.ToValidUTF8(text[:min(len(text), maxReason)], "")
}

// classOf returns the name that stands for all services of a kind: "webhook" for
// "webhook:HOST:PORT". It is empty for others.
func classOf(service string) string {
	class, _, several := strings.Cut(service, ":")
	if !several {
		return ""
	}
	return class
}
