package sinktest

import (
	"sync"
	"time"
)

// delayer lets a stand-in keep its callers waiting for as long as a test likes: so
// that all of a load is accepted before the first of it is delivered.
type delayer struct {
	mu      sync.Mutex
	resumed chan struct{} // nil means open
	latency time.Duration
}

// SetLatency makes every call from now on take d longer, as the way to a real service
// and its own work do.
func (d *delayer) SetLatency(latency time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.latency = latency
}

// Pause makes whoever calls from now on wait, until resume is called, once.
func (d *delayer) Pause() (resume func()) {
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

// delay returns when the stand-in may answer, or has ended.
func (d *delayer) delay(done <-chan struct{}) {
	d.mu.Lock()
	resumed, latency := d.resumed, d.latency
	d.mu.Unlock()
	if resumed != nil {
		select {
		case <-resumed:
		case <-done:
		}
	}
	if latency == 0 {
		return
	}
	timer := time.NewTimer(latency)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-done:
	}
}
