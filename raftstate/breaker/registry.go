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
	Settings   Settings // used until the cluster-wide breaker settings are known
	Logger     *slog.Logger
	Registerer prometheus.Registerer // nil registers no metrics
}

// Registry holds this node's circuit breakers, one for each service. It is safe for concurrent use.
// A nil Registry allows every request.
type Registry struct {
	cfg             Config
	metrics         *metrics
	subscriberCalls sync.WaitGroup // running calls of the subscriber callback
	summary         statusSummary

	mu              sync.Mutex           // guards the fields below and every serviceBreaker
	onServiceChange func(service string) // nil if nobody has subscribed
	settings        Settings
	services        map[string]*serviceBreaker
	healthChecks    map[string]func() bool // see AddHealthCheck
	// Allowed requests that have neither finished nor timed out.
	inFlight map[*Request]struct{}
	// breakersToReplicate holds the services whose breaker state on this node may not have been
	// replicated through Raft yet.
	breakersToReplicate map[*serviceBreaker]struct{}
	// breakersToProbeEarly holds the services for which RequestEarlyProbes was recently called.
	breakersToProbeEarly map[*serviceBreaker]struct{}
	// reservedByAccount counts the breakers in services by their reservedFor field.
	reservedByAccount map[string]int
	// accountServiceCount counts the breakers in services for which IsAccountService is true.
	accountServiceCount int
}

// Accounts choose webhook hosts, so the number of hosts that have a breaker on a node is limited.
// Any account can use the first sharedBreakers slots. Beyond those, each account gets at most
// reservedBreakersPerAccount slots, up to a total of maxBreakers, so that one account's hosts
// cannot take the slots of all other accounts. The breakers for IsAccountService take no slots: an
// account has at most one for each provider, and without it a revoked token would be tried forever.
const (
	sharedBreakers             = 4096
	reservedBreakersPerAccount = 32
	maxBreakers                = 2 * sharedBreakers
)

// serviceBreaker holds this node's circuit breaker for one named service, and the state needed to
// replicate that breaker to the other nodes.
type serviceBreaker struct {
	Breaker
	name string
	// parent is the parent service: "webhook" if this service is "webhook:HOST:PORT", and otherwise
	// nil.
	parent *serviceBreaker
	// reservedFor is the account whose reserved slot this breaker takes, or "" for a shared slot.
	reservedFor string
	// replicatedState is the breaker's state as replicated through Raft. If
	// replicatedState.OpenOnNodes is empty, the breaker is closed on all nodes.
	replicatedState OpenBreaker
	// raftBlockedUntil is the breaker's BlockedUntil time as last replicated through Raft.
	raftBlockedUntil time.Time
	// confirmedHealthy means that a request from this node succeeded while the breaker was open on
	// other nodes. It is cleared once that success has been reported to the cluster.
	confirmedHealthy bool
	// Tripped by an asynchronous provider report: see TripOnFatalFailure.
	trippedByProviderReport bool
	operatorOverride        Override // the latest operator override; zero if there was none
	earlyProbe              earlyProbeState
	requestedProbes         map[string]requestedProbes // by account
	lastUsedAt              time.Time
	failureLoggedAt         time.Time    // when the reason for a failure was last logged
	stateAtLastMetricUpdate CircuitState // the state when the transitions metric was last updated
}

// New returns a Registry in which all breakers are closed. The Registry times out requests and
// replicates breaker states only while its Run method is running.
func New(cfg Config) *Registry {
	reg := &Registry{
		cfg:                  cfg,
		settings:             cfg.Settings,
		services:             map[string]*serviceBreaker{},
		healthChecks:         map[string]func() bool{},
		inFlight:             map[*Request]struct{}{},
		breakersToReplicate:  map[*serviceBreaker]struct{}{},
		breakersToProbeEarly: map[*serviceBreaker]struct{}{},
		reservedByAccount:    map[string]int{},
	}
	reg.metrics = newMetrics(cfg.Registerer, reg)
	return reg
}

// maxBackoffFactor limits the backoff of an open breaker. The nodes together probe a failing
// service about once every maxBackoffFactor * RecoveryTime, or more often.
const maxBackoffFactor = 10

func (reg *Registry) policy() Policy {
	maxBackoff := maxBackoffFactor * reg.settings.RecoveryTime / time.Duration(max(len(reg.cfg.Members()), 1))
	return Policy{FailureThreshold: reg.settings.FailureThreshold, InitialBackoff: reg.settings.RecoveryTime,
		MaxBackoff: max(maxBackoff, reg.settings.RecoveryTime)}
}

// Request is an in-flight request to a service. A nil Request is valid, and stands for a request
// that no breaker tracks.
type Request struct {
	registry *Registry
	service  *serviceBreaker
	permit   RequestPermit
	timedOut bool // the request exceeded Settings.Timeout and was counted as failed
	// isRequested marks a test or a requested probe, of which only a success counts.
	isRequested bool

	// nextScheduledProbeAt is the time at which the next regular probe is due. The field is set
	// only if this request is an early probe, which is a probe sent before the breaker's backoff
	// has ended.
	nextScheduledProbeAt time.Time
}

// IsRequested reports whether the request is a test, or a probe that an account has asked for.
func (req *Request) IsRequested() bool { return req != nil && req.isRequested }

// IsProbe reports whether the request tests a breaker that is not closed.
func (req *Request) IsProbe() bool { return req != nil && req.permit.isProbe }

// Allow reports whether a request to the named service may start now. It never blocks. If ok is
// true, the caller must call req.Done when the request has finished.
func (reg *Registry) Allow(name string) (req *Request, ok bool) {
	return reg.AllowFor(name, Caller{})
}

// AllowFor is like Allow, for a request on behalf of an account. The service gets a breaker
// even if other accounts' hosts have taken all shared slots; see sharedBreakers.
func (reg *Registry) AllowFor(name string, caller Caller) (req *Request, ok bool) {
	if reg == nil {
		return nil, true
	}

	reg.mu.Lock()
	defer reg.mu.Unlock()

	now, account := time.Now(), caller.Account
	s := reg.getOrCreateBreakerLocked(name, now)
	if s == nil && account != "" && isValidServiceName(name) && reg.usedSlotsLocked() < maxBreakers &&
		reg.reservedByAccount[account] < reservedBreakersPerAccount {
		s = reg.createBreakerLocked(name, now)
		s.reservedFor = account
		reg.reservedByAccount[account]++
	}

	// No breaker is created if the name is invalid or if the registry already has too many
	// breakers. Only an operator can block a request that has no breaker.
	if s == nil {
		parent := reg.services[serviceKindPrefix(name)]
		return nil, parent == nil || !parent.isForcedOpen()
	}

	s.lastUsedAt = now
	switch {
	case s.isForcedOpen():
		return nil, false
	case s.operatorOverride.Mode == ForcedClosed:
		return nil, true
	case s.startRequestedProbe(caller, now), caller.IsTest && s.Phase == PhaseClosed:
		permit := RequestPermit{startedAt: now, generation: s.generation}
		req = &Request{registry: reg, service: s, permit: permit, isRequested: true}
		reg.inFlight[req] = struct{}{}
		return req, true
	case caller.IsTest:
		return nil, false
	}

	if isHealthy := reg.healthChecks[name]; isHealthy != nil && isHealthy() {
		s.AllowProbeNow(now)
	}
	var regularProbeAt time.Time
	if s.mayProbeEarly(now) {
		regularProbeAt = s.BlockedUntil
		s.AllowProbeNow(now)
	}

	permit, ok := s.Breaker.Allow(now, reg.settings.Timeout)
	if !ok {
		return nil, false
	}
	if permit.isProbe {
		// This request is a probe, which tests whether the service has recovered. Tell the other
		// nodes that the probe has started, so that they know it is still in flight if it takes a
		// long time.
		reg.markServiceChangedLocked(s)
	}

	req = &Request{registry: reg, service: s, permit: permit, nextScheduledProbeAt: regularProbeAt}
	reg.inFlight[req] = struct{}{}
	return req, true
}

// Done records the outcome of the request. The parameter reason describes a failure and must not
// contain secrets. Only the first call has an effect.
//
// A request that has timed out was already counted as failed. If that request succeeds after all,
// it still closes the breaker, unless the breaker's last failure was fatal.
func (req *Request) Done(outcome Outcome, reason string) {
	if req == nil {
		return
	}
	reg, now := req.registry, time.Now()
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if req.timedOut && outcome == OutcomeSuccess && req.service.Phase == PhaseOpen && !req.service.LastFailureWasFatal {
		req.service.Reset(now)
		reg.announceTransitionLocked(req.service)
		reg.markServiceChangedLocked(req.service)
		reg.notifySubscriberLocked(req.service)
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
	if s.operatorOverride.Mode != "" || (req.isRequested && outcome != OutcomeSuccess) {
		return
	}

	reason = sanitizeReason(reason)
	if outcome >= OutcomeFailure && now.Sub(s.failureLoggedAt) >= failureLogInterval {
		s.failureLoggedAt = now
		reg.cfg.Logger.Info("A request to a service failed.", "service", s.name, "reason", reason)
	}

	// This breaker was tripped by an asynchronous failure report from the provider (see
	// TripOnFatalFailure). The provider has now accepted the probe's message, but may still report
	// later that this message failed too. The breaker therefore stays open for another
	// MaxDeliveryReportDelay.
	if outcome == OutcomeSuccess && s.trippedByProviderReport && s.Phase == PhaseOpen {
		s.trippedByProviderReport, s.ProbeInFlight, s.BlockedUntil = false, false, now.Add(MaxDeliveryReportDelay)
		s.earlyProbe.awaitsReportUntil = s.BlockedUntil
		return
	}
	if s.Phase != PhaseOpen { // another node or an operator may have closed it
		s.trippedByProviderReport = false
	}

	previousPhase, previousFailedProbes := s.Phase, s.FailedProbes
	previouslyBlockedUntil := s.BlockedUntil
	var policy Policy
	if outcome >= OutcomeFailure { // only a failure needs the policy, which lists the members
		policy = reg.policy()
	}
	transitioned := s.Breaker.Record(req.permit, outcome, reason, policy, now)

	if req.IsEarlyProbe() && req.permit.generation == s.generation {
		// An early probe is sent ahead of schedule because a critical message is waiting. Its
		// failure must neither restart nor double the backoff, so restore the regular schedule.
		//
		// In a multi-node cluster, the early probe still counts as this node's turn. Once this node
		// has reported the probe, the other nodes send their probes before this node sends another.
		// See scheduleProbeLocked.
		s.FailedProbes, s.BlockedUntil = previousFailedProbes, req.nextScheduledProbeAt
		// An early probe with any outcome other than OutcomeNeutral uses up this node's permission
		// to send an early probe. Clearing raftBlockedUntil forces a new report to the
		// cluster, which restarts CriticalProbeInterval on all nodes.
		if outcome != OutcomeNeutral {
			s.earlyProbe.grantExpiresAt, s.raftBlockedUntil = time.Time{}, time.Time{}
		}
	}

	if outcome == OutcomeSuccess && previousPhase == PhasePeerTripped {
		s.confirmedHealthy = true
	}
	if transitioned {
		reg.announceTransitionLocked(s)
	}

	if previousPhase == PhaseClosed && s.Phase == PhaseClosed {
		return
	}
	reg.markServiceChangedLocked(s)

	// Whoever asked during a probe was told to wait for its timeout, which can exceed the backoff.
	endsSooner := s.BlockedUntil.Before(previouslyBlockedUntil)
	if endsSooner || s.RemainingBlockTime(now) == 0 || s.mayProbeEarly(now) {
		reg.notifySubscriberLocked(s)
	}
}

func (reg *Registry) announceTransitionLocked(s *serviceBreaker) {
	switch {
	case s.Phase != PhaseOpen:
		reg.cfg.Logger.Info("A service has recovered; its circuit breaker is closed.",
			"service", s.name)
	case IsAccountService(s.name):
		reg.cfg.Logger.Info("An account's requests to a provider are failing; its circuit "+
			"breaker is open.", "service", s.name, "reason", s.Reason, "next_probe", s.BlockedUntil)
	case s.LastFailureWasFatal:
		reg.cfg.Logger.Error("A service is rejecting all requests from Forebay. Its messages are "+
			"deferred until an operator fixes the cause.",
			"service", s.name, "reason", s.Reason, "next_probe", s.BlockedUntil)
	default:
		reg.cfg.Logger.Warn("Requests to a service are blocked; its circuit breaker is open.",
			"service", s.name, "failures", s.ConsecutiveFailures, "reason", s.Reason, "next_probe", s.BlockedUntil)
	}
}

// MaxDeliveryReportDelay is how long a provider may take, after accepting a message, to report
// whether the message was delivered.
const MaxDeliveryReportDelay = 30 * time.Second

// TripOnFatalFailure opens a service's breaker after the provider has reported, asynchronously,
// that it rejects all messages. The method has no effect on a breaker that an operator has forced
// open or closed.
//
// Such a provider still responds to each request with success, and reports the failure only later.
// A successful probe therefore does not prove that the provider has recovered. After the first
// successful probe, the breaker stays open for another MaxDeliveryReportDelay, in case a new
// failure report arrives.
func (reg *Registry) TripOnFatalFailure(name, reason string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	now := time.Now()
	s := reg.getOrCreateBreakerLocked(name, now)
	if s == nil || s.operatorOverride.Mode != "" {
		return
	}
	s.Reason, s.LastFailureWasFatal, s.trippedByProviderReport = sanitizeReason(reason), true, true
	if s.Phase != PhaseOpen {
		s.ConsecutiveFailures++
		s.Trip(reg.policy(), now)
		reg.announceTransitionLocked(s)
	} else if blockedUntil := now.Add(MaxDeliveryReportDelay); blockedUntil.After(s.BlockedUntil) {
		s.BlockedUntil = blockedUntil
	}
	reg.markServiceChangedLocked(s)
}

// AllowProbesAfterFatalFailure ends the backoff of the breakers that tripped on a fatal failure.
// The next request through each of these breakers becomes a probe. Call
// AllowProbesAfterFatalFailure when an operator may have fixed the cause. name selects either one
// service or a class of services, such as "webhook".
func (reg *Registry) AllowProbesAfterFatalFailure(name string) {
	if reg == nil {
		return
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	for _, s := range reg.services {
		if s.LastFailureWasFatal && (s.name == name || serviceKindPrefix(s.name) == name) {
			s.AllowProbeNow(time.Now())
			reg.notifySubscriberLocked(s)
		}
	}
}

// Reset closes a service's breaker, which the replicated state must no longer list as open. The
// outcomes of the requests in flight are ignored.
func (reg *Registry) Reset(name string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	if s := reg.services[name]; s != nil {
		s.Reset(time.Now())
		s.replicatedState, s.trippedByProviderReport = OpenBreaker{}, false
		reg.metrics.recordTransition(s)
		reg.notifySubscriberLocked(s)
	}
}

// AddHealthCheck registers isHealthy as a way to check a service's health without sending a probe.
// While isHealthy returns true, the service's open breaker allows a probe without waiting for the
// backoff. isHealthy must not block.
func (reg *Registry) AddHealthCheck(name string, isHealthy func() bool) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.healthChecks[name] = isHealthy
}

// RegisterService creates a service's circuit breaker without waiting for the first request to that
// service.
func (reg *Registry) RegisterService(name string) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.getOrCreateBreakerLocked(name, time.Now())
}

// getOrCreateBreakerLocked returns the named service, and creates it if necessary. It returns nil
// if the name is invalid or if it names a webhook host and the registry already holds
// sharedBreakers services. Hosts therefore cannot crowd out the other services.
func (reg *Registry) getOrCreateBreakerLocked(name string, now time.Time) *serviceBreaker {
	if s := reg.services[name]; s != nil {
		return s
	}
	isHost := serviceKindPrefix(name) == hostClass
	if (isHost && reg.usedSlotsLocked() >= sharedBreakers) || !isValidServiceName(name) {
		return nil
	}
	return reg.createBreakerLocked(name, now)
}

func (reg *Registry) usedSlotsLocked() int { return len(reg.services) - reg.accountServiceCount }

// createBreakerLocked adds a breaker for a service that has none, whatever the limits are.
func (reg *Registry) createBreakerLocked(name string, now time.Time) *serviceBreaker {
	s := &serviceBreaker{name: name, lastUsedAt: now, stateAtLastMetricUpdate: StateClosed}
	reg.services[name] = s
	if IsAccountService(name) {
		reg.accountServiceCount++
	}
	if class := serviceKindPrefix(name); class != "" {
		s.parent = reg.getOrCreateBreakerLocked(class, now)
	} else if !slices.Contains(BuiltinServiceNames, name) {
		reg.metrics.initSeries(reg, name)
	}
	return s
}

// isForcedOpen reports whether an operator has forced this service's breaker open, either directly
// or through the parent service. For example, "webhook" is the parent of all webhook hosts.
func (s *serviceBreaker) isForcedOpen() bool {
	return s.operatorOverride.Mode == ForcedOpen || (s.parent != nil && s.parent.operatorOverride.Mode == ForcedOpen)
}

// idleBreakerResetTimeout is how long an open breaker waits for a probe after its backoff has
// ended. If no probe is sent in that time, the breaker closes automatically. A waiting message is
// retried at least once an hour, and that retry would serve as the probe. Two hours without a probe
// therefore mean that no message is waiting for the service.
const idleBreakerResetTimeout = 2 * time.Hour

// pruneLocked resets idle circuit breakers to the closed (healthy) phase. An open breaker normally
// closes after a successful probe request. An idle breaker has no requests to use as probes, so it
// would otherwise stay open forever.
//
// pruneLocked also deletes the breakers of idle webhook hosts and account services. It keeps a
// breaker in any of these cases:
//   - The breaker has recorded failures, and was used within idleBreakerResetTimeout.
//   - It is open on any node.
//   - It has an operator override.
//   - It has a change that has not yet been reported to the cluster.
func (reg *Registry) pruneLocked(now time.Time) {
	for name, s := range reg.services {
		s.forgetOldRequestedProbes(now)
		if s.Phase != PhaseClosed && now.Sub(s.BlockedUntil) > idleBreakerResetTimeout {
			s.Reset(now)
			reg.markServiceChangedLocked(s)
		}
		_, hasUnreportedChange := reg.breakersToReplicate[s]
		isFailing := s.ConsecutiveFailures > 0 && now.Sub(s.lastUsedAt) <= idleBreakerResetTimeout
		isWorthKeeping := s.Phase != PhaseClosed || isFailing ||
			len(s.replicatedState.OpenOnNodes) > 0 || s.operatorOverride.Operator != "" ||
			hasUnreportedChange
		if !isWorthKeeping && now.Sub(s.lastUsedAt) >= reg.settings.RecoveryTime && strings.Contains(name, ":") {
			delete(reg.services, name)
			if IsAccountService(name) {
				reg.accountServiceCount--
			}
			if reg.reservedByAccount[s.reservedFor]--; reg.reservedByAccount[s.reservedFor] <= 0 {
				delete(reg.reservedByAccount, s.reservedFor)
			}
		}
	}
}

const (
	// requestTimeoutCheckInterval is how often the registry checks whether requests in flight have
	// timed out.
	requestTimeoutCheckInterval = 250 * time.Millisecond
	pruneInterval               = time.Minute
)

// Run enforces the request timeout, prunes idle breakers and reports the state changes of this
// node's breakers to the cluster. It returns when ctx is canceled. proposeReport submits a
// report as a Raft command.
func (reg *Registry) Run(ctx context.Context, proposeReport func(context.Context, StateReport) error) {
	var reporterWG sync.WaitGroup
	defer reporterWG.Wait()
	reporterWG.Go(func() {
		runPeriodically(ctx, minReportInterval, func() { reg.proposeBreakerReport(ctx, proposeReport) })
	})
	nextPrune := time.Now().Add(pruneInterval)
	runPeriodically(ctx, requestTimeoutCheckInterval, func() {
		reg.mu.Lock()
		defer reg.mu.Unlock()
		now := time.Now()
		reg.failTimedOutRequestsLocked(now)
		if !now.Before(nextPrune) {
			reg.pruneLocked(now)
			nextPrune = now.Add(pruneInterval)
		}
	})
}

// failTimedOutRequestsLocked records a failure for each in-flight request that has exceeded
// Settings.Timeout. It does not cancel the request.
func (reg *Registry) failTimedOutRequestsLocked(now time.Time) {
	for req := range reg.inFlight {
		if now.Sub(req.permit.startedAt) >= reg.settings.Timeout {
			req.timedOut = true
			reg.finishRequestLocked(req, OutcomeFailure, "no response within "+reg.settings.Timeout.String(), now)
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

// RemainingBlockTime returns how much longer requests to the named service are blocked, or 0 if a
// request may start. For a breaker that is forced open, it returns the largest possible
// time.Duration.
func (reg *Registry) RemainingBlockTime(name string) time.Duration {
	return reg.RemainingBlockTimeFor(name, Caller{})
}

// RemainingBlockTimeFor is like RemainingBlockTime, for the requests of one caller.
func (reg *Registry) RemainingBlockTimeFor(name string, caller Caller) time.Duration {
	if reg == nil {
		return 0
	}
	reg.mu.Lock()
	defer reg.mu.Unlock()
	s := reg.services[name]
	if s == nil {
		s = &serviceBreaker{parent: reg.services[serviceKindPrefix(name)]}
	}
	isHealthy := reg.healthChecks[name]
	probeWait, isProbeWanted := s.timeUntilRequestedProbe(caller, time.Now())
	switch {
	case s.isForcedOpen():
		// There is no known end. The Subscribe callback is called when the operator's override
		// ends.
		return math.MaxInt64
	case s.operatorOverride.Mode == ForcedClosed, isHealthy != nil && !s.ProbeInFlight && isHealthy():
		return 0
	case isProbeWanted && caller.IsTest:
		return probeWait
	case s.mayProbeEarly(time.Now()):
		return 0
	case isProbeWanted:
		return min(probeWait, s.Breaker.RemainingBlockTime(time.Now()))
	}
	return s.Breaker.RemainingBlockTime(time.Now())
}

// Subscribe registers f as a callback. Whenever requests to a service may be allowed again, f is
// called with the name of that service. The returned function cancel unsubscribes f, and waits for
// running calls of f to return. A Registry has at most one subscriber.
func (reg *Registry) Subscribe(f func(service string)) (cancel func()) {
	if reg == nil {
		return func() {}
	}
	reg.setSubscriber(f)
	return func() { reg.setSubscriber(nil); reg.subscriberCalls.Wait() }
}

func (reg *Registry) setSubscriber(f func(service string)) {
	reg.mu.Lock()
	defer reg.mu.Unlock()
	reg.onServiceChange = f
}

// notifySubscriberLocked tells the subscriber that requests to a service may now be allowed. The
// subscriber runs in its own goroutine and without the Registry's lock, because it may call back
// into the Registry.
func (reg *Registry) notifySubscriberLocked(s *serviceBreaker) {
	if f := reg.onServiceChange; f != nil {
		reg.subscriberCalls.Go(func() { f(s.name) })
	}
}
