package monitor

import (
	"cmp"
	"context"
	"log/slog"
	"math"
	"net/http"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	dto "github.com/prometheus/client_model/go"

	"forebay/appliance/config"
	"forebay/sink/retry"
)

const (
	every     = time.Second
	slowEvery = 5 // seconds between events while pressure is high, so that viewers take nothing from messages
)

type Config struct {
	Status func(*Recent) Status // measures the appliance; it must not block, and is never called twice at a time
	Limits func() config.Alerts // the configured thresholds and receivers
	Way    http.RoundTripper    // how notifications are sent; by default, directly
	Mail   func(ctx context.Context, to, subject, text string) error
	Settle time.Duration // how long the cause must be gone until an alert is resolved (default 10 s); only tests change it

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Watch watches the appliance. Its methods are safe for concurrent use.
type Watch struct {
	Head atomic.Pointer[Alert] // the worst alert that fires, unless it is only a notice

	cfg    Config
	firing *prometheus.GaugeVec
	alerts alerts  // belongs to Run's goroutine
	sender *sender // to alerts.webhook_url
	mailer *sender // to alerts.email
	latest atomic.Pointer[event]

	mu      sync.Mutex // guards what follows; held while the appliance is measured
	recent  Recent
	history History
}

func New(cfg Config) *Watch {
	w := &Watch{cfg: cfg, alerts: alerts{known: map[subject]*alert{}, settle: cmp.Or(cfg.Settle, 10*time.Second)},
		firing: promauto.With(cfg.Registerer).NewGaugeVec(
			prometheus.GaugeOpts{Name: "forebay_alerts_firing", Help: "Alerts that are firing, by name."}, []string{"name"})}
	w.countAlerts(nil)
	w.latest.Store(newEvent(func() []byte { return nil }))
	w.sender = newSender(cfg.Logger, cfg.Way,
		func() string { return cfg.Limits().WebhookURL.Reveal() }, func() string { return cfg.Limits().Format })
	w.mailer = newSender(cfg.Logger, nil, func() string { return cfg.Limits().Email }, nil)
	w.mailer.send = func(ctx context.Context, to string, n Notification) error {
		title, do := n.words()
		return cfg.Mail(ctx, to, title, title+"\n\n"+do+"\n")
	}
	return w
}

func (w *Watch) Run(ctx context.Context) error {
	var sending sync.WaitGroup
	sending.Go(func() { w.sender.run(ctx) })
	sending.Go(func() { w.mailer.run(ctx) })
	defer sending.Wait()
	defer func() { close(w.latest.Swap(&event{text: func() []byte { return nil }}).newer) }()
	for n := 0; ; n++ {
		w.look(time.Now(), n)
		if retry.Wait(ctx, every) != nil {
			return nil
		}
	}
}

func (w *Watch) Status() Status { return w.measure(time.Now()) }

func (w *Watch) measure(now time.Time) Status {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.recent.begin(now)
	return w.cfg.Status(&w.recent)
}

func (w *Watch) look(now time.Time, n int) {
	s := w.measure(now)
	found := (&look{Status: &s, limits: w.cfg.Limits(), now: now}).problems()
	changes := w.alerts.step(now, found)
	s.Alerts = w.alerts.firing()
	var head *Alert
	if len(s.Alerts) > 0 && s.Alerts[0].Severity != SeverityNotice {
		head = &s.Alerts[0]
	}
	w.Head.Store(head)
	var added point
	w.mu.Lock()
	w.recent.Alerts = s.Alerts
	if n%pointEvery == 0 {
		added = w.history.add(&s)
	}
	w.mu.Unlock()
	w.tell(&s, changes)

	slow := s.Pressure != nil && (s.Pressure.Level == "high" || s.Pressure.Level == "critical")
	if slow && n%slowEvery != 0 {
		return
	}
	next := newEvent(func() []byte {
		encoded, err := json.Marshal(struct {
			Status Status `json:",embed"`
			Point  point  `json:"point,omitzero"`
		}{s, added}, json.Deterministic(true))
		if err != nil {
			w.cfg.Logger.Error("cannot encode the status", "error", err)
		}
		return encoded
	})
	close(w.latest.Swap(next).newer)
}

func (w *Watch) tell(s *Status, changes []Notification) {
	for _, c := range changes {
		level := slog.LevelWarn
		if c.Type == resolved {
			level = slog.LevelInfo
		}
		a := c.Alert
		w.cfg.Logger.Log(context.Background(), level, c.Type, "alert", a.Name, "subject", a.Subject, "severity", a.Severity,
			"since", a.Since, "summary", a.Summary, "remediation", a.WhatToDo)
		c.Node, c.Version = s.Node, s.Version
		w.sender.offer(c)
		w.mailer.offer(c)
	}
	if len(changes) > 0 {
		w.countAlerts(s.Alerts)
	}
}

func (w *Watch) countAlerts(firing []Alert) {
	for _, name := range Names {
		w.firing.WithLabelValues(name).Set(0)
	}
	for _, a := range firing {
		w.firing.WithLabelValues(a.Name).Inc()
	}
}

// event is what viewers of the feed get. It is encoded only if there are viewers, and only once.
type event struct {
	text  func() []byte
	newer chan struct{} // is closed when there is a newer event; the last one has none
}

func newEvent(text func() []byte) *event {
	return &event{sync.OnceValue(text), make(chan struct{})}
}

// Latest is that of admin.Config. Every five seconds, the status also has the new point of the
// history. It is empty before the first look and after Run has ended.
func (w *Watch) Latest() (status []byte, newer <-chan struct{}) {
	e := w.latest.Load()
	return e.text(), e.newer
}

func (w *Watch) History(since time.Time) any {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.history.since(since)
}

const recentSeconds = 10

// Recent calculates what has happened in the last ten seconds from counts since the start.
type Recent struct {
	Alerts []Alert // that fire, as of the last look

	kept []counts // one for each second, the oldest first
	now  counts
}

type counts struct {
	at time.Time
	of map[string][]uint64
}

// begin begins another measurement. It keeps the one before, but no more than one for each second,
// even if a busy machine makes ticks late.
func (r *Recent) begin(now time.Time) {
	if n := len(r.kept); r.now.of != nil && (n == 0 || r.now.at.Sub(r.kept[n-1].at) >= every*9/10) {
		r.kept = append(r.kept[max(0, n+1-recentSeconds):], r.now)
	}
	r.now = counts{now, map[string][]uint64{}}
}

// grown returns by how much counts have grown lately, and in how many seconds. In the first second
// it returns the counts themselves, and 0.
func (r *Recent) grown(name string, now []uint64) (by []uint64, seconds float64) {
	r.now.of[name] = now
	if len(r.kept) == 0 || r.kept[0].of[name] == nil {
		return now, 0
	}
	by = slices.Clone(now)
	for i, before := range r.kept[0].of[name] {
		by[i] -= before
	}
	return by, r.now.at.Sub(r.kept[0].at).Seconds()
}

func (r *Recent) Rate(name string, count uint64) float64 {
	by, seconds := r.grown(name, []uint64{count})
	if seconds <= 0 {
		return 0
	}
	return float64(by[0]) / seconds
}

// Quantiles estimates the quantiles of what a histogram has counted lately, linearly within its
// buckets. If that is nothing, they are 0.
func (r *Recent) Quantiles(name string, histogram prometheus.Metric) Quantiles {
	var m dto.Metric
	if err := histogram.Write(&m); err != nil {
		return Quantiles{}
	}
	buckets := m.GetHistogram().GetBucket()
	all := make([]uint64, 0, len(buckets)+1)
	for _, b := range buckets {
		all = append(all, b.GetCumulativeCount())
	}
	all, _ = r.grown(name, append(all, m.GetHistogram().GetSampleCount()))
	quantile := func(q float64) float64 {
		rank, lower, passed := q*float64(all[len(buckets)]), 0.0, 0.0
		for i, b := range buckets {
			if count := float64(all[i]); count >= rank && count > passed {
				return lower + (b.GetUpperBound()-lower)*(rank-passed)/(count-passed)
			}
			lower, passed = b.GetUpperBound(), float64(all[i])
		}
		return lower
	}
	if all[len(buckets)] == 0 {
		return Quantiles{}
	}
	return Quantiles{P50: quantile(0.5), P90: quantile(0.9), P99: quantile(0.99)}
}

const (
	pointEvery = 5 // seconds
	points     = 3600 / pointEvery
)

var columns = []struct {
	name  string
	value func(*Status) float64
}{
	{"accepted_rate", func(s *Status) float64 { return s.Intake.Rate }},
	{"rejected_rate", func(s *Status) float64 { return s.Intake.RefusedRate }},
	{"stored_rate", func(s *Status) float64 { return s.Store.Rate }},
	{"p50", func(s *Status) float64 { return s.Intake.Latency.P50 }},
	{"p99", func(s *Status) float64 { return s.Intake.Latency.P99 }},
	{"backlog_critical", func(s *Status) float64 { return float64(s.Log.Backlog["critical"]) }},
	{"backlog_high", func(s *Status) float64 { return float64(s.Log.Backlog["high"]) }},
	{"backlog_normal", func(s *Status) float64 { return float64(s.Log.Backlog["normal"]) }},
	{"backlog_low", func(s *Status) float64 { return float64(s.Log.Backlog["low"]) }},
	{"pressure", func(s *Status) (highest float64) {
		if s.Pressure != nil {
			for _, signal := range s.Pressure.Signals {
				highest = max(highest, signal.Value)
			}
		}
		return highest
	}},
	{"memory", func(s *Status) float64 {
		if s.Memory == nil || s.Memory.LimitBytes == 0 {
			return 0
		}
		return float64(s.Memory.UsedBytes) / float64(s.Memory.LimitBytes)
	}},
}

var columnNames = func() (names []string) {
	for _, c := range columns {
		names = append(names, c.name)
	}
	return names
}()

// point has a Unix time in seconds, and then the columns.
type point []float64

// History is the answer to GET /history.json. The oldest point comes first. There are none for
// times at which the appliance did not run.
type History struct {
	Columns []string `json:"columns"` // the names of a point's values
	Points  []point  `json:"points"`
}

func (h *History) add(s *Status) point {
	p := point{float64(s.At.Unix())}
	for _, c := range columns {
		p = append(p, math.Round(c.value(s)*1e5)/1e5) // a chart shows no more digits
	}
	// There are later points if the clock was set back.
	later := sort.Search(len(h.Points), func(i int) bool { return h.Points[i][0] >= p[0] })
	h.Points = append(h.Points[:later:later], p)
	h.Points = h.Points[max(0, len(h.Points)-points):]
	return p
}

// since returns the part after t. Its points are never changed.
func (h *History) since(t time.Time) History {
	after := float64(t.Unix())
	first := sort.Search(len(h.Points), func(i int) bool { return h.Points[i][0] > after })
	return History{Columns: columnNames, Points: slices.Clone(h.Points[first:])}
}
