package fakes

import (
	"io"
	"log"
	"math/rand/v2"
	"sync"
	"testing"
)

// FaultRules decides which fault, if any, a fake server injects into each request. The rules are
// evaluated once per request, in request order, and the first match wins. Random choices use a seed
// that is written to the test log. A nil *FaultRules injects no faults.
type FaultRules struct {
	mu           sync.Mutex
	rng          *rand.Rand
	requestCount int
	rules        []*faultRule
}

type faultRule struct {
	fault      Fault
	match      func(requestNum int, recipient string, rng *rand.Rand) bool
	matchCount int
}

// Fault names a failure that a fake server can inject. The empty Fault means none.
type Fault string

// NewFaultRules returns an empty rule set, under which every request succeeds.
func NewFaultRules(t testing.TB, seed uint64) *FaultRules {
	t.Helper()
	t.Logf("fault injection seed: %d", seed)
	return &FaultRules{rng: rand.New(rand.NewPCG(seed, 1))}
}

func (r *FaultRules) add(fault Fault, match func(int, string, *rand.Rand) bool) *FaultRules {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rules = append(r.rules, &faultRule{fault: fault, match: match})
	return r
}

// ForRecipient injects fault into every request for recipient.
func (r *FaultRules) ForRecipient(recipient string, fault Fault) *FaultRules {
	return r.add(fault, func(_ int, got string, _ *rand.Rand) bool { return got == recipient })
}

// ForFirstRequestsTo injects fault into the first n requests for recipient.
func (r *FaultRules) ForFirstRequestsTo(recipient string, n int, fault Fault) *FaultRules {
	return r.add(fault, func(_ int, got string, _ *rand.Rand) bool {
		if got != recipient || n == 0 {
			return false
		}
		n--
		return true
	})
}

// ForFirstRequests injects fault into the first n requests.
func (r *FaultRules) ForFirstRequests(n int, fault Fault) *FaultRules {
	return r.add(fault, func(requestNum int, _ string, _ *rand.Rand) bool { return requestNum <= n })
}

// ForEveryNthRequest injects fault into every nth request.
func (r *FaultRules) ForEveryNthRequest(n int, fault Fault) *FaultRules {
	return r.add(fault, func(requestNum int, _ string, _ *rand.Rand) bool { return requestNum%n == 0 })
}

// WithProbability injects fault into each request with probability p, from 0 to 1.
func (r *FaultRules) WithProbability(p float64, fault Fault) *FaultRules {
	return r.add(fault, func(_ int, _ string, rng *rand.Rand) bool { return rng.Float64() < p })
}

// Clear removes all rules, so that later requests succeed.
func (r *FaultRules) Clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rules = nil
}

// nextFault counts a request and returns the fault of the first rule that matches it.
func (r *FaultRules) nextFault(recipient string) Fault {
	if r == nil {
		return ""
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.requestCount++
	for _, rule := range r.rules {
		if rule.match(r.requestCount, recipient, r.rng) {
			rule.matchCount++
			return rule.fault
		}
	}
	return ""
}

// InjectionCount returns the number of requests into which the current rules have injected fault.
func (r *FaultRules) InjectionCount(fault Fault) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, rule := range r.rules {
		if rule.fault == fault {
			n += rule.matchCount
		}
	}
	return n
}

// discardLogger returns a logger that discards its output. Give it to servers that would otherwise
// write a log line each time a test drops a connection.
func discardLogger() *log.Logger { return log.New(io.Discard, "", 0) }
