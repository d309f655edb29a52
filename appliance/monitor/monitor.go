package monitor

import (
	"cmp"
	"context"
	"log/slog"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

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
