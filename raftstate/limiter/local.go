package limiter

import (
	"context"
	"sync"
	"time"
)

// LocalServer is this node's own count of what it accepts. It is the Group of a node that goes on alone.
type LocalServer struct {
	cfg LocalConfig

	mu    sync.Mutex // guards state
	state *State
}

// LocalConfig says how to make a Local. All but Now must be set.
type LocalConfig struct {
	Window    func() time.Duration // in which messages are counted
	Limits    LimitsFunc
	NodeCount func() int64         // into how many equal parts plans are divided, one for each node
	Now       func() time.Duration // the time since the process has started
}

func NewLocalServer(cfg LocalConfig) *LocalServer {
	cfg.Now = clockOrDefault(cfg.Now)
	return &LocalServer{cfg: cfg, state: NewState()}
}

func (l *LocalServer) Exchange(_ context.Context, req *Request) (*Response, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	limitsOf := l.prepareLocked(req.Reports)
	local := *req
	local.ReachableNodes = []uint16{req.Node}
	resp, _ := l.state.Apply(l.cfg.Now().Milliseconds(), &local, limitsOf)
	return &resp, nil
}

// recordSpent counts what the entries report as spent. The tokens were lent by the group.
func (l *LocalServer) recordSpent(reports []Report) {
	l.mu.Lock()
	defer l.mu.Unlock()
	limitsOf := l.prepareLocked(reports)
	for i := range reports {
		if limits, ok := limitsOf(reports[i].Account); ok && reports[i].Spent > 0 {
			l.state.recordSpent(reports[i].Account, reports[i].Spent, limits)
		}
	}
	l.state.sweepIdle()
}

// prepareLocked returns this node's part of each plan, and makes the usages of the entries'
// accounts.
//
// The whole part counts as spent in the window before this process started: see the package
// comment. With a quota, the account could then send nothing until the next day, so each process
// begins with the whole part of that.
func (l *LocalServer) prepareLocked(reports []Report) LimitsFunc {
	now, nodes := l.cfg.Now().Milliseconds(), l.cfg.NodeCount()
	l.state.SetWindow(now, l.cfg.Window().Milliseconds())
	limitsOf := func(account string) (Limits, bool) {
		limits, ok := l.cfg.Limits.resolve(account)
		return limits.Divide(nodes), ok
	}
	if nodes == 1 || now >= countedDuration(l.state.WindowMillis) {
		return limitsOf
	}
	for i := range reports {
		if limits, ok := limitsOf(reports[i].Account); ok && limits.WindowMillis == 0 {
			l.state.assumeSpent(reports[i].Account, limits)
		}
	}
	return limitsOf
}

// Usage returns what counts here against this node's part of a plan.
func (l *LocalServer) Usage(account string, limits Limits) Usage {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.Usage(account, limits)
}

func (l *LocalServer) TopAccounts(n int) []AccountRate {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.state.TopAccounts(n)
}

// recordSpent counts n messages that were accepted with tokens of another State.
func (s *State) recordSpent(account string, n int64, l Limits) {
	u, window := s.usageForUpdate(account, l), s.windowFor(l)
	u.advance(s.Now, window, l)
	u.spend(n, s.Now, window)
	u.BucketLevel = max(0, u.BucketLevel-n*window)
}

// assumeSpent gives a new account a usage in which all of Rate was spent evenly over the window
// that ended at 0, and all of Burst at its end.
func (s *State) assumeSpent(account string, l Limits) {
	if _, known := s.Usages[account]; known {
		return
	}
	u := &accountUsage{Limits: l}
	for i := range int64(subWindows) {
		if n := l.Rate*(i+1)/subWindows - l.Rate*i/subWindows; n > 0 {
			u.spend(n, (i+1-subWindows)*s.WindowMillis/subWindows, s.WindowMillis)
		}
	}
	s.Usages[account] = u
}

type LeaseSource uint32 // says who holds accounts to their plans

const (
	SourceCluster LeaseSource = iota // the group, which lends tokens to this node
	SourceLocal                      // this node by itself, with tokens from Config.Local
	SourceNone                       // the group cannot be asked, and nothing is admitted without it
)

func (c *Client) Source() LeaseSource { return LeaseSource(c.source.Load()) }

// switchSource notices when Config.Side changes. The node returns to the group only once that answers.
func (c *Client) switchSource(ctx context.Context) {
	from, to := c.Source(), c.cfg.Source()
	if from == to {
		return
	}
	if from == SourceLocal && to == SourceCluster && !c.ensureSession(ctx, to) {
		return
	}
	c.inFlight = nil
	if from != SourceNone {
		c.sessions[from].invalidate(max(c.sessions[from].number, c.sessions[from].lastKnown))
	}
	c.source.Store(uint32(to))
	c.failingSince.Store(nil)
	// All leases of the old side end. Local goes on counting what was spent of them, or may still
	// be.
	var spent []Report
	c.forEachAccount(func(acct *accountState) (enqueue bool) {
		if n := acct.lease.tokens.spent + acct.lease.tokens.reserved; n > 0 {
			spent = append(spent, Report{Account: acct.account, Spent: n})
		}
		acct.resetSessionLocked()
		return false
	})
	if c.cfg.Local != nil {
		c.cfg.Local.recordSpent(spent)
	}
}
