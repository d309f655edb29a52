package webhook

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"log/slog"
	"net/http"
	"net/url"
	"sync"
	"time"

	"forebay/raftstate/endpoint"
	"forebay/sink"
)

const (
	defaultDisableAfter = 5 * 24 * time.Hour

	warnAfterDivisor    = 5                // an account is warned after this part of the limit, a fifth
	publishFailureAfter = 10 * time.Minute // when the other nodes are told of an endpoint that fails, and told again after a refusal
	publishTimeout      = 5 * time.Second  // how long a call waits for that
	maxTrackedURLs      = 50_000           // addresses may contain the number of an order, and be used only once
	recentWindow        = 2 * time.Minute
)

// HealthMonitor follows the endpoints. It warns accounts about those that have failed for a day, and
// switches off those that have failed for days, or that say that they are gone. If the other nodes
// can't be told, a later call does it. The addresses that are an account's own are only counted.
type HealthMonitor struct {
	// PublishHealth tells all nodes how an endpoint is doing, and returns it as it is then. It refuses if
	// the endpoint has changed.
	PublishHealth func(context.Context, endpoint.ReportHealth) (*endpoint.Endpoint, error)
	// DisableAfter is how long an endpoint may fail before it is switched off, and its messages fail.
	DisableAfter time.Duration
	// WarnAccount is called when an endpoint has failed for a fifth of the limit, and when it is switched
	// off. It may take a moment.
	WarnAccount func(context.Context, *endpoint.Endpoint)
	Logger      *slog.Logger

	mu              sync.Mutex               // guards what follows
	failing         map[string]*failureState // endpoints that fail, by id
	lastResultByURL map[string]requestResult // the last call to each address, by a name for it
}

// failureState is what only this node knows about an endpoint that fails.
type failureState struct {
	endpointVersion uint64    // of the endpoint; what was seen of another one doesn't count
	failingSince    time.Time // since when, without a success; zero if the endpoint itself says that
	publishing      bool      // they are being told
	nextPublishAt   time.Time // when they may be told again after a refusal
}

// requestResult says how a call ended. If it was neither ok nor gone, it failed.
type requestResult struct {
	at           time.Time
	ok, gone     bool
	responseCode string // see endpoint.Health
}

// NewHealthMonitor returns a Health with the usual limit. Observe and Warn must be set before it is used.
func NewHealthMonitor(logger *slog.Logger) *HealthMonitor {
	return &HealthMonitor{
		DisableAfter:    defaultDisableAfter,
		Logger:          logger,
		failing:         map[string]*failureState{},
		lastResultByURL: map[string]requestResult{},
	}
}

func (h *HealthMonitor) observe(ctx context.Context, target target, status int, err error) {
	if h == nil || ctx.Err() == context.Canceled || status == http.StatusTooManyRequests { // busy is not broken
		return
	}
	result := requestResult{at: time.Now().UTC().Truncate(time.Millisecond), ok: err == nil, gone: status == http.StatusGone}
	if deliveryErr := sink.AsDeliveryError(err); deliveryErr != nil {
		result.responseCode = cmp.Or(deliveryErr.ChannelCode, deliveryErr.Code)
	}
	h.recordURLResult(hashURL(target.url), result)
	if target.endpoint != nil {
		h.recordEndpointResult(ctx, target.endpoint, result)
	}
}

// hashURL names an address without its query, and without saying it: its path may be a secret.
func hashURL(u *url.URL) string {
	sum := sha256.Sum256([]byte(u.Scheme + "://" + HostPort(u) + u.EscapedPath()))
	return hex.EncodeToString(sum[:8])
}

func (h *HealthMonitor) recordURLResult(urlHash string, result requestResult) {
	h.mu.Lock()
	defer h.mu.Unlock()
	evictIfFull(h.lastResultByURL, maxTrackedURLs)
	h.lastResultByURL[urlHash] = result
}

// evictIfFull removes any element of a map that is full.
func evictIfFull[K comparable, V any](m map[K]V, maxSize int) {
	for key := range m {
		if len(m) < maxSize {
			return
		}
		delete(m, key)
	}
}

// RecentCounts returns how many addresses this node has called within the last two minutes, and how many
// of them have answered. If there are very many, it counts some of them.
func (h *HealthMonitor) RecentCounts() (requested, succeeded int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for urlHash, result := range h.lastResultByURL {
		switch {
		case time.Since(result.at) >= recentWindow:
			delete(h.lastResultByURL, urlHash)
			continue
		case result.ok:
			succeeded++
		}
		requested++
	}
	return requested, succeeded
}

// recordEndpointResult tells the other nodes what a call means, if they don't know that yet.
func (h *HealthMonitor) recordEndpointResult(ctx context.Context, e *endpoint.Endpoint, result requestResult) {
	next, s, shouldPublish := h.evaluateEndpoint(e, result)
	if !shouldPublish {
		return
	}
	publishCtx, cancel := context.WithTimeout(ctx, publishTimeout)
	defer cancel()
	updated, err := h.PublishHealth(publishCtx, endpoint.ReportHealth{ID: e.ID, Version: e.Version, Health: next})
	h.mu.Lock()
	s.publishing, s.nextPublishAt = false, result.at.Add(publishFailureAfter) // if all nodes know, the next call is to another version
	h.mu.Unlock()
	if err == nil && (next.Warned && !e.Warned || next.IsDisabled()) {
		h.logAndWarn(ctx, updated)
	}
}

// evaluateEndpoint returns the health of an endpoint after a call, and whether it is news for the other nodes.
// e is the endpoint as it was called.
func (h *HealthMonitor) evaluateEndpoint(e *endpoint.Endpoint, result requestResult) (next endpoint.Health, s *failureState, shouldPublish bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s = h.failing[e.ID]
	switch {
	case s != nil && s.endpointVersion > e.Version: // the call began before the endpoint has changed
		return next, s, false
	case result.ok && e.FailingSince.IsZero():
		delete(h.failing, e.ID)
		return next, s, false
	}
	if s == nil || s.endpointVersion != e.Version {
		evictIfFull(h.failing, maxTrackedURLs)
		s = &failureState{endpointVersion: e.Version}
		h.failing[e.ID] = s
	}
	switch {
	case result.ok:
		shouldPublish = true
	case e.FailingSince.IsZero(): // nobody else knows
		s.failingSince = cmp.Or(s.failingSince, result.at)
		next = h.escalateFailure(e.Health, s.failingSince, result)
		shouldPublish = result.gone || result.at.Sub(s.failingSince) >= publishFailureAfter
	default:
		next = h.escalateFailure(e.Health, e.FailingSince, result)
		shouldPublish = next.Warned != e.Warned || next.IsDisabled()
	}
	shouldPublish = shouldPublish && !s.publishing && !result.at.Before(s.nextPublishAt)
	s.publishing = s.publishing || shouldPublish
	return next, s, shouldPublish
}

// escalateFailure returns the health after another failure, the first of which was at since. It goes on by
// one stage at most. So an endpoint that is seldom called is not switched off without a warning
// when it fails for the second time.
func (h *HealthMonitor) escalateFailure(next endpoint.Health, failingSince time.Time, result requestResult) endpoint.Health {
	next.FailingSince, next.LastResponse = failingSince, result.responseCode
	switch failingFor := result.at.Sub(failingSince); {
	case result.gone:
		next.DisabledAt, next.DisabledReason = result.at, endpoint.DisabledGone
	case !next.Warned && failingFor >= h.DisableAfter/warnAfterDivisor:
		next.Warned = true
	case next.Warned && failingFor >= h.DisableAfter:
		next.DisabledAt, next.DisabledReason = result.at, endpoint.DisabledAfterFailures
	}
	return next
}

// logAndWarn logs what has become of an endpoint, and warns its account.
func (h *HealthMonitor) logAndWarn(ctx context.Context, e *endpoint.Endpoint) {
	log := h.Logger.With("account", e.Account, "endpoint", e.ID, "failing_since", e.FailingSince)
	if e.IsDisabled() {
		log.Error("an endpoint is switched off; switch it on again with forebay endpoint enable", "reason", e.DisabledReason)
	} else {
		log.Warn("an endpoint keeps failing and will be switched off", "disable_at", e.FailingSince.Add(h.DisableAfter))
	}
	h.WarnAccount(ctx, e)
}
