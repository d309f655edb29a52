package sinktest

import (
	"fmt"
	"sync"
)

// Deliveries is a stand-in's ledger: what it has accepted, under our message
// ids, also where it never came to say so.
type Deliveries struct {
	mu    sync.Mutex
	times map[string]int
	total int
	wrong []string // what a real service would have refused
}

func (d *Deliveries) accept(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.times == nil {
		d.times = map[string]int{}
	}
	d.times[id]++
	d.total++
}

func (d *Deliveries) refuse(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.wrong) < 100 {
		d.wrong = append(d.wrong, fmt.Sprintf(format, args...))
	}
}

// Times says how often the message was accepted.
func (d *Deliveries) Times(id string) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.times[id]
}

// All returns how often each message was accepted.
func (d *Deliveries) All() map[string]int {
	d.mu.Lock()
	defer d.mu.Unlock()
	all := make(map[string]int, len(d.times))
	for id, n := range d.times {
		all[id] = n
	}
	return all
}

// Total counts what was accepted, repeats too.
func (d *Deliveries) Total() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.total
}

// Wrong lists what a real service would have refused and the channel sent all
// the same: a wrong signature, a missing field, a token that does not fit.
func (d *Deliveries) Wrong() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return append([]string(nil), d.wrong...)
}
