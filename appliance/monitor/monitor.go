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
	tickInterval               = time.Second
	ticksPerEventUnderPressure = 5 // seconds between events while pressure is high, so that viewers take nothing from messages
)

type Config struct {
	CollectStatus func(*Window) Status // measures the appliance; it must not block, and is never called twice at a time
	AlertConfig   func() config.Alerts // the configured thresholds and receivers
	Transport     http.RoundTripper    // how notifications are sent; by default, directly
	SendEmail     func(ctx context.Context, to, subject, text string) error
	ResolveDelay  time.Duration // how long the cause must be gone until an alert is resolved (default 10 s); only tests change it

	Logger     *slog.Logger
	Registerer prometheus.Registerer
}

// Monitor watches the appliance. Its methods are safe for concurrent use.
type Monitor struct {
	TopAlert atomic.Pointer[Alert] // the worst alert that fires, unless it is only a notice

	cfg             Config
	firingMetric    *prometheus.GaugeVec
	alerts          alertTracker // belongs to Run's goroutine
	webhookNotifier *notifier    // to alerts.webhook_url
	emailNotifier   *notifier    // to alerts.email
	latestEvent     atomic.Pointer[statusEvent]

	mu      sync.Mutex // guards what follows; held while the appliance is measured
	window  Window
	history History
}

func New(cfg Config) *Monitor {
	m := &Monitor{cfg: cfg, alerts: alertTracker{byKey: map[alertKey]*trackedAlert{}, resolveDelay: cmp.Or(cfg.ResolveDelay, 10*time.Second)},
		firingMetric: promauto.With(cfg.Registerer).NewGaugeVec(
			prometheus.GaugeOpts{Name: "forebay_alerts_firing", Help: "Alerts that are firing, by name."}, []string{"name"})}
	m.updateFiringMetric(nil)
	m.latestEvent.Store(newStatusEvent(func() []byte { return nil }))
	m.webhookNotifier = newNotifier(cfg.Logger, cfg.Transport,
		func() string { return cfg.AlertConfig().WebhookURL.Reveal() }, func() string { return cfg.AlertConfig().Format })
	m.emailNotifier = newNotifier(cfg.Logger, nil, func() string { return cfg.AlertConfig().Email }, nil)
	m.emailNotifier.send = func(ctx context.Context, to string, n Notification) error {
		title, action := n.titleAndAction()
		return cfg.SendEmail(ctx, to, title, title+"\n\n"+action+"\n")
	}
	return m
}

func (m *Monitor) Run(ctx context.Context) error {
	var notifiers sync.WaitGroup
	notifiers.Go(func() { m.webhookNotifier.run(ctx) })
	notifiers.Go(func() { m.emailNotifier.run(ctx) })
	defer notifiers.Wait()
	defer func() { close(m.latestEvent.Swap(&statusEvent{encode: func() []byte { return nil }}).superseded) }()
	for tick := 0; ; tick++ {
		m.tick(time.Now(), tick)
		if retry.Wait(ctx, tickInterval) != nil {
			return nil
		}
	}
}

func (m *Monitor) Status() Status { return m.measure(time.Now()) }

func (m *Monitor) measure(now time.Time) Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.window.startSample(now)
	return m.cfg.CollectStatus(&m.window)
}

func (m *Monitor) tick(now time.Time, tick int) {
	s := m.measure(now)
	problems := (&evaluator{Status: &s, thresholds: m.cfg.AlertConfig(), now: now}).evaluate()
	changes := m.alerts.update(now, problems)
	s.Alerts = m.alerts.firingAlerts()
	var top *Alert
	if len(s.Alerts) > 0 && s.Alerts[0].Severity != SeverityNotice {
		top = &s.Alerts[0]
	}
	m.TopAlert.Store(top)
	var newPoint point
	m.mu.Lock()
	m.window.Alerts = s.Alerts
	if tick%pointIntervalSeconds == 0 {
		newPoint = m.history.add(&s)
	}
	m.mu.Unlock()
	m.notify(&s, changes)

	underPressure := s.Pressure != nil && (s.Pressure.Level == "high" || s.Pressure.Level == "critical")
	if underPressure && tick%ticksPerEventUnderPressure != 0 {
		return
	}
	next := newStatusEvent(func() []byte {
		encoded, err := json.Marshal(struct {
			Status Status `json:",embed"`
			Point  point  `json:"point,omitzero"`
		}{s, newPoint}, json.Deterministic(true))
		if err != nil {
			m.cfg.Logger.Error("cannot encode the status", "error", err)
		}
		return encoded
	})
	close(m.latestEvent.Swap(next).superseded)
}

func (m *Monitor) notify(s *Status, changes []Notification) {
	for _, c := range changes {
		level := slog.LevelWarn
		if c.Type == typeResolved {
			level = slog.LevelInfo
		}
		a := c.Alert
		m.cfg.Logger.Log(context.Background(), level, c.Type, "alert", a.Name, "subject", a.Subject, "severity", a.Severity,
			"since", a.Since, "summary", a.Summary, "remediation", a.WhatToDo)
		c.Node, c.Version = s.Node, s.Version
		m.webhookNotifier.enqueue(c)
		m.emailNotifier.enqueue(c)
	}
	if len(changes) > 0 {
		m.updateFiringMetric(s.Alerts)
	}
}

func (m *Monitor) updateFiringMetric(firing []Alert) {
	for _, name := range AlertNames {
		m.firingMetric.WithLabelValues(name).Set(0)
	}
	for _, a := range firing {
		m.firingMetric.WithLabelValues(a.Name).Inc()
	}
}

// statusEvent is what viewers of the feed get. It is encoded only if there are viewers, and only once.
type statusEvent struct {
	encode     func() []byte
	superseded chan struct{} // is closed when there is a newer event; the last one has none
}

func newStatusEvent(encode func() []byte) *statusEvent {
	return &statusEvent{sync.OnceValue(encode), make(chan struct{})}
}

// Latest is that of admin.Config. Every five seconds, the status also has the new point of the
// history. It is empty before the first look and after Run has ended.
func (m *Monitor) Latest() (status []byte, superseded <-chan struct{}) {
	e := m.latestEvent.Load()
	return e.encode(), e.superseded
}

func (m *Monitor) History(since time.Time) any {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.history.since(since)
}
