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
	tickInterval = time.Second
	// overloadFeedIntervalTicks is the number of ticks between updates of the status page's
	// live feed while resource pressure is high. The slower rate keeps the feed's subscribers from
	// competing with message processing.
	overloadFeedIntervalTicks = 5
)

// Config holds the dependencies of a Monitor.
type Config struct {
	// CollectStatus gathers the node's current status. It must not block, and it is never called
	// concurrently.
	CollectStatus func(*SampleWindow) Status
	Settings      config.Source // provides the alert thresholds and notification targets
	Sender        Sender
	// AlertResolveDelay is how long a problem must be absent before its alert resolves. The default
	// is 10 s, and only tests change it.
	AlertResolveDelay time.Duration

	Logger     *slog.Logger
	Registerer prometheus.Registerer

	Seed uint64 // seeds the jitter; 0 means a random seed
}

// Sender sends notifications without the delivery queue.
type Sender interface {
	AlertTransport() http.RoundTripper // for webhooks
	SendAlertEmail(ctx context.Context, to, subject, text string) (response string, _ error)
}

// Monitor samples the node's status and raises alerts. Its methods are safe for concurrent use.
type Monitor struct {
	// TopAlert is the most severe firing alert. It is nil if no alert is firing.
	TopAlert atomic.Pointer[Alert]

	cfg                 Config
	firingAlertsGauge   *prometheus.GaugeVec
	criticalAlertsGauge *prometheus.GaugeVec
	alerts              alertTracker   // owned by Run's goroutine
	incidents           incidentTable  // owned by Run's goroutine
	restarts            restartLog     // owned by Run's goroutine
	webhookNotifier     *alertNotifier // sends to alerts.webhook_url
	emailNotifier       *alertNotifier // sends to alerts.email
	latestFeedUpdate    atomic.Pointer[statusFeedUpdate]

	mu      sync.Mutex // guards the fields below; held during CollectStatus
	window  SampleWindow
	history StatusHistory
}

// New returns a Monitor and registers its metrics. Call Run to start sampling.
func New(cfg Config) *Monitor {
	m := &Monitor{cfg: cfg, incidents: incidentTable{byKey: map[alertKey]*incident{}},
		restarts: restartLog{},
		alerts: alertTracker{byKey: map[alertKey]*trackedAlert{},
			resolveDelay: cmp.Or(cfg.AlertResolveDelay, 10*time.Second)},
		firingAlertsGauge: promauto.With(cfg.Registerer).NewGaugeVec(
			prometheus.GaugeOpts{Name: "forebay_alerts_firing", Help: "Number of firing alerts, " +
				"by alert name."}, []string{"name"}),
		criticalAlertsGauge: promauto.With(cfg.Registerer).NewGaugeVec(
			prometheus.GaugeOpts{Name: "forebay_alerts_critical", Help: "Number of firing alerts " +
				"with the severity critical, by alert name."}, []string{"name"})}
	m.updateFiringAlertsGauge(nil)
	m.latestFeedUpdate.Store(newStatusFeedUpdate(func() []byte { return nil }))
	m.webhookNotifier = newNotifier(cfg, cfg.Sender.AlertTransport(),
		func() string { return m.settings().WebhookURL.Reveal() }, func() string { return m.settings().Format })
	m.emailNotifier = newNotifier(cfg, nil, func() string { return m.settings().Email }, nil)
	m.emailNotifier.send = func(ctx context.Context, to string, n Notification) (string, error) {
		title, remediation := n.titleAndRemediation()
		return cfg.Sender.SendAlertEmail(ctx, to, title, title+"\n\n"+remediation+"\n")
	}
	return m
}

func (m *Monitor) settings() config.Alerts { return m.cfg.Settings.RunningConfig().Alerts }

// Run samples the status every second and sends notifications until ctx is canceled. It always
// returns nil.
func (m *Monitor) Run(ctx context.Context) error {
	var notifiers sync.WaitGroup
	notifiers.Go(func() { m.webhookNotifier.run(ctx) })
	notifiers.Go(func() { m.emailNotifier.run(ctx) })
	defer notifiers.Wait()
	defer func() {
		close(m.latestFeedUpdate.Swap(&statusFeedUpdate{encode: func() []byte { return nil }}).superseded)
	}()
	for tick := 0; ; tick++ {
		m.runTick(time.Now(), tick)
		if retry.Sleep(ctx, tickInterval) != nil {
			return nil
		}
	}
}

// Status measures the node and returns its current status.
func (m *Monitor) Status() Status { return m.collectStatus(time.Now()) }

func (m *Monitor) collectStatus(now time.Time) Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.window.startSample(now)
	return m.cfg.CollectStatus(&m.window)
}

func (m *Monitor) runTick(now time.Time, tickNumber int) {
	s := m.collectStatus(now)
	settings := m.settings()
	m.restarts.observe(now, s.Raft.Members)
	rules := alertRuleEvaluator{Status: &s, thresholds: settings, restarts: m.restarts,
		incidents: m.incidents.byKey, now: now}
	activeAlerts := rules.evaluate()
	m.alerts.silenced = settings.Silenced
	m.logAlertEvents(m.alerts.update(now, activeAlerts))
	m.incidents.observe(now, activeAlerts)
	m.notify(&s, settings.Silenced)
	s.Alerts, s.SilencedAlerts = m.alerts.firingAlerts(), m.alerts.silencedAlerts()
	var topAlert *Alert
	if len(s.Alerts) > 0 {
		topAlert = &s.Alerts[0]
	}
	m.TopAlert.Store(topAlert)
	var newPoint historyPoint
	m.mu.Lock()
	m.window.Alerts, m.window.SilencedAlerts = s.Alerts, s.SilencedAlerts
	m.window.Incidents = m.incidents.report()
	if tickNumber%historyPointIntervalSeconds == 0 {
		newPoint = m.history.add(&s)
	}
	m.mu.Unlock()
	m.updateFiringAlertsGauge(s.Alerts)

	underPressure := s.Pressure != nil && (s.Pressure.Level == "high" || s.Pressure.Level == "critical")
	if underPressure && tickNumber%overloadFeedIntervalTicks != 0 {
		return
	}
	next := newStatusFeedUpdate(func() []byte {
		encoded, err := json.Marshal(struct {
			Status Status       `json:",embed"`
			Point  historyPoint `json:"point,omitzero"`
		}{s, newPoint}, json.Deterministic(true))
		if err != nil {
			m.cfg.Logger.Error("failed to encode status", "error", err)
		}
		return encoded
	})
	close(m.latestFeedUpdate.Swap(next).superseded)
}

func (m *Monitor) logAlertEvents(events []Notification) {
	for _, c := range events {
		level := slog.LevelWarn
		if c.Type == eventTypeResolved {
			level = slog.LevelInfo
		}
		a := c.Alert
		m.cfg.Logger.Log(context.Background(), level, c.Type, "alert", a.Name, "subject", a.Subject,
			"severity", a.Severity,
			"since", a.Since, "summary", a.Summary, "remediation", a.Remediation)
	}
}

func (m *Monitor) notify(s *Status, silenced []string) {
	peers := summarizePeerAlerts(s.Node, s.Raft.Members)
	for _, n := range m.incidents.takeDue(silenced, peers, m.isSent) {
		n.Node, n.Version = s.Node, s.Version
		m.webhookNotifier.enqueue(n)
		m.emailNotifier.enqueue(n)
	}
}

// isSent reports whether operators have this node's notifications about an alert. The webhook
// decides if there is one, because the alert may be about the mail relay. A node without receivers
// has told nobody, and so must not keep its peers from sending.
func (m *Monitor) isSent(key alertKey) bool {
	settings := m.settings()
	if settings.WebhookURL != "" {
		return !m.webhookNotifier.isPending(key)
	}
	return settings.Email != "" && !m.emailNotifier.isPending(key)
}

func (m *Monitor) updateFiringAlertsGauge(firing []Alert) {
	all, critical := map[string]float64{}, map[string]float64{}
	for _, a := range firing {
		all[a.Name]++
		if a.Severity == SeverityCritical {
			critical[a.Name]++
		}
	}
	for _, name := range config.AlertNames {
		m.firingAlertsGauge.WithLabelValues(name).Set(all[name])
		m.criticalAlertsGauge.WithLabelValues(name).Set(critical[name])
	}
}

// statusFeedUpdate is one update of the status page's live feed. The update is encoded at most
// once, when a subscriber first needs it. If the feed has no subscribers, the update is never
// encoded.
type statusFeedUpdate struct {
	encode     func() []byte
	superseded chan struct{} // closed when a newer update is published; nil once Run has returned
}

func newStatusFeedUpdate(encode func() []byte) *statusFeedUpdate {
	return &statusFeedUpdate{sync.OnceValue(encode), make(chan struct{})}
}

// LatestStatus implements admin.Monitor. It returns the node's most recent status as
// JSON, and a channel that is closed when a newer status is available. Every five seconds, the JSON
// also includes the newest point of the Monitor's History. status is nil until the Monitor has
// collected the first status. After Run has returned, both results are nil.
func (m *Monitor) LatestStatus() (status []byte, superseded <-chan struct{}) {
	e := m.latestFeedUpdate.Load()
	return e.encode(), e.superseded
}

// History returns the chart data recorded after since, as a value of type History.
func (m *Monitor) History(since time.Time) any {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.history.pointsAfter(since)
}
