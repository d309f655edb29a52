package fakes

import (
	"sync"
	"time"
)

// responseDelayer lets a test pause or slow down a fake server. For example, a test can pause the
// server until Forebay has accepted all of the test's messages.
type responseDelayer struct {
	mu      sync.Mutex
	resumed chan struct{} // closed on resume; nil if not paused
	latency time.Duration
	workers chan struct{} // a semaphore; nil if any number of requests can be served at once
}

// SetLatency delays every later request by latency, to simulate network and processing time.
func (d *responseDelayer) SetLatency(latency time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.latency = latency
}

// SetWorkers lets only n requests spend their latency at once. The others wait for their turn.
func (d *responseDelayer) SetWorkers(n int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.workers = make(chan struct{}, n)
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

// delay waits until the server is not paused, and then sleeps for the configured latency. It
// returns early if done is closed.
func (d *responseDelayer) delay(done <-chan struct{}) {
	d.mu.Lock()
	resumed, latency, workers := d.resumed, d.latency, d.workers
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
	if workers != nil {
		workers <- struct{}{}
		defer func() { <-workers }()
	}
	timer := time.NewTimer(latency)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-done:
	}
}
