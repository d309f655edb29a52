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
	defaultLimit = 5 * 24 * time.Hour

	warnPart  = 5                // an account is warned after this part of the limit, a fifth
	tellAfter = 10 * time.Minute // when the other nodes are told of an endpoint that fails, and told again after a refusal
	tellTime  = 5 * time.Second  // how long a call waits for that
	maxSeen   = 50_000           // addresses may contain the number of an order, and be used only once
	lately    = 2 * time.Minute
)

// Health follows the endpoints. It warns accounts about those that have failed for a day, and
// switches off those that have failed for days, or that say that they are gone. If the other nodes
// can't be told, a later call does it. The addresses that are an account's own are only counted.
type Health struct {
	// Observe tells all nodes how an endpoint is doing, and returns it as it is then. It refuses if
	// the endpoint has changed.
	Observe func(context.Context, endpoint.ReportHealth) (*endpoint.Endpoint, error)
	// Limit is how long an endpoint may fail before it is switched off, and its messages fail.
	Limit time.Duration
	// Warn is called when an endpoint has failed for a fifth of the limit, and when it is switched
	// off. It may take a moment.
	Warn   func(context.Context, *endpoint.Endpoint)
	Logger *slog.Logger

	mu      sync.Mutex       // guards what follows
	failing map[string]*seen // endpoints that fail, by id
	called  map[string]call  // the last call to each address, by a name for it
}

// seen is what only this node knows about an endpoint that fails.
type seen struct {
	version uint64    // of the endpoint; what was seen of another one doesn't count
	since   time.Time // since when, without a success; zero if the endpoint itself says that
	telling bool      // they are being told
	again   time.Time // when they may be told again after a refusal
}

// call says how a call ended. If it was neither ok nor gone, it failed.
type call struct {
	at       time.Time
	ok, gone bool
	answer   string // see endpoint.Health
}

// NewHealth returns a Health with the usual limit. Observe and Warn must be set before it is used.
func NewHealth(logger *slog.Logger) *Health {
	return &Health{
		Limit:   defaultLimit,
		Logger:  logger,
		failing: map[string]*seen{},
		called:  map[string]call{},
	}
}

func (h *Health) observe(ctx context.Context, to receiver, status int, err error) {
	if h == nil || ctx.Err() == context.Canceled || status == http.StatusTooManyRequests { // busy is not broken
		return
	}
	x := call{at: time.Now().UTC().Truncate(time.Millisecond), ok: err == nil, gone: status == http.StatusGone}
	if f := sink.AsDeliveryError(err); f != nil {
		x.answer = cmp.Or(f.ChannelCode, f.Code)
	}
	h.count(nameOf(to.url), x)
	if to.endpoint != nil {
		h.note(ctx, to.endpoint, x)
	}
}

// nameOf names an address without its query, and without saying it: its path may be a secret.
func nameOf(u *url.URL) string {
	sum := sha256.Sum256([]byte(u.Scheme + "://" + HostOf(u) + u.EscapedPath()))
	return hex.EncodeToString(sum[:8])
}

func (h *Health) count(name string, x call) {
	h.mu.Lock()
	defer h.mu.Unlock()
	makeRoom(h.called, maxSeen)
	h.called[name] = x
}

// makeRoom removes any element of a map that is full.
func makeRoom[K comparable, V any](m map[K]V, most int) {
	for name := range m {
		if len(m) < most {
			return
		}
		delete(m, name)
	}
}

// Lately returns how many addresses this node has called within the last two minutes, and how many
// of them have answered. If there are very many, it counts some of them.
func (h *Health) Lately() (called, answered int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for name, x := range h.called {
		switch {
		case time.Since(x.at) >= lately:
			delete(h.called, name)
			continue
		case x.ok:
			answered++
		}
		called++
	}
	return called, answered
}

// note tells the other nodes what a call means, if they don't know that yet.
func (h *Health) note(ctx context.Context, e *endpoint.Endpoint, x call) {
	next, s, news := h.judge(e, x)
	if !news {
		return
	}
	within, cancel := context.WithTimeout(ctx, tellTime)
	defer cancel()
	now, err := h.Observe(within, endpoint.ReportHealth{ID: e.ID, Version: e.Version, Health: next})
	h.mu.Lock()
	s.telling, s.again = false, x.at.Add(tellAfter) // if all nodes know, the next call is to another version
	h.mu.Unlock()
	if err == nil && (next.Warned && !e.Warned || next.IsDisabled()) {
		h.tell(ctx, now)
	}
}

// judge returns the health of an endpoint after a call, and whether it is news for the other nodes.
// e is the endpoint as it was called.
func (h *Health) judge(e *endpoint.Endpoint, x call) (next endpoint.Health, s *seen, news bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	s = h.failing[e.ID]
	switch {
	case s != nil && s.version > e.Version: // the call began before the endpoint has changed
		return next, s, false
	case x.ok && e.FailingSince.IsZero():
		delete(h.failing, e.ID)
		return next, s, false
	}
	if s == nil || s.version != e.Version {
		makeRoom(h.failing, maxSeen)
		s = &seen{version: e.Version}
		h.failing[e.ID] = s
	}
	switch {
	case x.ok:
		news = true
	case e.FailingSince.IsZero(): // nobody else knows
		s.since = cmp.Or(s.since, x.at)
		next = h.advance(e.Health, s.since, x)
		news = x.gone || x.at.Sub(s.since) >= tellAfter
	default:
		next = h.advance(e.Health, e.FailingSince, x)
		news = next.Warned != e.Warned || next.IsDisabled()
	}
	news = news && !s.telling && !x.at.Before(s.again)
	s.telling = s.telling || news
	return next, s, news
}

// advance returns the health after another failure, the first of which was at since. It goes on by
// one stage at most. So an endpoint that is seldom called is not switched off without a warning
// when it fails for the second time.
func (h *Health) advance(next endpoint.Health, since time.Time, x call) endpoint.Health {
	next.FailingSince, next.LastResponse = since, x.answer
	switch failed := x.at.Sub(since); {
	case x.gone:
		next.DisabledAt, next.DisabledReason = x.at, endpoint.DisabledGone
	case !next.Warned && failed >= h.Limit/warnPart:
		next.Warned = true
	case next.Warned && failed >= h.Limit:
		next.DisabledAt, next.DisabledReason = x.at, endpoint.DisabledAfterFailures
	}
	return next
}

// tell logs what has become of an endpoint, and warns its account.
func (h *Health) tell(ctx context.Context, e *endpoint.Endpoint) {
	log := h.Logger.With("account", e.Account, "endpoint", e.ID, "failing_since", e.FailingSince)
	if e.IsDisabled() {
		log.Error("an endpoint is switched off; switch it on again with forebay endpoint enable", "reason", e.DisabledReason)
	} else {
		log.Warn("an endpoint keeps failing and will be switched off", "disable_at", e.FailingSince.Add(h.Limit))
	}
	h.Warn(ctx, e)
}
