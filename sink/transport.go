package sink

import (
	"net/http"
	"sync"
	"time"
)

const connectionLife = 30 * time.Second // how long a connection is used for new calls, as a service may move to another address

// Transport is an http.Transport without old connections.
type Transport struct {
	New func() *http.Transport

	mu    sync.Mutex
	now   *http.Transport
	since time.Time
}

func (t *Transport) RoundTrip(r *http.Request) (*http.Response, error) {
	t.mu.Lock()
	if t.now == nil || time.Since(t.since) > connectionLife {
		if t.now != nil {
			t.now.CloseIdleConnections() // the others are closed after their calls
		}
		t.now, t.since = t.New(), time.Now()
	}
	now := t.now
	t.mu.Unlock()
	return now.RoundTrip(r)
}

func (t *Transport) CloseIdleConnections() {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.now != nil {
		t.now.CloseIdleConnections()
	}
}
