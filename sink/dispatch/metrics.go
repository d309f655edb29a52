package dispatch

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/sink"
	"forebay/sink/dispatch/pace"
)

type metrics struct {
	attemptsTotal   *prometheus.CounterVec
	attemptDuration *prometheus.HistogramVec
}

func newMetrics(reg prometheus.Registerer) *metrics {
	factory := promauto.With(reg)
	return &metrics{
		attemptsTotal: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "forebay_channel_attempts_total",
			Help: "Attempts to deliver a message, by outcome.",
		}, []string{"provider", "outcome"}),
		attemptDuration: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "forebay_channel_duration_seconds",
			Help:    "Duration of delivery attempts, whether or not they succeeded.",
			Buckets: prometheus.ExponentialBuckets(0.001, 2, 16),
		}, []string{"provider"}),
	}
}

// initChannel creates a channel's time series, so that they are exported even before the channel's
// first delivery attempt.
func (m *metrics) initChannel(channel string) {
	m.attemptDuration.WithLabelValues(channel)
	for outcome := sink.OutcomeSent; outcome < sink.OutcomeNotAttempted; outcome++ {
		m.attemptsTotal.WithLabelValues(channel, outcome.String())
	}
}

var (
	limiterRejectionsDesc = prometheus.NewDesc("forebay_delivery_limiter_rejections_total",
		"Rejected requests charged to a delivery limiter. Responses such as 429 are charged to "+
			"the rate limit, and other rejected retries to the retry budget.",
		[]string{"provider", "limiter"}, nil)
	activeLimitersDesc = prometheus.NewDesc("forebay_delivery_limiter_active",
		"Recipients, destinations, accounts or providers that a delivery limiter is slowing down.",
		[]string{"provider", "limiter", "scope"}, nil)
	limiterLowestRateDesc = prometheus.NewDesc("forebay_delivery_limiter_lowest_rate",
		"The lowest rate that a delivery limiter allows in a scope, in requests per second. "+
			"Absent while the limiter is not active in that scope.",
		[]string{"provider", "limiter", "scope"}, nil)
)

// limiterCollector exports the state of every channel's limiters as metrics. The names of
// recipients, destinations and accounts are never used as labels, because tenants could then create
// any number of time series.
type limiterCollector struct{ dispatcher *Dispatcher }

func (limiterCollector) Describe(descs chan<- *prometheus.Desc) {
	descs <- limiterRejectionsDesc
	descs <- activeLimitersDesc
	descs <- limiterLowestRateDesc
}

func (lc limiterCollector) Collect(metrics chan<- prometheus.Metric) {
	statsByChannel := map[string][]pace.LimiterStats{}
	lc.dispatcher.mu.Lock()
	for _, c := range lc.dispatcher.channels {
		if c.isEnabled() && c.name != sink.TestChannelName {
			statsByChannel[c.name] = c.pacer.LimiterStats(time.Now())
		}
	}
	lc.dispatcher.mu.Unlock()
	for channel, limiters := range statsByChannel {
		for _, l := range limiters {
			metrics <- prometheus.MustNewConstMetric(limiterRejectionsDesc, prometheus.CounterValue,
				float64(l.RejectionCount), channel, l.Name)
			for _, s := range l.Scopes {
				metrics <- prometheus.MustNewConstMetric(activeLimitersDesc, prometheus.GaugeValue,
					float64(s.LimitingCount), channel, l.Name, s.Scope.String())
				if s.LimitingCount > 0 {
					metrics <- prometheus.MustNewConstMetric(limiterLowestRateDesc,
						prometheus.GaugeValue, s.LowestRate, channel, l.Name, s.Scope.String())
				}
			}
		}
	}
}
