package fakes

import (
	"fmt"
	"sync"
	"time"
)

// DeliveryLog records the messages that a fake server has accepted, by Forebay message ID. It
// includes messages for which the client never received a response.
type DeliveryLog struct {
	mu            sync.Mutex
	countByID     map[string]int
	acceptedAt    map[string]time.Time
	acceptedCount int
	violations    []string // the result of Violations; at most 100 entries
}

func (d *DeliveryLog) recordAcceptedID(id string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.countByID == nil {
		d.countByID, d.acceptedAt = map[string]int{}, map[string]time.Time{}
	}
	d.countByID[id]++
	d.acceptedAt[id] = time.Now()
	d.acceptedCount++
}

func (d *DeliveryLog) recordViolation(format string, args ...any) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.violations) < 100 {
		d.violations = append(d.violations, fmt.Sprintf(format, args...))
	}
}

// TimesAccepted returns how many times the message with the given ID was accepted.
func (d *DeliveryLog) TimesAccepted(id string) int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.countByID[id]
}

// LastAcceptedAt returns when the message with the given ID was last accepted, or the zero time.
func (d *DeliveryLog) LastAcceptedAt(id string) time.Time {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.acceptedAt[id]
}

// AcceptedCounts returns how many times each message was accepted, by message ID.
func (d *DeliveryLog) AcceptedCounts() map[string]int {
	d.mu.Lock()
	defer d.mu.Unlock()
	counts := make(map[string]int, len(d.countByID))
	for id, n := range d.countByID {
		counts[id] = n
	}
	return counts
}

// TotalAccepted returns the number of accepted messages, including duplicates.
func (d *DeliveryLog) TotalAccepted() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.acceptedCount
}

// Violations describes the requests that a real provider would have rejected as invalid, for
// example because of a wrong signature, a missing field or an invalid token.
func (d *DeliveryLog) Violations() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return append([]string(nil), d.violations...)
}
