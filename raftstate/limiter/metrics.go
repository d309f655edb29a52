package limiter

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// stats counts what a Client decides, by reason, and its requests to the group.
type stats struct {
	decisions [reasonShadow + 1]atomic.Uint64
	succeeded atomic.Uint64
	failed    atomic.Uint64
}

func (s *stats) countDecisions(r Reason, n int64) { s.decisions[r].Add(uint64(n)) }

// RequestCounts returns how many requests the group has answered since the start, and how many tries it
// has not.
func (c *Client) RequestCounts() (succeeded, failed uint64) {
	return c.stats.succeeded.Load(), c.stats.failed.Load()
}

func (c *Client) RegisterMetrics(reg prometheus.Registerer) {
	registerCounter := func(n *atomic.Uint64, name, help, outcome string) {
		labels := prometheus.Labels{"outcome": outcome}
		opts := prometheus.CounterOpts{Name: name, Help: help, ConstLabels: labels}
		promauto.With(reg).NewCounterFunc(opts, func() float64 { return float64(n.Load()) })
	}
	for r := range c.stats.decisions {
		registerCounter(&c.stats.decisions[r], "forebay_limiter_decisions_total",
			"Decisions about messages, and about requests that were too many in flight.",
			Reason(r).String())
	}
	const requestsMetric = "forebay_limiter_lease_requests_total"
	const help = "Requests of this node to the group for tokens and slots."
	registerCounter(&c.stats.succeeded, requestsMetric, help, "succeeded")
	registerCounter(&c.stats.failed, requestsMetric, help, "failed")
}
