package breaker

import (
	"context"
	"log/slog"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
)

// Config is what a Keeper is made of. All but Registerer must be set.
type Config struct {
	Node       uint16
	Members    func() []uint16 // those of the group, with this node; none while it is in no group
	Settings   Settings        // used until those of the group are known
	Logger     *slog.Logger
	Registerer prometheus.Registerer // nil registers no metrics
}

// Keeper has the gates of services on this node. It is safe for concurrent use. A nil Keeper lets
// every call through.
type Keeper struct {
	cfg     Config
	metrics *metrics
	telling sync.WaitGroup // calls of the subscriber

	mu         sync.Mutex           // guards all below, and every service
	subscriber func(service string) // nil if there is none
	settings   Settings
	services   map[string]*service
	answers    map[string]func() bool // see AddHealthCheck
	calls      map[*Call]struct{}     // that are under way
	untold     map[*service]struct{}  // of these the group may not know how they stand here
}

const maxServices = 4096 // how many can have a gate on a node

type service struct {
	Gate
	name      string
	class     *service  // for "webhook:HOST:PORT", the one named "webhook"; nil for others
	group     Closure   // as the group has it; with no nodes it is open on all
	told      time.Time // what Until was when the group was last told
	confirmed bool      // calls get through here, although other nodes found it closed
	reported  bool      // it is barred by a report: see Bar
	forced    Force     // the last order of an operator; zero if there was none
	early     earlyProbes
	used      time.Time
	logged    time.Time    // when the log last had the reason of a failure
	counted   BreakerState // the last one that the metrics have counted
}

func New(cfg Config) *Keeper {
	k := &Keeper{cfg: cfg, settings: cfg.Settings, services: map[string]*service{}, answers: map[string]func() bool{},
		calls: map[*Call]struct{}{}, untold: map[*service]struct{}{}}
	k.metrics = newMetrics(cfg.Registerer, k)
	return k
}

const slowest = 10 // the longest wait is so many times the recovery time, for all nodes together

func (k *Keeper) rule() Rule {
	longest := slowest * k.settings.Recovery / time.Duration(max(len(k.cfg.Members()), 1))
	return Rule{Failures: k.settings.Threshold, Wait: k.settings.Recovery, Longest: max(longest, k.settings.Recovery)}
}

// Call is a call to a service. A nil Call is one that no gate watches.
type Call struct {
	keeper  *Keeper
	service *service
	pass    Pass
	late    bool // it has taken too long, and counts as failed

	// regularProbe is when the next regular probe is due, if this call is an early probe.
	regularProbe time.Time
}

// Enter asks for one call. It returns false if there must be none now, and never blocks. Otherwise,
// End must be called.
func (k *Keeper) Enter(name string) (c *Call, ok bool) {
	if k == nil {
		return nil, true
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	s := k.serviceLocked(name, now)
	if s == nil { // there are too many services, and this one goes without a gate
		return nil, true
	}
	s.used = now
	switch {
	case s.held():
		return nil, false
	case s.forced.To == ForcedClosed:
		return nil, true
	}
	if answers := k.answers[name]; answers != nil && answers() {
		s.Hurry(now)
	}
	var regularProbe time.Time
	if s.mayProbeEarly(now) {
		regularProbe = s.Until
		s.Hurry(now)
	}
	pass, ok := s.Gate.Enter(now, k.settings.Timeout)
	if !ok {
		return nil, false
	}
	if pass.single {
		k.changedLocked(s) // if the call takes long, the other nodes hear that somebody tries
	}
	c = &Call{keeper: k, service: s, pass: pass, regularProbe: regularProbe}
	k.calls[c] = struct{}{}
	return c, true
}

// End says how the call went. why is the reason of a failure, without secrets. Only the first End
// of a call counts. If the call has taken too long, it has failed already, but an answer still
// shows that the service is back.
func (c *Call) End(v Verdict, why string) {
	if c == nil {
		return
	}
	k, now := c.keeper, time.Now()
	k.mu.Lock()
	defer k.mu.Unlock()
	if c.late && v == Success && c.service.Phase == Closed && !c.service.Barred {
		c.service.Reopen(now)
		k.logLocked(c.service)
		k.changedLocked(c.service)
		k.tellLocked(c.service)
	}
	k.endLocked(c, v, why, now)
}

const logEvery = time.Minute // how often the log says why calls to a service fail

func (k *Keeper) endLocked(c *Call, v Verdict, why string, now time.Time) {
	s := c.service
	if _, under := k.calls[c]; !under {
		return
	}
	delete(k.calls, c)
	if s.forced.To != "" {
		return
	}
	why = reasonOf(why)
	if v >= Failure && now.Sub(s.logged) >= logEvery {
		s.logged = now
		k.cfg.Logger.Info("A call to a service failed.", "service", s.name, "reason", why)
	}
	if v == Success && s.reported && s.Phase == Closed { // its report may still come
		s.reported, s.Trying, s.Until = false, false, now.Add(ReportTime)
		return
	}
	was, tries := s.Phase, s.Tries
	closedOrOpened := s.Gate.End(c.pass, v, why, k.rule(), now)
	if c.Early() && c.pass.turn == s.turn && v != Barred {
		// A failed early probe neither restarts nor doubles the recovery time. In a cluster, its
		// report postpones the regular probe by one round of turns: see waitLocked.
		s.Tries, s.Until = tries, c.regularProbe
		if v != Neutral { // a request was made, so the interval starts again on all nodes
			s.early.permitUntil, s.told = time.Time{}, time.Time{}
		}
	}
	if v == Success && was == Doubted {
		s.confirmed = true
	}
	if closedOrOpened {
		k.logLocked(s)
	}
	if was == Open && s.Phase == Open {
		return
	}
	k.changedLocked(s)
	if s.Wait(now) == 0 || s.mayProbeEarly(now) {
		k.tellLocked(s)
	}
}

func (k *Keeper) logLocked(s *service) {
	switch {
	case s.Phase != Closed:
		k.cfg.Logger.Info("A service works again: its breaker is closed.", "service", s.name)
	case s.Barred:
		k.cfg.Logger.Error("A service refuses the appliance. Its messages wait until an operator acts.",
			"service", s.name, "reason", s.Why, "next_probe", s.Until)
	default:
		k.cfg.Logger.Warn("Calls to a service are paused: its breaker is open.",
			"service", s.name, "failures", s.Fails, "reason", s.Why, "next_probe", s.Until)
	}
}

// ReportTime is how long a provider may take to report what became of a message that it has
// accepted.
const ReportTime = 30 * time.Second

// Bar closes the gate of a service because a report says that it refuses us. The service accepts
// messages all the same, so the next one that it takes proves nothing until there was time for
// another report.
func (k *Keeper) Bar(name, why string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	s := k.serviceLocked(name, now)
	if s == nil || s.forced.To != "" {
		return
	}
	s.Why, s.Barred, s.reported = reasonOf(why), true, true
	if s.Phase != Closed {
		s.Fails++
		s.Close(k.rule(), now)
		k.logLocked(s)
	} else if at := now.Add(ReportTime); at.After(s.Until) {
		s.Until = at
	}
	k.changedLocked(s)
}

// Retry has a service, or a class of them, that doesn't let us in called as soon as there is
// something to send, because an operator may have mended the cause.
func (k *Keeper) Retry(name string) {
	if k == nil {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, s := range k.services {
		if s.Barred && (s.name == name || classOf(s.name) == name) {
			s.Hurry(time.Now())
			k.tellLocked(s)
		}
	}
}

// AddHealthCheck adds another way to find out that a service answers. While f returns true, the
// next try need not wait. f must return at once.
func (k *Keeper) AddHealthCheck(name string, f func() bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.answers[name] = f
}

// Expect makes the gate of a service before its first call.
func (k *Keeper) Expect(name string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.serviceLocked(name, time.Now())
}

// serviceLocked returns a service, and makes it if it isn't known. It returns nil if there are too
// many.
func (k *Keeper) serviceLocked(name string, now time.Time) *service {
	if s := k.services[name]; s != nil {
		return s
	}
	if len(k.services) >= maxServices {
		k.forgetLocked(now)
	}
	if len(k.services) >= maxServices || !validName(name) {
		return nil
	}
	s := &service{name: name, used: now, counted: BreakerClosed}
	k.services[name] = s
	if class := classOf(name); class != "" {
		s.class = k.serviceLocked(class, now)
	} else if !slices.Contains(Names, name) {
		k.metrics.begin(k, name)
	}
	return s
}

// held reports whether an operator holds back all calls to this service, or to all of its class.
func (s *service) held() bool {
	return s.forced.To == ForcedOpen || s.class != nil && s.class.forced.To == ForcedOpen
}

// needless is how long a try may be overdue before the gate opens by itself. Messages that wait for
// a retry would call the service every hour, so nobody needs it any more.
const needless = 2 * time.Hour

// forgetLocked opens gates that nobody needs, as they would stay closed for ever. It drops those of
// webhook hosts that are no different from new ones.
func (k *Keeper) forgetLocked(now time.Time) {
	for name, s := range k.services {
		if s.Phase != Open && now.Sub(s.Until) > needless {
			s.Reopen(now)
			k.changedLocked(s)
		}
		_, untold := k.untold[s]
		known := s.Phase != Open || s.Fails > 0 || len(s.group.On) > 0 || s.forced.Who != "" || untold
		if !known && now.Sub(s.used) >= k.settings.Recovery && strings.Contains(name, ":") {
			delete(k.services, name)
		}
	}
}

const (
	lookEvery   = 250 * time.Millisecond // for calls that take too long
	forgetEvery = time.Minute
)

// Run watches how long calls take, and tells the group what changes here, until ctx ends. propose
// has the group carry out a report.
func (k *Keeper) Run(ctx context.Context, propose func(context.Context, Report) error) {
	var reporting sync.WaitGroup
	defer reporting.Wait()
	reporting.Go(func() { repeat(ctx, reportEvery, func() { k.report(ctx, propose) }) })
	forget := time.Now().Add(forgetEvery)
	repeat(ctx, lookEvery, func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		now := time.Now()
		k.endSlowLocked(now)
		if !now.Before(forget) {
			k.forgetLocked(now)
			forget = now.Add(forgetEvery)
		}
	})
}

// endSlowLocked counts calls as failed that have taken too long, while they still go on.
func (k *Keeper) endSlowLocked(now time.Time) {
	for c := range k.calls {
		if now.Sub(c.pass.began) >= k.settings.Timeout {
			c.late = true
			k.endLocked(c, Failure, "no answer within "+k.settings.Timeout.String(), now)
		}
	}
}

func repeat(ctx context.Context, every time.Duration, do func()) {
	tick := time.NewTicker(every)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
			do()
		}
	}
}

// Wait returns for how long no call to a service may begin.
func (k *Keeper) Wait(name string) time.Duration {
	if k == nil {
		return 0
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.services[name]
	if s == nil {
		s = &service{class: k.services[classOf(name)]}
	}
	answers := k.answers[name]
	switch {
	case s.held():
		return math.MaxInt64 // the subscriber will be told
	case s.forced.To == ForcedClosed, answers != nil && !s.Trying && answers():
		return 0
	case s.mayProbeEarly(time.Now()):
		return 0
	}
	return s.Gate.Wait(time.Now())
}

// Subscribe has f called with each service that may be called again. cancel ends that, and waits
// until the last call of f has returned. There can be one subscriber.
func (k *Keeper) Subscribe(f func(service string)) (cancel func()) {
	if k == nil {
		return func() {}
	}
	k.setSubscriber(f)
	return func() { k.setSubscriber(nil); k.telling.Wait() }
}

func (k *Keeper) setSubscriber(f func(service string)) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.subscriber = f
}

// tellLocked tells the subscriber that a service may be called. That runs without the lock, as the
// subscriber may ask the Keeper.
func (k *Keeper) tellLocked(s *service) {
	if f := k.subscriber; f != nil {
		k.telling.Go(func() { f(s.name) })
	}
}
