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

// Registry has the gates of services on this node. It is safe for concurrent use. A nil Keeper lets
// every call through.
type Registry struct {
	cfg           Config
	metrics       *metrics
	notifications sync.WaitGroup // calls of the subscriber

	mu           sync.Mutex           // guards all below, and every service
	subscriber   func(service string) // nil if there is none
	settings     Settings
	services     map[string]*service
	healthChecks map[string]func() bool // see AddHealthCheck
	inFlight     map[*Request]struct{}  // that are under way
	unreported   map[*service]struct{}  // of these the group may not know how they stand here
}

const maxServices = 4096 // how many can have a gate on a node

type service struct {
	Breaker
	name              string
	class             *service    // for "webhook:HOST:PORT", the one named "webhook"; nil for others
	replicated        OpenBreaker // as the group has it; with no nodes it is open on all
	reportedUntil     time.Time   // what Until was when the group was last told
	confirmedHealthy  bool        // calls get through here, although other nodes found it closed
	trippedByProvider bool        // it is barred by a report: see Bar
	override          Override    // the last order of an operator; zero if there was none
	earlyProbe        earlyProbeState
	lastUsed          time.Time
	lastLogged        time.Time    // when the log last had the reason of a failure
	countedState      CircuitState // the last one that the metrics have counted
}

func New(cfg Config) *Registry {
	reg := &Registry{cfg: cfg, settings: cfg.Settings, services: map[string]*service{}, healthChecks: map[string]func() bool{},
		inFlight: map[*Request]struct{}{}, unreported: map[*service]struct{}{}}
	reg.metrics = newMetrics(cfg.Registerer, reg)
	return reg
}

const maxBackoffFactor = 10 // the longest wait is so many times the recovery time, for all nodes together

func (reg *Registry) policy() Policy {
	maxBackoff := maxBackoffFactor * reg.settings.RecoveryTime / time.Duration(max(len(reg.cfg.Members()), 1))
	return Policy{FailureThreshold: reg.settings.FailureThreshold, InitialBackoff: reg.settings.RecoveryTime, MaxBackoff: max(maxBackoff, reg.settings.RecoveryTime)}
}

// Request is a call to a service. A nil Call is one that no gate watches.
type Request struct {
	registry *Registry
	service  *service
	permit   Permit
	timedOut bool // it has taken too long, and counts as failed

	// regularProbeAt is when the next regular probe is due, if this call is an early probe.
	regularProbeAt time.Time
}

// Allow asks for one call. It returns false if there must be none now, and never blocks. Otherwise,
// End must be called.
func (reg *Registry) Allow(name string) (req *Request, ok bool) {
	if reg == nil {
		return nil, true
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	s := reg.ensureServiceLocked(name, now)
	if s == nil { // there are too many services, and this one goes without a gate
		return nil, true
	}
	s.lastUsed = now
	switch {
	case s.isForcedOpen():
		return nil, false
	case s.override.Mode == ForcedClosed:
		return nil, true
	}
	if isHealthy := reg.healthChecks[name]; isHealthy != nil && isHealthy() {
		s.ExpediteProbe(now)
	}
	var regularProbeAt time.Time
	if s.mayProbeEarly(now) {
		regularProbeAt = s.BlockedUntil
		s.ExpediteProbe(now)
	}
	permit, ok := s.Breaker.Allow(now, reg.settings.Timeout)
	if !ok {
		return nil, false
	}
	if permit.isProbe {
		reg.markChangedLocked(s) // if the call takes long, the other nodes hear that somebody tries
	}
	req = &Request{registry: reg, service: s, permit: permit, regularProbeAt: regularProbeAt}
	reg.inFlight[req] = struct{}{}
	return req, true
}

// Done says how the call went. why is the reason of a failure, without secrets. Only the first End
// of a call counts. If the call has taken too long, it has failed already, but an answer still
// shows that the service is back.
func (req *Request) Done(outcome Outcome, reason string) {
	if req == nil {
		return
	}
	reg, now := req.registry, time.Now()
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if req.timedOut && outcome == Success && req.service.Phase == PhaseOpen && !req.service.Fatal {
		req.service.Reset(now)
		reg.logTransitionLocked(req.service)
		reg.markChangedLocked(req.service)
		reg.notifyLocked(req.service)
	}
	reg.finishRequestLocked(req, outcome, reason, now)
}

const failureLogInterval = time.Minute // how often the log says why calls to a service fail

func (reg *Registry) finishRequestLocked(req *Request, outcome Outcome, reason string, now time.Time) {
	s := req.service
	if _, inFlight := reg.inFlight[req]; !inFlight {
		return
	}
	delete(reg.inFlight, req)
	if s.override.Mode != "" {
		return
	}
	reason = sanitizeReason(reason)
	if outcome >= Failure && now.Sub(s.lastLogged) >= failureLogInterval {
		s.lastLogged = now
		reg.cfg.Logger.Info("A call to a service failed.", "service", s.name, "reason", reason)
	}
	if outcome == Success && s.trippedByProvider && s.Phase == PhaseOpen { // its report may still come
		s.trippedByProvider, s.Probing, s.BlockedUntil = false, false, now.Add(ProviderReportDelay)
		return
	}
	previousPhase, failedProbes := s.Phase, s.FailedProbes
	transitioned := s.Breaker.Record(req.permit, outcome, reason, reg.policy(), now)
	if req.IsEarlyProbe() && req.permit.generation == s.generation && outcome != FatalFailure {
		// A failed early probe neither restarts nor doubles the recovery time. In a cluster, its
		// report postpones the regular probe by one round of turns: see scheduleProbeLocked.
		s.FailedProbes, s.BlockedUntil = failedProbes, req.regularProbeAt
		if outcome != Neutral { // a request was made, so the interval starts again on all nodes
			s.earlyProbe.permitUntil, s.reportedUntil = time.Time{}, time.Time{}
		}
	}
	if outcome == Success && previousPhase == PhaseSuspect {
		s.confirmedHealthy = true
	}
	if transitioned {
		reg.logTransitionLocked(s)
	}
	if previousPhase == PhaseClosed && s.Phase == PhaseClosed {
		return
	}
	reg.markChangedLocked(s)
	if s.BlockedFor(now) == 0 || s.mayProbeEarly(now) {
		reg.notifyLocked(s)
	}
}

func (reg *Registry) logTransitionLocked(s *service) {
	switch {
	case s.Phase != PhaseOpen:
		reg.cfg.Logger.Info("A service works again: its breaker is closed.", "service", s.name)
	case s.Fatal:
		reg.cfg.Logger.Error("A service refuses the appliance. Its messages wait until an operator acts.",
			"service", s.name, "reason", s.Reason, "next_probe", s.BlockedUntil)
	default:
		reg.cfg.Logger.Warn("Calls to a service are paused: its breaker is open.",
			"service", s.name, "failures", s.ConsecutiveFailures, "reason", s.Reason, "next_probe", s.BlockedUntil)
	}
}

// ProviderReportDelay is how long a provider may take to report what became of a message that it has
// accepted.
const ProviderReportDelay = 30 * time.Second

// TripFatal closes the gate of a service because a report says that it refuses us. The service accepts
// messages all the same, so the next one that it takes proves nothing until there was time for
// another report.
func (reg *Registry) TripFatal(name, reason string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	s := reg.ensureServiceLocked(name, now)
	if s == nil || s.override.Mode != "" {
		return
	}
	s.Reason, s.Fatal, s.trippedByProvider = sanitizeReason(reason), true, true
	if s.Phase != PhaseOpen {
		s.ConsecutiveFailures++
		s.Trip(reg.policy(), now)
		reg.logTransitionLocked(s)
	} else if until := now.Add(ProviderReportDelay); until.After(s.BlockedUntil) {
		s.BlockedUntil = until
	}
	reg.markChangedLocked(s)
}

// RetryFatal has a service, or a class of them, that doesn't let us in called as soon as there is
// something to send, because an operator may have mended the cause.
func (reg *Registry) RetryFatal(name string) {
	if reg == nil {
		return
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	for _, s := range reg.services {
		if s.Fatal && (s.name == name || classOf(s.name) == name) {
			s.ExpediteProbe(time.Now())
			reg.notifyLocked(s)
		}
	}
}

// AddHealthCheck adds another way to find out that a service answers. While f returns true, the
// next try need not wait. f must return at once.
func (reg *Registry) AddHealthCheck(name string, isHealthy func() bool) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.healthChecks[name] = isHealthy
}

// Register makes the gate of a service before its first call.
func (reg *Registry) Register(name string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.ensureServiceLocked(name, time.Now())
}

// ensureServiceLocked returns a service, and makes it if it isn't known. It returns nil if there are too
// many.
func (reg *Registry) ensureServiceLocked(name string, now time.Time) *service {
	if s := reg.services[name]; s != nil {
		return s
	}
	if len(reg.services) >= maxServices {
		reg.pruneLocked(now)
	}
	if len(reg.services) >= maxServices || !validName(name) {
		return nil
	}
	s := &service{name: name, lastUsed: now, countedState: StateClosed}
	reg.services[name] = s
	if class := classOf(name); class != "" {
		s.class = reg.ensureServiceLocked(class, now)
	} else if !slices.Contains(BuiltinNames, name) {
		reg.metrics.initSeries(reg, name)
	}
	return s
}

// isForcedOpen reports whether an operator holds back all calls to this service, or to all of its class.
func (s *service) isForcedOpen() bool {
	return s.override.Mode == ForcedOpen || s.class != nil && s.class.override.Mode == ForcedOpen
}

// idleResetTimeout is how long a try may be overdue before the gate opens by itself. Messages that wait for
// a retry would call the service every hour, so nobody needs it any more.
const idleResetTimeout = 2 * time.Hour

// pruneLocked opens gates that nobody needs, as they would stay closed for ever. It drops those of
// webhook hosts that are no different from new ones.
func (reg *Registry) pruneLocked(now time.Time) {
	for name, s := range reg.services {
		if s.Phase != PhaseClosed && now.Sub(s.BlockedUntil) > idleResetTimeout {
			s.Reset(now)
			reg.markChangedLocked(s)
		}
		_, unreported := reg.unreported[s]
		hasState := s.Phase != PhaseClosed || s.ConsecutiveFailures > 0 || len(s.replicated.Nodes) > 0 || s.override.Operator != "" || unreported
		if !hasState && now.Sub(s.lastUsed) >= reg.settings.RecoveryTime && strings.Contains(name, ":") {
			delete(reg.services, name)
		}
	}
}

const (
	timeoutCheckInterval = 250 * time.Millisecond // for calls that take too long
	pruneInterval        = time.Minute
)

// Run watches how long calls take, and tells the group what changes here, until ctx ends. propose
// has the group carry out a report.
func (reg *Registry) Run(ctx context.Context, propose func(context.Context, Report) error) {
	var reporting sync.WaitGroup
	defer reporting.Wait()
	reporting.Go(func() { runPeriodically(ctx, reportInterval, func() { reg.sendReport(ctx, propose) }) })
	nextPrune := time.Now().Add(pruneInterval)
	runPeriodically(ctx, timeoutCheckInterval, func() {
		reg.mu.Lock()
		defer reg.mu.Unlock()
		now := time.Now()
		reg.failTimedOutLocked(now)
		if !now.Before(nextPrune) {
			reg.pruneLocked(now)
			nextPrune = now.Add(pruneInterval)
		}
	})
}

// failTimedOutLocked counts calls as failed that have taken too long, while they still go on.
func (reg *Registry) failTimedOutLocked(now time.Time) {
	for req := range reg.inFlight {
		if now.Sub(req.permit.startedAt) >= reg.settings.Timeout {
			req.timedOut = true
			reg.finishRequestLocked(req, Failure, "no answer within "+reg.settings.Timeout.String(), now)
		}
	}
}

func runPeriodically(ctx context.Context, interval time.Duration, fn func()) {
	ticker := time.NewTicker(interval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
			fn()
		}
	}
}

// BlockedFor returns for how long no call to a service may begin.
func (reg *Registry) BlockedFor(name string) time.Duration {
	if reg == nil {
		return 0
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	s := reg.services[name]
	if s == nil {
		s = &service{class: reg.services[classOf(name)]}
	}
	isHealthy := reg.healthChecks[name]
	switch {
	case s.isForcedOpen():
		return math.MaxInt64 // the subscriber will be told
	case s.override.Mode == ForcedClosed, isHealthy != nil && !s.Probing && isHealthy():
		return 0
	case s.mayProbeEarly(time.Now()):
		return 0
	}
	return s.Breaker.BlockedFor(time.Now())
}

// Subscribe has f called with each service that may be called again. cancel ends that, and waits
// until the last call of f has returned. There can be one subscriber.
func (reg *Registry) Subscribe(f func(service string)) (cancel func()) {
	if reg == nil {
		return func() {}
	}
	reg.setSubscriber(f)
	return func() { reg.setSubscriber(nil); reg.notifications.Wait() }
}

func (reg *Registry) setSubscriber(f func(service string)) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.subscriber = f
}

// notifyLocked tells the subscriber that a service may be called. That runs without the lock, as the
// subscriber may ask the Keeper.
func (reg *Registry) notifyLocked(s *service) {
	if f := reg.subscriber; f != nil {
		reg.notifications.Go(func() { f(s.name) })
	}
}
