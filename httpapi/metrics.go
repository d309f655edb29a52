package httpapi

import (
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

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
	for _, code := range problem.Codes() {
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

// log writes a line about a request. AccessLog says how many requests have one; at debug level, all
// have.
func (a *adapter) log(x *exchange, took time.Duration) {
	limits, ctx := a.inForce.Load(), x.r.Context()
	level := slog.LevelDebug
	if chosen := rand.Float64() < limits.AccessLog; chosen {
		level = slog.LevelInfo
	}
	if !a.logger.Enabled(ctx, level) {
		return
	}
	path, ok := ShownPath(x.route.path, x.r.URL.Path, pathShown)
	if !ok { // there is no such route
		path = hidden
	}
	attrs := []slog.Attr{
		slog.String("client", limits.client(x.r)),
		slog.String("method", x.r.Method),
		slog.String("path", path),
		slog.String("route", x.route.label),
		slog.Int("status", x.status),
		slog.Duration("duration", took),
		slog.String("request_id", x.requestID),
	}
	for _, more := range [...]struct{ key, value string }{
		{"account", x.who.Account},
		{"code", string(x.code)},
		{"user_agent", x.r.Header.Get("User-Agent")},
	} {
		if more.value != "" {
			attrs = append(attrs, slog.String(more.key, more.value))
		}
	}
	if x.message.TraceParent != "" {
		attrs = append(attrs, slog.String("trace_id", x.message.TraceParent[3:35]))
	}
	a.logger.LogAttrs(ctx, level, "request", attrs...)
}

const hidden = "…" // stands in logs for what was there, and is not shown

// ShownPath returns a path as it may be logged: without the parts that have no name in shown. Those
// may be addresses of people, or secrets. ok reports whether the path belongs to the route.
func ShownPath(route, path, shown string) (text string, ok bool) {
	names, parts := strings.Split(route, "/"), strings.Split(path, "/")
	if len(names) != len(parts) {
		return "", false
	}
	for i, name := range names {
		name, chosen := strings.CutPrefix(name, ":")
		if !chosen && name != parts[i] {
			return "", false
		}
		if chosen && !slices.Contains(strings.Fields(shown), name) {
			parts[i] = hidden
		}
	}
	return strings.Join(parts, "/"), true
}

// address returns the address that a request comes from. Each proxy adds the address that has
// connected to it. So the list is read from its end, as long as a trusted proxy has written it:
// anybody could have made up the rest.
func (l *Limits) address(r *http.Request) (at netip.Addr, ok bool) {
	if at, ok = addressOf(r.RemoteAddr); !ok {
		return at, false
	}
	for _, text := range slices.Backward(forwardedFor(r.Header)) {
		if !l.IsProxy(at) {
			break
		}
		before, ok := addressOf(text)
		if !ok { // "unknown", or a name in place of the address
			break
		}
		at = before
	}
	return at, true
}

func (l *Limits) client(r *http.Request) string {
	if at, ok := l.address(r); ok {
		return at.String()
	}
	return r.RemoteAddr
}

// forwardedFor lists the addresses in X-Forwarded-For or, without it, in Forwarded (RFC 7239).
func forwardedFor(h http.Header) (list []string) {
	if lines := h["X-Forwarded-For"]; len(lines) > 0 {
		return strings.Split(strings.Join(lines, ","), ",")
	}
	lines := h["Forwarded"]
	if len(lines) == 0 {
		return nil
	}
	for hop := range strings.SplitSeq(strings.Join(lines, ","), ",") {
		node := ""
		for pair := range strings.SplitSeq(hop, ";") {
			name, value, _ := strings.Cut(strings.TrimSpace(pair), "=")
			if strings.EqualFold(name, "for") {
				node = strings.Trim(value, `"`)
			}
		}
		list = append(list, node)
	}
	return list
}

// addressOf reads an address, which may have a port and brackets.
func addressOf(text string) (netip.Addr, bool) {
	text = strings.TrimSpace(text)
	if host, _, err := net.SplitHostPort(text); err == nil {
		text = host
	}
	at, err := netip.ParseAddr(strings.TrimSuffix(strings.TrimPrefix(text, "["), "]"))
	return at.Unmap().WithZone(""), err == nil
}
