package limiter

import (
	"context"
	"sync"
	"time"
)

// Local is this node's own count of what it accepts. It is the Group of a node that goes on alone.
type Local struct {
	cfg LocalConfig

	mu    sync.Mutex // guards state
	state *State
}

// LocalConfig says how to make a Local. All but Now must be set.
type LocalConfig struct {
	Window func() time.Duration // in which messages are counted
	Plans  Plans
	Parts  func() int64         // into how many equal parts plans are divided, one for each node
	Now    func() time.Duration // the time since the process has started
}

func NewLocal(cfg LocalConfig) *Local {
	cfg.Now = clockOr(cfg.Now)
	return &Local{cfg: cfg, state: NewState()}
}

func (l *Local) Exchange(_ context.Context, q *Request) (*Answer, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	plans := l.prepareLocked(q.Entries)
	command := *q
	command.Here = []uint16{q.Node}
	answer, _ := l.state.Apply(l.cfg.Now().Milliseconds(), &command, plans)
	return &answer, nil
}

// note counts what the entries report as spent. The tokens were lent by the group.
func (l *Local) note(entries []Entry) {
	l.mu.Lock()
	defer l.mu.Unlock()
	plans := l.prepareLocked(entries)
	for i := range entries {
		if limits, ok := plans(entries[i].Account); ok && entries[i].Spent > 0 {
			l.state.note(entries[i].Account, entries[i].Spent, limits)
		}
	}
	l.state.sweep()
}

// prepareLocked returns this node's part of each plan, and makes the usages of the entries'
// accounts.
//
// The whole part counts as spent in the window before this process started: see the package
// comment. With a quota, the account could then send nothing until the next day, so each process
// begins with the whole part of that.
func (l *Local) prepareLocked(entries []Entry) Plans {
	now, parts := l.cfg.Now().Milliseconds(), l.cfg.Parts()
	l.state.SetWindow(now, l.cfg.Window().Milliseconds())
	plans := func(account string) (Limits, bool) {
		whole, ok := l.cfg.Plans.of(account)
		return whole.Part(parts), ok
	}
	if parts == 1 || now >= hold(l.state.Window) {
		return plans
	}
	for i := range entries {
		if limits, ok := plans(entries[i].Account); ok && limits.Window == 0 {
			l.state.assumeSpent(entries[i].Account, limits)
		}
	}
	return plans
}

// Use returns what counts here against this node's part of a plan.
func (l *Local) Use(account string, limits Limits) Use {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.Use(account, limits)
}

func (l *Local) Busiest(n int) []Busy {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.Busiest(n)
}

// note counts n messages that were accepted with tokens of another State.
func (s *State) note(account string, n int64, l Limits) {
	a, window := s.usage(account, l), s.window(l)
	a.advance(s.Now, window, l)
	a.spend(n, s.Now, window)
	a.Level = max(0, a.Level-n*window)
}

// assumeSpent gives a new account a usage in which all of Rate was spent evenly over the window
// that ended at 0, and all of Burst at its end.
func (s *State) assumeSpent(account string, l Limits) {
	if _, known := s.Usages[account]; known {
		return
	}
	a := &usage{Limits: l}
	for i := range int64(subWindows) {
		if n := l.Rate*(i+1)/subWindows - l.Rate*i/subWindows; n > 0 {
			a.spend(n, (i+1-subWindows)*s.Window/subWindows, s.Window)
		}
	}
	s.Usages[account] = a
}

type Side uint32 // says who holds accounts to their plans

const (
	Together Side = iota // the group, which lends tokens to this node
	Alone                // this node by itself, with tokens from Config.Local
	Nobody               // the group cannot be asked, and nothing is admitted without it
)

func (s *Client) Side() Side { return Side(s.side.Load()) }

// follow notices when Config.Side changes. The node returns to the group only once that answers.
func (s *Client) follow(ctx context.Context) {
	from, to := s.Side(), s.cfg.Side()
	if from == to {
		return
	}
	if from == Alone && to == Together && !s.open(ctx, to) {
		return
	}
	s.under = nil
	if from != Nobody {
		s.sessions[from].lost(max(s.sessions[from].session, s.sessions[from].newest))
	}
	s.side.Store(uint32(to))
	s.failing.Store(nil)
	// All leases of the old side end. Local goes on counting what was spent of them, or may still
	// be.
	var spent []Entry
	s.each(func(e *entry) (exchange bool) {
		if n := e.lease.tokens.spent + e.lease.tokens.busy; n > 0 {
			spent = append(spent, Entry{Account: e.account, Spent: n})
		}
		e.loseLocked()
		return false
	})
	if s.cfg.Local != nil {
		s.cfg.Local.note(spent)
	}
}
