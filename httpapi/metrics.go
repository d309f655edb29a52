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
	requests, accepted, refused *prometheus.CounterVec

	madeRoom prometheus.Counter
	duration *prometheus.HistogramVec
	single   prometheus.Histogram // time to accept a single message; it is not registered
}

func newMetrics(reg prometheus.Registerer) (*metrics, error) {
	var wrong error
	register := func(c prometheus.Collector) { wrong = errors.Join(wrong, reg.Register(c)) }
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
		refused: counter("submissions_rejected_total", "Submissions refused, by code.", "code"),
		madeRoom: counter("http_idle_connections_closed_total",
			"Idle connections that were closed for new ones, "+
				"because http.max_connections were open.").WithLabelValues(),
		duration: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Namespace: "forebay",
			Name:      "http_request_duration_seconds",
			Help:      "Time from the head of a request to the end of its answer, by route.",
			Buckets:   durationBuckets,
		}, []string{"route"}),
		single: prometheus.NewHistogram(prometheus.HistogramOpts{Buckets: durationBuckets}),
	}
	register(m.duration)
	// Otherwise Prometheus would not see the first refusal of a kind as an increase.
	for _, code := range problem.PublicCodes() {
		m.refused.WithLabelValues(string(code))
	}
	if wrong != nil {
		return nil, fmt.Errorf("register metrics: %w", wrong)
	}
	return m, nil
}

// AcceptedAnew counts a message that an operator has requeued, as if a client had sent it.
func (a *API) AcceptedAnew(m *message.Message) { a.adapter.metrics.accept(m) }

func (m *metrics) accept(msg *message.Message) {
	m.accepted.WithLabelValues(msg.Channel.String(), msg.Priority.String()).Inc()
}

// refuseConnection counts a refusal that no handler has seen.
func (m *metrics) refuseConnection(code problem.Code) {
	m.requests.WithLabelValues("connection", strconv.Itoa(code.Status())).Inc()
}

// refuse counts a message that was not accepted. If the client has left, it may have been, so it is
// not counted.
func (m *metrics) refuse(code problem.Code) {
	if code != problem.ClientGone {
		m.refused.WithLabelValues(string(code)).Inc()
	}
}

// Totals returns how many messages were accepted since the start, how many were refused with each
// code that has occurred, and how long single messages took to be accepted, unless the client asked
// to wait.
func (a *API) Totals() (accepted uint64, refused map[string]uint64, latency prometheus.Metric) {
	for _, n := range counts(a.adapter.metrics.accepted) {
		accepted += n
	}
	return accepted, counts(a.adapter.metrics.refused), a.adapter.metrics.single
}

// counts returns the values of a counter by its first label.
func counts(c *prometheus.CounterVec) map[string]uint64 {
	all := make(chan prometheus.Metric)
	go func() {
		c.Collect(all)
		close(all)
	}()
	by := map[string]uint64{}
	for m := range all {
		var value dto.Metric
		_ = m.Write(&value) // never fails for a counter
		if n := uint64(value.Counter.GetValue()); n > 0 {
			by[value.Label[0].GetValue()] += n
		}
	}
	return by
}
