package fakes

import (
	"sync"
)

// responseDelayer lets a test pause a fake server. For example, a test can pause the
// server until Forebay has accepted all of the test's messages.
type responseDelayer struct {
	mu      sync.Mutex
	resumed chan struct{} // closed on resume; nil if not paused
}

// Pause blocks all later requests until resume is called. resume must be called only once.
func (d *responseDelayer) Pause() (resume func()) {
	resumed := make(chan struct{})
	d.mu.Lock()
	defer d.mu.Unlock()
	d.resumed = resumed
	return func() {
		d.mu.Lock()
		defer d.mu.Unlock()
		d.resumed = nil
		close(resumed)
	}
}

// delay waits until the server is not paused, or done is closed.
func (d *responseDelayer) delay(done <-chan struct{}) {
	d.mu.Lock()
	resumed := d.resumed
	d.mu.Unlock()
	if resumed != nil {
		select {
		case <-resumed:
		case <-done:
		}
	}
}
