package retry

import (
	"cmp"
	"math/rand/v2"
	"sync"
	"time"
)

// Jitter is a source of random numbers for delays, which tests can seed. It is safe for concurrent
// use. It must not be used for IDs or secrets.
type Jitter struct {
	mu     sync.Mutex
	random *rand.Rand
}

// NewJitter returns a Jitter whose numbers are determined by seed. 0 means a random seed.
func NewJitter(seed uint64) *Jitter {
	return &Jitter{random: rand.New(rand.NewPCG(cmp.Or(seed, rand.Uint64()), 0))}
}

// Uint64 returns 64 random bits, as Backoff.Delay needs them.
func (j *Jitter) Uint64() uint64 {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.random.Uint64()
}

// Below returns a duration in [0, limit). limit must be positive.
func (j *Jitter) Below(limit time.Duration) time.Duration {
	return time.Duration(j.Uint64() % uint64(limit))
}
