package webhook

import (
	"cmp"
	"sync"
	"time"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
)

// LatestAttempts remembers this node's latest attempt to each endpoint, up to maxTrackedURLs. The
// zero value is ready for use.
type LatestAttempts struct {
	mu         sync.Mutex
	byEndpoint map[string]latestAttempt
}

type latestAttempt struct {
	endpoint.Attempt
	// The endpoint's URL and version when the attempt started.
	url     secret.URL
	version uint64
}

func (l *LatestAttempts) record(e *endpoint.Endpoint, result requestResult) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.byEndpoint == nil {
		l.byEndpoint = map[string]latestAttempt{}
	}

	a := endpoint.Attempt{At: result.at, Response: result.responseCode, Cause: result.cause}
	if !result.ok {
		a.FailingSince = cmp.Or(l.ofLocked(e).FailingSince, result.at)
	}
	delete(l.byEndpoint, e.ID)
	evictIfFull(l.byEndpoint, maxTrackedURLs)
	l.byEndpoint[e.ID] = latestAttempt{a, e.URL, e.Version}
}

// Of returns the latest attempt to e's current URL, or the zero Attempt.
func (l *LatestAttempts) Of(e *endpoint.Endpoint) endpoint.Attempt {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.ofLocked(e)
}

func (l *LatestAttempts) ofLocked(e *endpoint.Endpoint) endpoint.Attempt {
	a, isKnown := l.byEndpoint[e.ID]
	// Only a success on another node makes an endpoint healthy without a change by a person.
	hasRecovered := a.Failed() && e.State() == endpoint.StateHealthy && e.Version > a.version &&
		e.UpdatedAt.Before(a.At)
	if !isKnown || !a.url.Equal(e.URL) || hasRecovered {
		return endpoint.Attempt{}
	}
	return a.Attempt
}

// RecentlyFailed returns the IDs of the endpoints whose latest attempt has failed so recently that
// their replicated health may not say so; see healthPublishInterval.
func (l *LatestAttempts) RecentlyFailed() (ids []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	oldest := time.Now().Add(-healthPublishInterval)
	for id, a := range l.byEndpoint {
		if a.Failed() && a.At.After(oldest) {
			ids = append(ids, id)
		}
	}
	return ids
}
