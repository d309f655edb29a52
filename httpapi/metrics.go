package httpapi

import (
	"errors"
	"fmt"
	"strconv"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// durationBuckets are in seconds, dense around the promise of 500 ms.
var durationBuckets = []float64{
	.0005, .001, .0025, .005, .01, .025, .05, .1, .2, .35, .5, .75, 1, 2.5, 5, 10, 30,
}

type metrics struct {
	requests, accepted, rejected *prometheus.CounterVec

	evictedConns  prometheus.Counter
	duration      *prometheus.HistogramVec
	acceptLatency prometheus.Histogram // time to accept a single message; it is not registered
}

func newMetrics(reg prometheus.Registerer) (*metrics, error) {
	var registerErr error
	register := func(c prometheus.Collector) { registerErr = errors.Join(registerErr, reg.Register(c)) }
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		opts := prometheus.CounterOpts{Namespace: "forebay", Name: name, Help: help}
		c := prometheus.NewCounterVec(opts, labels)
		register(c)
		return c
	}
	m := &metrics{
		requests: counter("http_requests_total",
			"Requests answered, by route and status.", "route", "code"),
		accepted: counter("messages_accepted_total",
			"Messages submitted or requeued, by channel and priority. Callbacks are not counted.",
			"channel", "priority"),
		rejected: counter("submissions_rejected_total", "Submissions refused, by code.", "code"),
		evictedConns: counter("http_idle_connections_closed_total",
			"Idle connections that were closed for new ones, "+
				"because http.max_connections were open.").WithLabelValues(),
		duration: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Namespace: "forebay",
			Name:      "http_request_duration_seconds",
			Help:      "Time from the head of a request to the end of its answer, by route.",
			Buckets:   durationBuckets,
		}, []string{"route"}),
		acceptLatency: prometheus.NewHistogram(prometheus.HistogramOpts{Buckets: durationBuckets}),
	}
	register(m.duration)
	// Otherwise Prometheus would not see the first refusal of a kind as an increase.
	for _, code := range problem.PublicCodes() {
		m.rejected.WithLabelValues(string(code))
	}
	if registerErr != nil {
		return nil, fmt.Errorf("register metrics: %w", registerErr)
	}
	return m, nil
}

// CountResent counts a message that an operator has requeued, as if a client had sent it.
func (a *API) CountResent(m *message.Message) { a.responder.metrics.countAccepted(m) }

func (m *metrics) countAccepted(msg *message.Message) {
	m.accepted.WithLabelValues(msg.Channel.String(), msg.Priority.String()).Inc()
}

// countConnectionRejection counts a refusal that no handler has seen.
func (m *metrics) countConnectionRejection(code problem.Code) {
	m.requests.WithLabelValues("connection", strconv.Itoa(code.Status())).Inc()
}

// countRejected counts a message that was not accepted. If the client has left, it may have been, so it is
// not counted.
func (m *metrics) countRejected(code problem.Code) {
	if code != problem.ClientGone {
		m.rejected.WithLabelValues(string(code)).Inc()
	}
}

// IngestTotals returns how many messages were accepted since the start, how many were refused with each
// code that has occurred, and how long single messages took to be accepted, unless the client asked
// to wait.
func (a *API) IngestTotals() (accepted uint64, rejected map[string]uint64, latency prometheus.Metric) {
	for _, n := range sumByFirstLabel(a.responder.metrics.accepted) {
		accepted += n
	}
	return accepted, sumByFirstLabel(a.responder.metrics.rejected), a.responder.metrics.acceptLatency
}

// sumByFirstLabel returns the values of a counter by its first label.
func sumByFirstLabel(c *prometheus.CounterVec) map[string]uint64 {
	collected := make(chan prometheus.Metric)
	go func() {
		c.Collect(collected)
		close(collected)
	}()
	sums := map[string]uint64{}
	for m := range collected {
		var value dto.Metric
		_ = m.Write(&value) // never fails for a counter
		if n := uint64(value.Counter.GetValue()); n > 0 {
			sums[value.Label[0].GetValue()] += n
		}
	}
	return sums
}
