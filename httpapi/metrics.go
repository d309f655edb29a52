package httpapi

import (
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

// durationBuckets are histogram buckets in seconds. They are closely spaced around 500 ms, which is
// the latency target.
var durationBuckets = []float64{
	.0005, .001, .0025, .005, .01, .025, .05, .1, .2, .35, .5, .75, 1, 2.5, 5, 10, 30,
}

type metrics struct {
	requestCounter, acceptedMessageCounter, rejectedSubmissionCounter *prometheus.CounterVec

	evictedConns    prometheus.Counter
	requestDuration *prometheus.HistogramVec
	// acceptLatency is the latency of requests that submit one message. It is not exported to
	// Prometheus, and is read only through SubmissionTotals.
	acceptLatency prometheus.Histogram
}

func newMetrics(reg prometheus.Registerer) (*metrics, error) {
	var registerErr error
	register := func(c prometheus.Collector) {
		registerErr = errors.Join(registerErr, reg.Register(c))
	}
	counter := func(name, help string, labels ...string) *prometheus.CounterVec {
		opts := prometheus.CounterOpts{Namespace: "forebay", Name: name, Help: help}
		c := prometheus.NewCounterVec(opts, labels)
		register(c)
		return c
	}

	m := &metrics{
		requestCounter: counter("http_requests_total",
			"HTTP requests completed, by route and status code.", "route", "code"),
		acceptedMessageCounter: counter("messages_accepted_total",
			"Messages submitted or resent, by channel and priority. Callbacks are not counted.",
			"channel", "priority"),
		rejectedSubmissionCounter: counter("submissions_rejected_total",
			"Submissions rejected, by problem code.", "code"),
		evictedConns: counter("http_idle_connections_closed_total",
			"Idle connections closed to admit new ones "+
				"because http.max_connections was reached.").WithLabelValues(),
		requestDuration: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Namespace: "forebay",
			Name:      "http_request_duration_seconds",
			Help: "Time from receiving the request headers to the end of the response, by " +
				"route.",
			Buckets: durationBuckets,
		}, []string{"route"}),
		acceptLatency: prometheus.NewHistogram(prometheus.HistogramOpts{Buckets: durationBuckets}),
	}
	register(m.requestDuration)

	// Create the counter for every problem code with the value zero. Prometheus does not see an
	// increase in a series that first appears with the value 1.
	for _, code := range problem.PublicCodes() {
		m.rejectedSubmissionCounter.WithLabelValues(string(code))
	}

	if registerErr != nil {
		return nil, fmt.Errorf("register metrics: %w", registerErr)
	}
	return m, nil
}

// requestObserver returns a function that records a completed request of one route. Finding a
// series by its labels costs more than updating it, so the function keeps the two series that every
// submission updates. A series is still created only when it is first used.
func (m *metrics) requestObserver(route string) func(status int, duration time.Duration) {
	counter := func(status int) prometheus.Counter {
		return m.requestCounter.WithLabelValues(route, strconv.Itoa(status))
	}
	accepted := sync.OnceValue(func() prometheus.Counter { return counter(http.StatusAccepted) })
	durations := sync.OnceValue(func() prometheus.Observer {
		return m.requestDuration.WithLabelValues(route)
	})
	return func(status int, duration time.Duration) {
		if status == http.StatusAccepted {
			accepted().Inc()
		} else {
			counter(status).Inc()
		}
		durations().Observe(duration.Seconds())
	}
}

// CountResentMessage counts m in the metrics as an accepted message, as if a client had submitted
// it. It is called when an operator resends a message.
func (a *API) CountResentMessage(m *message.Message) { a.responder.metrics.countAccepted(m) }

func (m *metrics) countAccepted(msg *message.Message) {
	m.acceptedMessageCounter.WithLabelValues(msg.Channel.String(), msg.Priority.String()).Inc()
}

// countPreHandlerRejection counts a request that package wire rejected before it reached a handler.
func (m *metrics) countPreHandlerRejection(code problem.Code) {
	m.requestCounter.WithLabelValues("connection", strconv.Itoa(code.Status())).Inc()
}

// countRejected counts a message that was not accepted. A client disconnect is not counted, because
// the message may have been accepted anyway.
func (m *metrics) countRejected(code problem.Code) {
	if code != problem.ClientGone {
		m.rejectedSubmissionCounter.WithLabelValues(string(code)).Inc()
	}
}

// SubmissionTotals returns three totals since the process started:
//
//   - acceptedCount is the number of accepted messages.
//   - rejectedByCode is the number of rejected messages for each problem code that has occurred.
//   - latency is a histogram of the latency of single-message submissions. It excludes requests
//     with the header Prefer: wait.
func (a *API) SubmissionTotals() (
	acceptedCount uint64, rejectedByCode map[string]uint64, latency prometheus.Metric,
) {
	for _, n := range sumByFirstLabel(a.responder.metrics.acceptedMessageCounter) {
		acceptedCount += n
	}
	rejectedByCode = sumByFirstLabel(a.responder.metrics.rejectedSubmissionCounter)
	return acceptedCount, rejectedByCode, a.responder.metrics.acceptLatency
}

// sumByFirstLabel groups the counter's series by the value of their first label, and returns the
// sum of each group. Zero sums are omitted.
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
