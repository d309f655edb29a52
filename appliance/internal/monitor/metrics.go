package monitor

import (
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/sink"
	"forebay/wal/message"
)

// OutcomeMetrics exports what OutcomeCounter counts, without callbacks. A Prometheus counter cannot
// decrease, so a message that bounces stays sent, and also counts as failed after it was sent.
type OutcomeMetrics struct {
	sent, failed *prometheus.CounterVec
	timeToSend   *prometheus.HistogramVec
}

// NewOutcomeMetrics registers the metrics. Every series starts at 0, so that Prometheus sees the
// first message as an increase.
func NewOutcomeMetrics(registerer prometheus.Registerer) *OutcomeMetrics {
	const useSum = " In a cluster, use the sum over all nodes."
	factory := promauto.With(registerer)
	m := &OutcomeMetrics{
		sent: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "forebay_messages_sent_total",
			Help: "Messages that a provider or receiver has accepted. They may not have arrived." +
				useSum,
		}, []string{"channel"}),
		failed: factory.NewCounterVec(prometheus.CounterOpts{
			Name: "forebay_messages_failed_total",
			Help: "Messages that have failed or expired. With was_sent=true, a report such as a " +
				"bounce came after the message had counted as sent." + useSum,
		}, []string{"channel", "status", "was_sent"}),
		timeToSend: factory.NewHistogramVec(prometheus.HistogramOpts{
			Name: "forebay_time_to_send_seconds",
			Help: "Time from a message's acceptance, or from its send_at, until its provider or " +
				"receiver accepted it." + useSum,
			Buckets: []float64{
				.025, .05, .1, .25, .5, 1, 2.5, 5, 10, 30, 60, 120, 300, 900, 3600, 21600, 86400},
		}, []string{"channel", "priority"}),
	}

	isSent := func(c message.Channel) bool { return c != message.ChannelArchive }
	for _, channel := range message.ChannelNames(isSent) {
		m.sent.WithLabelValues(channel)
		for priority := range message.Priority(message.NumPriorities) {
			m.timeToSend.WithLabelValues(channel, priority.String())
		}
		for _, status := range message.FailureStatuses {
			m.failed.WithLabelValues(channel, status.String(), "false")
			m.failed.WithLabelValues(channel, status.String(), "true")
		}
	}

	return m
}

// Record implements sink.StoreListener.OnDeliveryOutcomes.
func (m *OutcomeMetrics) Record(changes []sink.OutcomeChange) {
	for _, change := range changes {
		r, before, after := change.Record, change.Before.Status, change.After.Status
		switch channel := r.Channel.String(); {
		case r.IsCallback, !after.Valid():
		case after.IsSuccessful():
			m.sent.WithLabelValues(channel).Inc()
			m.timeToSend.WithLabelValues(channel, r.Priority.String()).
				Observe(max(0, change.After.Duration.Seconds()))
		case !before.Valid(), before.IsSuccessful(): // not a failure that replaces another
			wasSent := strconv.FormatBool(before.IsSuccessful())
			m.failed.WithLabelValues(channel, after.String(), wasSent).Inc()
		}
	}
}

// WaitingSource provides the data of a WaitingCollector from memory, without querying the store.
type WaitingSource interface {
	// CountWaiting returns the cluster's deliveries. Only Waiting and Accuracy have to be set.
	CountWaiting() Deliveries
	// SharedWait returns the longest wait in the store and in this node's WAL that is not a
	// customer's own trouble.
	SharedWait(channel string, priority message.Priority) time.Duration
}

// WaitingCollector exports the waiting messages that the status page shows. Where the page says
// "unknown" instead of 0, the series is absent.
type WaitingCollector struct{ Source WaitingSource }

var (
	waitingDesc = prometheus.NewDesc("forebay_waiting_messages",
		"Messages that wait to be sent, without those scheduled for later. Absent instead of 0 "+
			"while the count is not exact. Each node reports the whole cluster: use max, not sum.",
		[]string{"channel"}, nil)
	oldestWaitingDesc = prometheus.NewDesc("forebay_waiting_oldest_age_seconds",
		"How long the oldest message has been waiting. Absent instead of 0 while the count is "+
			"not exact. Each node reports the whole cluster: use max.",
		[]string{"channel"}, nil)
	sharedWaitDesc = prometheus.NewDesc("forebay_waiting_shared_age_seconds",
		"Like forebay_waiting_oldest_age_seconds, but without the messages that wait because of "+
			"a customer's own trouble, or in other nodes' WALs. In a cluster, use max.",
		[]string{"channel", "priority"}, nil)
	waitingExactDesc = prometheus.NewDesc("forebay_waiting_count_exact",
		"1 if the count of waiting messages is exact. 0 if it is an estimate, or if a node or "+
			"the database is unreachable. In a cluster, use min.", nil, nil)
)

// Describe implements prometheus.Collector.
func (WaitingCollector) Describe(descs chan<- *prometheus.Desc) {
	descs <- waitingDesc
	descs <- oldestWaitingDesc
	descs <- sharedWaitDesc
	descs <- waitingExactDesc
}

// Collect implements prometheus.Collector.
func (c WaitingCollector) Collect(metrics chan<- prometheus.Metric) {
	d, exact := c.Source.CountWaiting(), 0.0
	if len(d.Uncounted) == 0 && !d.Estimated {
		exact = 1
	}
	metrics <- prometheus.MustNewConstMetric(waitingExactDesc, prometheus.GaugeValue, exact)
	exportIfKnown := func(desc *prometheus.Desc, value float64, labels ...string) {
		if value > 0 || exact == 1 {
			metrics <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, value, labels...)
		}
	}
	for _, channel := range d.Channels {
		exportIfKnown(waitingDesc, float64(channel.Waiting.Count), channel.Name)
		exportIfKnown(oldestWaitingDesc, channel.Waiting.OldestSeconds, channel.Name)
		for priority := range message.Priority(message.NumPriorities) {
			wait := c.Source.SharedWait(channel.Name, priority)
			exportIfKnown(sharedWaitDesc, wait.Seconds(), channel.Name, priority.String())
		}
	}
}
