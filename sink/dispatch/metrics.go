package dispatch

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/sink"
)

type metrics struct {
	attempts *prometheus.CounterVec
	duration *prometheus.HistogramVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg)
	return &metrics{
		attempts: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "forebay_channel_attempts_total",
			Help: "Attempts to deliver a message, by outcome.",
		}, []string{"channel", "outcome"}),
		duration: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "forebay_channel_duration_seconds",
			Help:    "Duration of attempts, successful or not.",
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 16),
		}, []string{"channel"}),
	}
}

// begin makes the metrics of a channel, so that they are there before its first attempt.
func (m *metrics) begin(channel string) {
	m.duration.WithLabelValues(channel)
	for end := sink.OutcomeSent; end < sink.OutcomeNotAttempted; end++ {
		m.attempts.WithLabelValues(channel, end.String())
	}
}

var (
	limiterRejectionsDesc = prometheus.NewDesc("forebay_delivery_limiter_rejections_total",
		"Rejected requests that were charged to a delivery limiter: responses such as 429 to the "+
			"rate limit, and other rejected retries to the retry budget.",
		[]string{"channel", "limiter"}, nil)
	limiterActiveDesc = prometheus.NewDesc("forebay_delivery_limiter_active",
		"Recipients, destinations, accounts or providers that a delivery limiter is slowing down.",
		[]string{"channel", "limiter", "scope"}, nil)
	limiterRateDesc = prometheus.NewDesc("forebay_delivery_limiter_lowest_rate",
		"The lowest rate that a delivery limiter allows in a scope, in requests per second. "+
			"Absent while the limiter is not active in that scope.",
		[]string{"channel", "limiter", "scope"}, nil)
)

// limiterCollector exports the state of every channel's limiters. The names of recipients,
// destinations and accounts are no labels, because tenants choose them.
type limiterCollector struct{ d *Dispatcher }

func (limiterCollector) Describe(descs chan<- *prometheus.Desc) {
	descs <- limiterRejectionsDesc
	descs <- limiterActiveDesc
	descs <- limiterRateDesc
}

func (lc limiterCollector) Collect(metrics chan<- prometheus.Metric) {
	var all []prometheus.Metric
	lc.d.mu.Lock()
	now := time.Now()
	for _, c := range lc.d.channels {
		if c.on() && c.name != Test {
			all = append(all, c.rateLimit.metrics(c.name, now)...)
			all = append(all, c.retryBudget.metrics(c.name, now)...)
		}
	}
	lc.d.mu.Unlock()
	for _, m := range all {
		metrics <- m
	}
}

func (l *limiter) metrics(channel string, now time.Time) []prometheus.Metric {
	var active, lowestRate [scopeKinds]float64
	for s, b := range l.buckets {
		if !b.limiting(now) {
			continue
		}
		active[s.kind]++
		if rate := b.rate(now); active[s.kind] == 1 || rate < lowestRate[s.kind] {
			lowestRate[s.kind] = rate
		}
	}
	all := []prometheus.Metric{prometheus.MustNewConstMetric(
		limiterRejectionsDesc, prometheus.CounterValue, float64(l.rejections), channel, l.name)}
	for kind := range scopeKinds {
		addGauge := func(desc *prometheus.Desc, value float64) {
			all = append(all, prometheus.MustNewConstMetric(
				desc, prometheus.GaugeValue, value, channel, l.name, kind.String()))
		}
		if l.scopes[kind].size > 0 {
			addGauge(limiterActiveDesc, active[kind])
		}
		if active[kind] > 0 {
			addGauge(limiterRateDesc, lowestRate[kind])
		}
	}
	return all
}
