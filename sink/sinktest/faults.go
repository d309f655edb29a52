package sinktest

import (
	"io"
	"log"
	"math/rand/v2"
	"sync"
	"testing"
)

// FaultRules decide which call to a stand-in meets which fault. They are asked once
// for each call, in the order of the calls; chance comes from a seed that the
// test's log shows.
type FaultRules struct {
	mu           sync.Mutex
	rng          *rand.Rand
	requestCount int
	rules        []*faultRule
}

type faultRule struct {
	fault Fault
	match func(requestNum int, recipient string, rng *rand.Rand) bool
	hits  int
}

// Fault names a fault that a stand-in knows how to have. Empty means none.
type Fault string

// NewFaultRules makes rules without any: every call goes well.
func NewFaultRules(t testing.TB, seed uint64) *FaultRules {
	t.Helper()
	t.Logf("stand-in rules from seed %d", seed)
	return &FaultRules{rng: rand.New(rand.NewPCG(seed, 1))}
}

func (r *FaultRules) add(fault Fault, match func(int, string, *rand.Rand) bool) *FaultRules {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rules = append(r.rules, &faultRule{fault: fault, match: match})
	return r
}

// ForRecipient gives every call for a recipient the fault.
func (r *FaultRules) ForRecipient(recipient string, fault Fault) *FaultRules {
	return r.add(fault, func(_ int, got string, _ *rand.Rand) bool { return got == recipient })
}

// FirstForRecipient gives the first n calls for a recipient the fault.
func (r *FaultRules) FirstForRecipient(recipient string, n int, fault Fault) *FaultRules {
	return r.add(fault, func(_ int, got string, _ *rand.Rand) bool {
		if got != recipient || n == 0 {
			return false
		}
		n--
		return true
	})
}

// First gives the first n calls the fault.
func (r *FaultRules) First(n int, fault Fault) *FaultRules {
	return r.add(fault, func(requestNum int, _ string, _ *rand.Rand) bool { return requestNum <= n })
}

// EveryNth gives each nth call the fault.
func (r *FaultRules) EveryNth(n int, fault Fault) *FaultRules {
	return r.add(fault, func(requestNum int, _ string, _ *rand.Rand) bool { return requestNum%n == 0 })
}

// WithProbability gives a call the fault with a probability of 0 to 1.
func (r *FaultRules) WithProbability(p float64, fault Fault) *FaultRules {
	return r.add(fault, func(_ int, _ string, rng *rand.Rand) bool { return rng.Float64() < p })
}

// Clear forgets the rules: from now on every call goes well.
func (r *FaultRules) Clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rules = nil
}

// nextFault says what the next call meets: the first rule that matches.
func (r *FaultRules) nextFault(recipient string) Fault {
	if r == nil {
		return ""
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requestCount++
	for _, rule := range r.rules {
		if rule.match(r.requestCount, recipient, r.rng) {
			rule.hits++
			return rule.fault
		}
	}
	return ""
}

// Hits counts the calls that met the fault.
func (r *FaultRules) Hits(fault Fault) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, rule := range r.rules {
		if rule.fault == fault {
			n += rule.hits
		}
	}
	return n
}

// discardLogger is for servers that report every connection a test cuts.
func discardLogger() *log.Logger { return log.New(io.Discard, "", 0) }
