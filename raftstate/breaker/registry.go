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

// Config configures a Registry. All fields except Registerer are required.
type Config struct {
	Node uint16
	// Members returns the IDs of the cluster's members, including this node, or none while the node
	// is not in a cluster. The Registry may reorder the returned slice.
	Members    func() []uint16
	Settings   Settings // used until the cluster's settings are known
	Logger     *slog.Logger
	Registerer prometheus.Registerer // nil registers no metrics
}

// Registry holds this node's circuit breakers, one for each service. It is safe for concurrent use.
// A nil Registry allows every request.
type Registry struct {
	cfg           Config
	metrics       *metrics
	notifications sync.WaitGroup // running calls of the subscriber callback

	mu           sync.Mutex           // guards the fields below, and every service
	subscriber   func(service string) // nil if there is none
	settings     Settings
	services     map[string]*service
	healthChecks map[string]func() bool // see AddHealthCheck
	inFlight     map[*Request]struct{}  // allowed requests that have neither finished nor timed out
	unreported   map[*service]struct{}  // services whose local state may not be replicated yet
}

const maxServices = 4096 // limits the number of breakers on a node

// service is the circuit breaker of one named service on this node, with its replication state.
type service struct {
	Breaker
	name              string
	class             *service    // for "webhook:HOST:PORT", the service "webhook"; otherwise nil
	replicated        OpenBreaker // the cluster's view; empty Nodes means closed on all nodes
	reportedUntil     time.Time   // the value of BlockedUntil that was last replicated
	confirmedHealthy  bool        // a probe succeeded here although other nodes have tripped
	trippedByProvider bool        // tripped by an asynchronous provider report: see TripFatal
	override          Override    // the latest operator override; zero if there was none
	earlyProbe        earlyProbeState
	lastUsed          time.Time
	lastLogged        time.Time    // when the reason for a failure was last logged
	countedState      CircuitState // the last state counted in the transitions metric
}

// New returns a Registry in which all breakers are closed. Request timeouts and replication take
// effect only while Run is running.
func New(cfg Config) *Registry {
	reg := &Registry{cfg: cfg, settings: cfg.Settings, services: map[string]*service{}, healthChecks: map[string]func() bool{},
		inFlight: map[*Request]struct{}{}, unreported: map[*service]struct{}{}}
	reg.metrics = newMetrics(cfg.Registerer, reg)
	return reg
}

// maxBackoffFactor caps the cluster-wide interval between probes, as a multiple of the recovery
// time.
const maxBackoffFactor = 10

func (reg *Registry) policy() Policy {
	maxBackoff := maxBackoffFactor * reg.settings.RecoveryTime / time.Duration(max(len(reg.cfg.Members()), 1))
	return Policy{FailureThreshold: reg.settings.FailureThreshold, InitialBackoff: reg.settings.RecoveryTime, MaxBackoff: max(maxBackoff, reg.settings.RecoveryTime)}
}

// Request is an in-flight request to a service. A nil Request is valid, and stands for a request
// that no breaker tracks.
type Request struct {
	registry *Registry
	service  *service
	permit   Permit
	timedOut bool // the request exceeded Settings.Timeout and was counted as failed

	// regularProbeAt is when the next regular probe is due, if this request is an early probe.
	regularProbeAt time.Time
}

// Allow reports whether a request to the named service may start now. It never blocks. If ok is
// true, the caller must call req.Done when the request has finished.
func (reg *Registry) Allow(name string) (req *Request, ok bool) {
	if reg == nil {
		return nil, true
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	s := reg.ensureServiceLocked(name, now)
	if s == nil { // too many services, or an invalid name: the request proceeds without a breaker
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
		reg.markChangedLocked(s) // if the probe is slow, the other nodes learn that it is in flight
	}
	req = &Request{registry: reg, service: s, permit: permit, regularProbeAt: regularProbeAt}
	reg.inFlight[req] = struct{}{}
	return req, true
}

// Done records the outcome of the request. reason describes a failure and must not contain secrets.
// Calls of Done after the first are ignored. A request that has timed out was already counted as
// failed, but its late success still closes the breaker, unless the last failure was fatal.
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

// failureLogInterval is the minimum time between log lines about failed requests to one service.
const failureLogInterval = time.Minute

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
		reg.cfg.Logger.Info("A request to a service failed.", "service", s.name, "reason", reason)
	}
	// This breaker was tripped by an asynchronous failure report from the provider (TripFatal). The
	// provider has accepted the probe's message, but may yet report a failure for it too. The
	// breaker therefore stays open for another ProviderReportDelay.
	if outcome == Success && s.trippedByProvider && s.Phase == PhaseOpen {
		s.trippedByProvider, s.Probing, s.BlockedUntil = false, false, now.Add(ProviderReportDelay)
		return
	}
	previousPhase, failedProbes := s.Phase, s.FailedProbes
	transitioned := s.Breaker.Record(req.permit, outcome, reason, reg.policy(), now)
	if req.IsEarlyProbe() && req.permit.generation == s.generation && outcome != FatalFailure {
		// A failed early probe must neither restart nor double the backoff, so restore the regular
		// schedule. In a multi-node cluster, reporting the probe still delays this node's regular
		// probe until the other nodes have had their turn; see scheduleProbeLocked.
		s.FailedProbes, s.BlockedUntil = failedProbes, req.regularProbeAt
		// The probe reached a result. Use up the grant and force a new report, which restarts
		// CriticalProbeInterval on all nodes.
		if outcome != Neutral {
			s.earlyProbe.grantExpiresAt, s.reportedUntil = time.Time{}, time.Time{}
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
		reg.cfg.Logger.Info("A service has recovered; its circuit breaker is closed.",
			"service", s.name)
	case s.Fatal:
		reg.cfg.Logger.Error("A service is rejecting all requests from Forebay. Its messages are "+
			"deferred until an operator fixes the cause.",
			"service", s.name, "reason", s.Reason, "next_probe", s.BlockedUntil)
	default:
		reg.cfg.Logger.Warn("Requests to a service are blocked; its circuit breaker is open.",
			"service", s.name, "failures", s.ConsecutiveFailures, "reason", s.Reason, "next_probe", s.BlockedUntil)
	}
}

// ProviderReportDelay is how long a provider may take to report the delivery status of a message
// that it has accepted.
const ProviderReportDelay = 30 * time.Second

// TripFatal opens a service's breaker after the provider has reported, asynchronously, that it
// rejects all of our messages. Such a provider still accepts requests, so one successful probe
// proves nothing: the breaker stays open for another ProviderReportDelay, in case a new failure
// report arrives. TripFatal has no effect on a breaker that an operator has forced open or closed.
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

// RetryFatal ends the backoff of breakers that tripped on a fatal failure, because an operator may
// have fixed the cause. The next request becomes a probe. name is a service, or a class of services
// such as "webhook".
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

// AddHealthCheck adds an independent health check for a service. While isHealthy returns true, a
// probe does not have to wait for the backoff. isHealthy must not block.
func (reg *Registry) AddHealthCheck(name string, isHealthy func() bool) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.healthChecks[name] = isHealthy
}

// Register creates the breaker of a service before its first request.
func (reg *Registry) Register(name string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.ensureServiceLocked(name, time.Now())
}

// ensureServiceLocked returns the named service, and creates it if necessary. It returns nil if the
// name is invalid or the registry already holds maxServices services.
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

// isForcedOpen reports whether an operator has forced this service's breaker open, either directly
// or through its class ("webhook" covers all webhook hosts).
func (s *service) isForcedOpen() bool {
	return s.override.Mode == ForcedOpen || s.class != nil && s.class.override.Mode == ForcedOpen
}

// idleResetTimeout is how long an open breaker may go unprobed after its backoff has ended before
// it closes automatically. A message that awaits a retry causes a request at least once an hour, so
// after this time no message can be waiting for the service.
const idleResetTimeout = 2 * time.Hour

// pruneLocked closes idle breakers, which would otherwise stay open forever because no request
// probes them. It also deletes the breakers of idle webhook hosts that have no failures, override
// or unreported change.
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
	timeoutCheckInterval = 250 * time.Millisecond // how often in-flight requests are checked
	pruneInterval        = time.Minute
)

// Run enforces the request timeout, prunes idle breakers and reports this node's transitions to the
// cluster, until ctx is canceled. propose submits a report as a Raft command.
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

// failTimedOutLocked records a failure for each in-flight request that has exceeded
// Settings.Timeout. It does not cancel the request.
func (reg *Registry) failTimedOutLocked(now time.Time) {
	for req := range reg.inFlight {
		if now.Sub(req.permit.startedAt) >= reg.settings.Timeout {
			req.timedOut = true
			reg.finishRequestLocked(req, Failure, "no response within "+reg.settings.Timeout.String(), now)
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

// BlockedFor returns how much longer requests to the named service are blocked, or 0 if a request
// may start. For a breaker that is forced open, it returns the maximum duration.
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
		return math.MaxInt64 // the subscriber is notified when the override ends
	case s.override.Mode == ForcedClosed, isHealthy != nil && !s.Probing && isHealthy():
		return 0
	case s.mayProbeEarly(time.Now()):
		return 0
	}
	return s.Breaker.BlockedFor(time.Now())
}

// Subscribe registers f to be called with the name of a service whenever requests to it may be
// allowed again. cancel unsubscribes, and waits for running calls of f to return. A Registry has at
// most one subscriber.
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

// notifyLocked notifies the subscriber that requests to a service may be allowed. The callback runs
// in its own goroutine, without the lock, because it may call back into the Registry.
func (reg *Registry) notifyLocked(s *service) {
	if f := reg.subscriber; f != nil {
		reg.notifications.Go(func() { f(s.name) })
	}
}
