package limiter

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// stats counts what a Client decides, by reason, and its requests to the group.
type stats struct {
	outcomes [overShadow + 1]atomic.Uint64
	answered atomic.Uint64
	failed   atomic.Uint64
}

func (s *stats) count(r Reason, n int64) { s.outcomes[r].Add(uint64(n)) }

// Requests returns how many requests the group has answered since the start, and how many tries it
// has not.
func (s *Client) Requests() (answered, failed uint64) {
	return s.stats.answered.Load(), s.stats.failed.Load()
}

func (s *Client) Register(reg prometheus.Registerer) {
	counter := func(n *atomic.Uint64, name, help, outcome string) {
		labels := prometheus.Labels{"outcome": outcome}
		opts := prometheus.CounterOpts{Name: name, Help: help, ConstLabels: labels}
		promauto.With(reg).NewCounterFunc(opts, func() float64 { return float64(n.Load()) })
	}
	for r := range s.stats.outcomes {
		counter(&s.stats.outcomes[r], "forebay_limiter_decisions_total",
			"Decisions about messages, and about requests that were too many in flight.",
			Reason(r).String())
	}
	const requests = "forebay_limiter_lease_requests_total"
	const help = "Requests of this node to the group for tokens and slots."
	counter(&s.stats.answered, requests, help, "succeeded")
	counter(&s.stats.failed, requests, help, "failed")
}
