package sinktest

import (
	"io"
	"log"
	"math/rand/v2"
	"sync"
	"testing"
)

// Rules decide which call to a stand-in meets which fault. They are asked once
// for each call, in the order of the calls; chance comes from a seed that the
// test's log shows.
type Rules struct {
	mu    sync.Mutex
	rng   *rand.Rand
	calls int
	rules []*rule
}

type rule struct {
	fault Fault
	match func(call int, to string, rng *rand.Rand) bool
	met   int
}

// Fault names a fault that a stand-in knows how to have. Empty means none.
type Fault string

// NewRules makes rules without any: every call goes well.
func NewRules(t testing.TB, seed uint64) *Rules {
	t.Helper()
	t.Logf("stand-in rules from seed %d", seed)
	return &Rules{rng: rand.New(rand.NewPCG(seed, 1))}
}

func (r *Rules) add(fault Fault, match func(int, string, *rand.Rand) bool) *Rules {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rules = append(r.rules, &rule{fault: fault, match: match})
	return r
}

// To gives every call for a recipient the fault.
func (r *Rules) To(to string, fault Fault) *Rules {
	return r.add(fault, func(_ int, t string, _ *rand.Rand) bool { return t == to })
}

// FirstTo gives the first n calls for a recipient the fault.
func (r *Rules) FirstTo(to string, n int, fault Fault) *Rules {
	return r.add(fault, func(_ int, t string, _ *rand.Rand) bool {
		if t != to || n == 0 {
			return false
		}
		n--
		return true
	})
}

// First gives the first n calls the fault.
func (r *Rules) First(n int, fault Fault) *Rules {
	return r.add(fault, func(call int, _ string, _ *rand.Rand) bool { return call <= n })
}

// Every gives each nth call the fault.
func (r *Rules) Every(n int, fault Fault) *Rules {
	return r.add(fault, func(call int, _ string, _ *rand.Rand) bool { return call%n == 0 })
}

// Chance gives a call the fault with a probability of 0 to 1.
func (r *Rules) Chance(p float64, fault Fault) *Rules {
	return r.add(fault, func(_ int, _ string, rng *rand.Rand) bool { return rng.Float64() < p })
}

// Clear forgets the rules: from now on every call goes well.
func (r *Rules) Clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.rules = nil
}

// next says what the next call meets: the first rule that matches.
func (r *Rules) next(to string) Fault {
	if r == nil {
		return ""
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.calls++
	for _, rule := range r.rules {
		if rule.match(r.calls, to, r.rng) {
			rule.met++
			return rule.fault
		}
	}
	return ""
}

// Met counts the calls that met the fault.
func (r *Rules) Met(fault Fault) (n int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, rule := range r.rules {
		if rule.fault == fault {
			n += rule.met
		}
	}
	return n
}

// quietLog is for servers that report every connection a test cuts.
func quietLog() *log.Logger { return log.New(io.Discard, "", 0) }
