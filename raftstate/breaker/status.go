package breaker

import (
	"slices"
	"strings"
	"time"
)

// BreakerState is a gate as people know it. An open breaker is a closed gate: no call gets through.
type BreakerState string

const (
	BreakerClosed   BreakerState = "closed"
	BreakerHalfOpen BreakerState = "half-open" // a single call is under way, to find out whether the service is back
	BreakerOpen     BreakerState = "open"
)

var breakerStates = []BreakerState{BreakerClosed, BreakerHalfOpen, BreakerOpen}

// level returns the state as forebay_breaker_state has it.
func (b BreakerState) level() int { return slices.Index(breakerStates, b) }

func (s *service) breaker() BreakerState {
	switch {
	case s.held(), s.Phase == Closed && !s.Trying:
		return BreakerOpen
	case s.Phase == Closed:
		return BreakerHalfOpen
	}
	return BreakerClosed
}

// Status is a breaker as operators see it.
type Status struct {
	Name      string       `json:"name"`               // the service: whatsapp, email, database, webhook:HOST
	State     BreakerState `json:"state"`              // closed, half-open, open
	Forced    Position     `json:"forced,omitzero"`    // open or closed, if an operator holds it so
	ForcedBy  string       `json:"forced_by,omitzero"` // the operator who did that, or last set it to auto
	ForcedAt  time.Time    `json:"forced_at,omitzero"`
	OpenOn    []uint16     `json:"open_on,omitzero"`    // the nodes where it is open; left out if that is all or none
	Since     time.Time    `json:"since,omitzero"`      // when it came to this state
	Failures  uint64       `json:"failures"`            // in a row
	Reason    string       `json:"reason,omitzero"`     // that of the last failure, until there is a success
	Refused   bool         `json:"fatal,omitzero"`      // the service doesn't let us in: an operator has to act
	NextProbe time.Time    `json:"next_probe,omitzero"` // when an open breaker allows the next call
}

func (k *Keeper) statusOf(s *service, members []uint16) Status {
	f := s.forced
	if s.held() && f.To != ForcedOpen {
		f = s.class.forced
	}
	status := Status{Name: s.name, State: s.breaker(), Since: s.Since.UTC(), Failures: uint64(s.Fails),
		Forced: f.To, ForcedBy: f.Who, ForcedAt: f.At}
	for _, node := range members {
		if slices.Contains(s.group.On, node) || node == k.cfg.Node && s.Phase == Closed {
			status.OpenOn = append(status.OpenOn, node)
		}
	}
	slices.Sort(status.OpenOn)
	if len(status.OpenOn) == len(members) {
		status.OpenOn = nil
	}
	if status.Forced != "" {
		return status
	}
	status.Reason, status.Refused = s.Why, s.Barred
	if s.Phase == Closed {
		status.NextProbe = s.Until.UTC()
	}
	if s.Why == "" {
		status.Reason, status.Refused = s.group.Why, s.group.Barred
	}
	return status
}

// Status returns the breaker of a service, which may be unknown so far.
func (k *Keeper) Status(name string) Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.services[name]
	if s == nil {
		s = &service{name: name, class: k.services[classOf(name)]}
	}
	return k.statusOf(s, k.cfg.Members())
}

// Closed reports whether there must be no call to a service now, and until when. A zero time means
// that this is not known.
func (k *Keeper) Closed(name string) (until time.Time, closed bool) {
	if k == nil {
		return until, false
	}
	s := k.Status(name)
	return s.NextProbe, s.Forced == ForcedOpen || s.NextProbe.After(time.Now())
}

// Barred returns why a service doesn't let us in. It is empty if it does, as far as this node
// knows.
func (k *Keeper) Barred(name string) (why string) {
	if k == nil {
		return ""
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if s := k.services[name]; s != nil && s.Phase == Closed && s.Barred && s.forced.To == "" {
		why = s.Why
	}
	return why
}

func (k *Keeper) Knows(name string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.services[name] != nil || slices.Contains(Names, name)
}

// All returns the breakers of all services that this node knows, by name.
func (k *Keeper) All() []Status {
	k.mu.Lock()
	defer k.mu.Unlock()
	members := k.cfg.Members()
	list := make([]Status, 0, len(k.services))
	for _, s := range k.services {
		list = append(list, k.statusOf(s, members))
	}
	slices.SortFunc(list, func(a, b Status) int { return strings.Compare(a.Name, b.Name) })
	return list
}

// Names are the names of breakers in metrics and in answers about health, beside those of the
// senders that operators have named. The breakers of webhook hosts, which clients choose, are
// counted together, and the worst is shown.
var Names = []string{"database", "email", "webhook", "whatsapp"}

// Worst returns a breaker for each of Names and each sender. For webhooks, that is the host whose
// breaker is furthest from closed.
func (k *Keeper) Worst() map[string]Status {
	worst := make(map[string]Status, len(Names))
	for _, name := range Names {
		worst[name] = Status{Name: name, State: BreakerClosed}
	}
	for _, s := range k.All() {
		name, _, _ := strings.Cut(s.Name, ":")
		if have := worst[name].State.level(); s.Name == name && have <= s.State.level() || s.State.level() > have {
			worst[name] = s
		}
	}
	return worst
}
