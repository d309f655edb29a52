package sink

import (
	"net/http"
	"sync"
	"time"
)

const maxConnectionAge = 30 * time.Second // how long a connection is used for new calls, as a service may move to another address

// RotatingTransport is an http.Transport without old connections.
type RotatingTransport struct {
	New func() *http.Transport

	mu        sync.Mutex
	current   *http.Transport
	createdAt time.Time
}

func (t *RotatingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	t.mu.Lock()
	if t.current == nil || time.Since(t.createdAt) > maxConnectionAge {
		if t.current != nil {
			t.current.CloseIdleConnections() // the others are closed after their calls
		}
		t.current, t.createdAt = t.New(), time.Now()
	}
	current := t.current
	t.mu.Unlock()
	return current.RoundTrip(r)
}

func (t *RotatingTransport) CloseIdleConnections() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.current != nil {
		t.current.CloseIdleConnections()
	}
}
