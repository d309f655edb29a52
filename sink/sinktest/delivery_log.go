package sinktest

import (
	"fmt"
	"sync"
)

// DeliveryLog is a stand-in's ledger: what it has accepted, under our message
// ids, also where it never came to say so.
type DeliveryLog struct {
	mu         sync.Mutex
	countByID  map[string]int
	total      int
	violations []string // what a real service would have refused
}

func (d *DeliveryLog) recordAccepted(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.countByID == nil {
		d.countByID = map[string]int{}
	}
	d.countByID[id]++
	d.total++
}

func (d *DeliveryLog) recordViolation(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.violations) < 100 {
		d.violations = append(d.violations, fmt.Sprintf(format, args...))
	}
}

// TimesAccepted says how often the message was accepted.
func (d *DeliveryLog) TimesAccepted(id string) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.countByID[id]
}

// AcceptedCounts returns how often each message was accepted.
func (d *DeliveryLog) AcceptedCounts() map[string]int {
	d.mu.Lock()
	defer d.mu.Unlock()
	counts := make(map[string]int, len(d.countByID))
	for id, n := range d.countByID {
		counts[id] = n
	}
	return counts
}

// TotalAccepted counts what was accepted, repeats too.
func (d *DeliveryLog) TotalAccepted() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.total
}

// Violations lists what a real service would have refused and the channel sent all
// the same: a wrong signature, a missing field, a token that does not fit.
func (d *DeliveryLog) Violations() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return append([]string(nil), d.violations...)
}
