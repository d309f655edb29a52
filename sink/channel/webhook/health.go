package webhook

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/net/publicsuffix"

	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/wal/message"
)

const (
	defaultMaxFailureDuration = 5 * 24 * time.Hour

	// An account is warned about a failing endpoint once the endpoint has been failing for
	// MaxFailureDuration / disableWarningTimeDivisor.
	disableWarningTimeDivisor = 5
	// healthPublishInterval limits the Raft commands for an endpoint that flaps between failure
	// and success: a node marks the endpoint as failing at most once per interval, unless the
	// endpoint is edited. The interval is also the delay before a failed publish is retried.
	healthPublishInterval = 10 * time.Minute
	// How long a delivery attempt waits for ReportHealth, and for WarnEndpointOwner.
	publishHealthTimeout = 5 * time.Second
	// maxTrackedURLs bounds memory use. The bound is needed because a client may use a new
	// domain for every message.
	maxTrackedURLs    = 50_000
	urlTrackingWindow = 2 * time.Minute // how long a result counts as recent
	domainHistory     = 24 * time.Hour
	// successHistory outlasts the retries of a batch, which are compared with its successes.
	successHistory = defaultMaxFailureDuration
	// It takes minDomains to blame their failures on this node, or minDomainsOfSeveralAccounts.
	minDomains, minDomainsOfSeveralAccounts = 10, 3
	// restartGrace is how long a node waits for its first success before it counts the failures
	// that began before it started.
	restartGrace = 15 * time.Minute
)

// HealthMonitor decides the replicated state of endpoints. A failed request makes an endpoint
// failing, and a successful one makes it healthy. Whatever shows that state corrects it with Latest.
//
// By default, the monitor warns the account when an endpoint has been failing for a day. It
// disables the endpoint after five days of failures, or immediately on a 410 Gone response.
//
// If publishing a health change to the cluster fails, the monitor tries again after a later
// delivery attempt. For URLs that are not registered as endpoints, the monitor only keeps counts
// (see CountRecentReceivers).
type HealthMonitor struct {
	Endpoints Endpoints
	// MaxFailureDuration is how long an endpoint may keep failing before it is disabled. Messages
	// to a disabled endpoint fail.
	MaxFailureDuration time.Duration
	// WarnEndpointOwner is called when an endpoint has been failing for one fifth of the
	// MaxFailureDuration period, and again when the endpoint is disabled. WarnEndpointOwner may
	// block briefly.
	WarnEndpointOwner func(context.Context, *endpoint.Endpoint)
	Logger            *slog.Logger
	Latest            LatestAttempts

	mu                 sync.Mutex                       // guards the following fields
	failuresByEndpoint map[string]*endpointFailureState // keyed by endpoint ID
	markedFailingAt    map[string]time.Time             // by endpoint ID; see healthPublishInterval
	lastResultByDomain map[string]requestResult         // see receiverDomain

	startedAt             time.Time
	succeededAt, failedAt time.Time // of the last such result for any domain
}

// endpointFailureState is the node-local, unreplicated state of a failing endpoint.
type endpointFailureState struct {
	endpointVersion uint64 // attempts made to another version of the endpoint are ignored
	// failingSince is the time of the first failure after the last success. The field is reset to
	// zero once its value has been replicated to the cluster as the endpoint's FailingSince.
	failingSince        time.Time
	isPublishingHealth  bool      // a ReportHealth call is in flight
	nextHealthPublishAt time.Time // earliest time to retry after ReportHealth has failed
}

// requestResult is the result of one webhook request. If neither ok (a 2xx response) nor
// endpointGone (a 410 response) is set, the request failed in some other way.
type requestResult struct {
	startedAt, at    time.Time
	account          string
	ok, endpointGone bool
	responseCode     string // becomes endpoint.Health.LastResponse
	cause            string // becomes endpoint.Attempt.Cause

	// recordDomainResult sets these fields, which describe the domain.
	succeededAt, failingSince time.Time
	// sampledAt is when new traffic last showed whether the domain works. Timeouts, retries and a
	// backlog make the failures of a batch go on after its successes, but do not advance this time.
	sampledAt time.Time
}

// NewHealthMonitor returns a HealthMonitor with the default MaxFailureDuration. Before using the
// monitor, the caller must set its ReportHealth and WarnEndpointOwner fields.
func NewHealthMonitor(logger *slog.Logger) *HealthMonitor {
	return &HealthMonitor{
		MaxFailureDuration: defaultMaxFailureDuration,
		Logger:             logger,
		startedAt:          time.Now().Truncate(time.Millisecond),
		failuresByEndpoint: map[string]*endpointFailureState{},
		markedFailingAt:    map[string]time.Time{},
		lastResultByDomain: map[string]requestResult{},
	}
}

func (h *HealthMonitor) observeAttempt(
	ctx context.Context, r *message.Record, target deliveryTarget, startedAt time.Time,
	status int, err error,
) {
	// A 429 means that the receiver is busy, not that it is failing.
	if h == nil || ctx.Err() == context.Canceled || status == http.StatusTooManyRequests {
		return
	}
	result := requestResult{
		at:           time.Now().UTC().Truncate(time.Millisecond),
		startedAt:    startedAt,
		account:      strings.Clone(r.Account),
		ok:           err == nil,
		endpointGone: status == http.StatusGone,
	}
	if deliveryErr := sink.AsDeliveryError(err); deliveryErr != nil {
		result.responseCode = cmp.Or(deliveryErr.ChannelCode, deliveryErr.Code)
	}
	h.recordDomainResult(receiverDomain(target.url), result, r, target.endpoint)
	if target.endpoint != nil {
		if cause := errors.Unwrap(err); cause != nil && status == 0 {
			result.cause = sink.SummarizeResponse(cause.Error())
		}
		h.Latest.record(target.endpoint, result)
		h.recordEndpointResult(ctx, target.endpoint, result)
	}
}

// hashURL returns a short hash that identifies a URL, ignoring the URL's query. The hash is used in
// place of the URL because the URL's path may contain a secret.
func hashURL(u *url.URL) string {
	sum := sha256.Sum256([]byte(u.Scheme + "://" + HostPort(u) + u.EscapedPath()))
	return hex.EncodeToString(sum[:8])
}

// receiverDomain identifies the operator of a URL, who may have any number of paths, ports and
// subdomains. The result is the registered domain, or an IP address.
func receiverDomain(u *url.URL) string {
	host := strings.ToLower(strings.TrimSuffix(u.Hostname(), "."))
	if domain, err := publicsuffix.EffectiveTLDPlusOne(host); err == nil && net.ParseIP(host) == nil {
		host = domain
	}
	return strings.Clone(host)
}

// firstFailure returns when an endpoint, which may be nil, or else a message began to fail. Both
// times survive a restart. It returns zero if neither has failed before.
func firstFailure(r *message.Record, e *endpoint.Endpoint) time.Time {
	switch {
	case e != nil && !e.FailingSince.IsZero():
		return e.FailingSince
	case len(r.Attempts) > 0:
		return r.Attempts[0].At
	}
	return time.Time{}
}

// recordDomainResult records the result for the message r. Its endpoint e may be nil.
func (h *HealthMonitor) recordDomainResult(
	domain string, result requestResult, r *message.Record, e *endpoint.Endpoint,
) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if result.ok {
		h.succeededAt, result.succeededAt, result.sampledAt = result.at, result.at, result.at
	} else {
		last := h.lastResultByDomain[domain]
		since := cmp.Or(firstFailure(r, e), result.at)
		if since.Before(last.succeededAt) {
			since = time.Time{} // one broken URL of a domain that works
		}
		h.failedAt = result.at
		result.succeededAt, result.failingSince = last.succeededAt, cmp.Or(last.failingSince, since)
		dueAt := latest(r.AcceptedAt(), r.SendAt)
		result.sampledAt = latest(last.sampledAt, dueAt)
		wasExpectedToWork := last.failingSince.IsZero() || last.succeededAt.After(dueAt)
		if wasExpectedToWork && len(r.Attempts) == 0 {
			result.sampledAt = latest(result.sampledAt, result.startedAt)
		}
	}
	evictIfFull(h.lastResultByDomain, maxTrackedURLs)
	h.lastResultByDomain[domain] = result
}

func latest(times ...time.Time) time.Time { return slices.MaxFunc(times, time.Time.Compare) }

// ObserveExpiry counts an expired webhook as a failure of its domain, unless the last request to
// that domain has succeeded, or the message was only waiting for its turn.
func (h *HealthMonitor) ObserveExpiry(r *message.Record) {
	if err := r.Error; err == nil || err.Category == "throttle" ||
		(err.Code == "expired" && !strings.HasSuffix(err.Message, sink.HoldReasonBreakerOpen)) {
		return
	}
	address := r.To
	e, _ := h.Endpoints.Get(r.To)
	if e != nil {
		address = e.URL.Origin()
	}
	u, err := url.Parse(address)
	if err != nil || u.Host == "" {
		return
	}
	domain := receiverDomain(u)
	h.mu.Lock()
	works := h.lastResultByDomain[domain].ok
	h.mu.Unlock()
	if !works {
		now := time.Now().Truncate(time.Millisecond)
		result := requestResult{startedAt: now, at: now, account: strings.Clone(r.Account)}
		h.recordDomainResult(domain, result, r, e)
	}
}

// evictIfFull removes arbitrary entries from m until m has fewer than maxSize entries.
func evictIfFull[K comparable, V any](m map[K]V, maxSize int) {
	for key := range m {
		if len(m) < maxSize {
			return
		}
		delete(m, key)
	}
}

// ReceiverCounts counts the domains to which this node has sent requests in the last two minutes,
// or since its last successful request.
type ReceiverCounts struct {
	Attempted int `json:"attempted"` // at most maxTrackedURLs
	Failed    int `json:"failed"`    // the last request failed
	// IsOutage means that so many are failing that the cause is probably on this node's side.
	IsOutage bool `json:"outage,omitzero"`
}

// domainTally counts domains, in total and for each account.
type domainTally struct {
	ReceiverCounts
	byAccount map[string]ReceiverCounts
	worst     string // the account with the most failed domains
}

func newDomainTally() *domainTally { return &domainTally{byAccount: map[string]ReceiverCounts{}} }

func (t *domainTally) add(result requestResult) {
	own := t.byAccount[result.account]
	t.Attempted, own.Attempted = t.Attempted+1, own.Attempted+1
	if !result.ok {
		t.Failed, own.Failed = t.Failed+1, own.Failed+1
	}
	t.byAccount[result.account] = own
	// Without the second criterion, the verdict would depend on the order of the results.
	worst := t.byAccount[t.worst]
	if cmp.Or(own.Failed-worst.Failed, own.Attempted-worst.Attempted) > 0 {
		t.worst = result.account
	}
}

// isFailing reports whether there are enough domains and most of them have failed, with and without
// those of the worst account.
func (t *domainTally) isFailing() bool {
	worst := t.byAccount[t.worst]
	others, othersFailed := t.Attempted-worst.Attempted, t.Failed-worst.Failed
	isEnough := t.Attempted >= minDomains || (others > 0 && t.Failed >= minDomainsOfSeveralAccounts)
	return isEnough && 2*t.Failed > t.Attempted && (others == 0 || 2*othersFailed > others)
}

// CountRecentReceivers returns the current counts. hasBacklog says whether messages are waiting
// for failing receivers. Without a success, failures count until none has occurred for a day and
// nothing is waiting.
//
// A few receivers are always broken, and on a quiet site their retries are the only requests most
// of the time. The domains that have begun to fail since the last success must therefore be enough
// by themselves, or outnumber those that have worked in the day before it. If other requests still
// succeed, the failures must be the majority both of the last two minutes and of the new traffic.
func (h *HealthMonitor) CountRecentReceivers(hasBacklog bool) ReceiverCounts {
	h.mu.Lock()
	defer h.mu.Unlock()

	recent, current, streak := newDomainTally(), newDomainTally(), newDomainTally()
	now, working, newlyFailing := time.Now(), 0, 0
	isOngoing := hasBacklog || now.Sub(h.failedAt) < domainHistory
	isStarting := now.Sub(h.startedAt) < restartGrace
	for domain, result := range h.lastResultByDomain {
		switch age := now.Sub(result.at); {
		case age < urlTrackingWindow:
			recent.add(result)
			current.add(result)
		case isOngoing && !result.ok && result.at.After(h.succeededAt):
			current.add(result)
		case age >= successHistory, !result.ok && age >= domainHistory:
			delete(h.lastResultByDomain, domain)
			continue
		}

		switch since := result.failingSince; {
		case since.IsZero():
			if h.succeededAt.Sub(result.at) < domainHistory {
				working++
			}
		case isStarting && since.Before(h.startedAt):
		case since.After(h.succeededAt):
			newlyFailing++
			if result.sampledAt.After(h.succeededAt) {
				streak.add(result)
			}
		}
	}

	counts := current.ReceiverCounts
	counts.IsOutage = (current.isFailing() && (newlyFailing > working || streak.isFailing())) ||
		(recent.Attempted >= minDomains && recent.isFailing() && h.isNewTrafficFailing())
	return counts
}

// isNewTrafficFailing reports whether most of the domains that have been sampled since some time
// are failing. h.mu must be held.
func (h *HealthMonitor) isNewTrafficFailing() bool {
	newestFirst := func(a, b requestResult) int { return b.sampledAt.Compare(a.sampledAt) }
	tally := newDomainTally()
	for _, result := range slices.SortedFunc(maps.Values(h.lastResultByDomain), newestFirst) {
		tally.add(result)
		if tally.Attempted >= minDomains && tally.isFailing() {
			return true
		}
	}
	return false
}

// recordEndpointResult updates an endpoint's health with the result of a request. If the health has
// changed, the new health is published to the cluster.
func (h *HealthMonitor) recordEndpointResult(ctx context.Context, e *endpoint.Endpoint, result requestResult) {
	nextHealth, s, shouldPublish := h.evaluateEndpoint(e, result)
	if !shouldPublish {
		return
	}
	// If the request timed out, ctx has already expired, but the failure must still be published.
	ctx = context.WithoutCancel(ctx)
	publishCtx, cancel := context.WithTimeout(ctx, publishHealthTimeout)
	defer cancel()
	updatedEndpoint, err := h.Endpoints.ReportHealth(publishCtx,
		endpoint.ReportHealth{ID: e.ID, EndpointVersion: e.Version, Health: nextHealth})
	h.mu.Lock()
	// If ReportHealth failed, delay the next ReportHealth call for this endpoint. The delay is
	// also set after a successful call, but then has no effect. A successful call increments the
	// endpoint's version, and this node discards its state for the endpoint (s) when the version
	// changes.
	s.isPublishingHealth, s.nextHealthPublishAt = false, result.at.Add(healthPublishInterval)
	if err == nil && e.FailingSince.IsZero() {
		evictIfFull(h.markedFailingAt, maxTrackedURLs)
		h.markedFailingAt[e.ID] = result.at
	}
	h.mu.Unlock()
	if err == nil && ((nextHealth.DisableWarningSent && !e.DisableWarningSent) || nextHealth.IsDisabled()) {
		h.reportUnhealthyEndpoint(ctx, updatedEndpoint)
	}
}

// evaluateEndpoint returns an endpoint's health after a request, and whether that health must be
// published to the cluster. The parameter e holds the endpoint's state from when the request
// started.
func (h *HealthMonitor) evaluateEndpoint(
	e *endpoint.Endpoint, result requestResult,
) (nextHealth endpoint.Health, s *endpointFailureState, shouldPublish bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	s = h.failuresByEndpoint[e.ID]
	switch {
	// Ignore the result if the endpoint was modified after the request started.
	case s != nil && s.endpointVersion > e.Version:
		return nextHealth, s, false
	case result.ok && e.FailingSince.IsZero():
		if s != nil {
			s.failingSince = time.Time{} // the other fields must keep limiting ReportHealth calls
		}
		return nextHealth, s, false
	}

	if s == nil || s.endpointVersion != e.Version {
		evictIfFull(h.failuresByEndpoint, maxTrackedURLs)
		s = &endpointFailureState{endpointVersion: e.Version}
		h.failuresByEndpoint[e.ID] = s
	}

	switch {
	case result.ok:
		shouldPublish = true
	case e.FailingSince.IsZero(): // the endpoint's replicated state does not show the failure yet
		s.failingSince = cmp.Or(s.failingSince, result.at)
		nextHealth = h.healthAfterFailure(e.Health, s.failingSince, result)
		markedAt := h.markedFailingAt[e.ID]
		isFlapping := result.at.Sub(markedAt) < healthPublishInterval &&
			!e.UpdatedAt.After(markedAt)
		shouldPublish = result.endpointGone || !isFlapping
	default:
		nextHealth = h.healthAfterFailure(e.Health, e.FailingSince, result)
		shouldPublish = nextHealth.DisableWarningSent != e.DisableWarningSent || nextHealth.IsDisabled()
	}

	shouldPublish = shouldPublish && !s.isPublishingHealth && !result.at.Before(s.nextHealthPublishAt)
	s.isPublishingHealth = s.isPublishingHealth || shouldPublish
	return nextHealth, s, shouldPublish
}

// healthAfterFailure returns an endpoint's health after a failed request. The endpoint has been
// failing since the time failingSince. The stages are failing, warned and disabled, and each
// failure advances the endpoint by at most one stage. Otherwise the second failure of a rarely used
// endpoint could disable it without a warning.
func (h *HealthMonitor) healthAfterFailure(
	next endpoint.Health, failingSince time.Time, result requestResult,
) endpoint.Health {
	next.FailingSince, next.LastResponse = failingSince, result.responseCode
	switch failingFor := result.at.Sub(failingSince); {
	case result.endpointGone:
		next.DisabledAt, next.DisabledReason = result.at, endpoint.DisabledAfterHTTP410
	case !next.DisableWarningSent && failingFor >= h.MaxFailureDuration/disableWarningTimeDivisor:
		next.DisableWarningSent = true
	case next.DisableWarningSent && failingFor >= h.MaxFailureDuration:
		next.DisabledAt, next.DisabledReason = result.at, endpoint.DisabledAfterFailures
	}
	return next
}

// reportUnhealthyEndpoint logs that an endpoint is failing or has been disabled, and warns the
// account that owns the endpoint.
func (h *HealthMonitor) reportUnhealthyEndpoint(ctx context.Context, e *endpoint.Endpoint) {
	log := h.Logger.With("account", e.Account, "endpoint", e.ID, "failing_since", e.FailingSince)
	if e.IsDisabled() {
		log.Error("endpoint disabled; re-enable it with forebay endpoint enable", "reason", e.DisabledReason)
	} else {
		log.Warn("endpoint keeps failing and will be disabled", "disable_at", e.FailingSince.Add(h.MaxFailureDuration))
	}
	ctx, cancel := context.WithTimeout(ctx, publishHealthTimeout)
	defer cancel()
	h.WarnEndpointOwner(ctx, e)
}
