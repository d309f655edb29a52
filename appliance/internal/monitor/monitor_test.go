package monitor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// fakeNode provides a status that a test can change while a Monitor samples it.
type fakeNode struct {
	mu     sync.Mutex // guards status
	status Status
	logs   bytes.Buffer
}

func (node *fakeNode) updateStatus(f func(*Status)) {
	node.mu.Lock()
	defer node.mu.Unlock()
	f(&node.status)
}

// webhookSender is a Sender that cannot send email.
type webhookSender struct{ Sender }

func (webhookSender) AlertTransport() http.RoundTripper { return http.DefaultTransport }

type fixedAlerts config.Alerts

func (a fixedAlerts) RunningConfig() config.Config { return config.Config{Alerts: config.Alerts(a)} }

func (node *fakeNode) newMonitor(t *testing.T, alertConfig config.Alerts) *Monitor {
	t.Helper()
	node.status = healthyStatus()
	return New(Config{CollectStatus: func(window *SampleWindow) Status {
		node.mu.Lock()
		defer node.mu.Unlock()
		node.status.MeasuredAt, node.status.Alerts = time.Now(), window.Alerts
		return node.status
	}, Seed: testenv.Seed(t), Sender: webhookSender{}, Settings: fixedAlerts(alertConfig),
		Logger: slog.New(slog.NewTextHandler(&node.logs, nil)), Registerer: prometheus.NewPedanticRegistry()})
}

// newMonitorWithWebhook is like newMonitor, but posts notifications to url.
func (node *fakeNode) newMonitorWithWebhook(t *testing.T, url string) *Monitor {
	t.Helper()
	alertConfig := testThresholds
	alertConfig.WebhookURL = message.Secret(url)
	return node.newMonitor(t, alertConfig)
}

// After the clock is set back, history points stay in chronological order and new points are still
// recorded.
func TestHistoryStaysOrderedWhenClockGoesBack(t *testing.T) {
	var h StatusHistory
	for _, at := range []int64{100, 105, 110, 102, 107} {
		s := healthyStatus()
		s.MeasuredAt = time.Unix(at, 0)
		h.add(&s)
	}
	var times []float64
	for _, p := range h.Points {
		times = append(times, p[0])
	}
	if want := []float64{100, 102, 107}; !slices.Equal(times, want) {
		t.Errorf("got points at %v, want %v", times, want)
	}
}

// The test simulates a database outage on virtual time. The alert must fire and resolve, the
// history must cover the last hour, and a subscriber of the live feed must see both alerts and
// history points.
func TestOutageAppearsInAlertsHistoryAndFeed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := fakeNode{}
		m := node.newMonitor(t, testThresholds)
		ctx, cancel := context.WithCancel(t.Context())
		runErr := make(chan error, 1)
		go func() { runErr <- m.Run(ctx) }()
		time.Sleep(90 * time.Minute)
		h := m.History(time.Time{}).(StatusHistory)
		if n := len(h.Points); n != maxHistoryPoints {
			t.Errorf("the last hour has %d points, want %d", n, maxHistoryPoints)
		}
		for i := 1; i < len(h.Points); i++ {
			if h.Points[i][0]-h.Points[i-1][0] != 5 {
				t.Fatalf("points %v and %v are not 5 s apart", h.Points[i-1][0], h.Points[i][0])
			}
		}
		if p := h.Points[len(h.Points)-1]; p[1] != 100 || len(p) != len(historyColumns)+1 {
			t.Errorf("the last point is %v", p)
		}
		var eventCount, eventsWithAlert, eventsWithHistoryPoint int
		var subscriber sync.WaitGroup
		subscriber.Go(func() {
			for event, superseded := m.LatestStatus(); superseded != nil; event, superseded = m.LatestStatus() {
				var e struct {
					Alerts []Alert
					Point  []float64
				}
				if err := json.Unmarshal(event, &e); err != nil {
					t.Errorf("%v: %s", err, event)
				}
				eventCount++
				eventsWithAlert += len(e.Alerts)
				eventsWithHistoryPoint += min(1, len(e.Point))
				<-superseded
			}
		})
		node.updateStatus(func(s *Status) { s.Store.Up = false })
		time.Sleep(30 * time.Second)
		if s := m.Status(); len(s.Alerts) != 1 || s.Alerts[0].Name != "messages_waiting" ||
			testutil.ToFloat64(m.firingAlertsGauge.WithLabelValues("messages_waiting")) != 1 {
			t.Errorf("during the outage: got alerts %+v, want messages_waiting", s.Alerts)
		}
		node.updateStatus(func(s *Status) { s.Store.Up = true })
		time.Sleep(30 * time.Second)
		if s := m.Status(); len(s.Alerts) != 0 ||
			testutil.ToFloat64(m.firingAlertsGauge.WithLabelValues("messages_waiting")) != 0 {
			t.Errorf("after the outage: got alerts %+v, want none", s.Alerts)
		}
		cancel()
		if err := <-runErr; err != nil {
			t.Fatal(err)
		}
		subscriber.Wait()
		if eventCount < 58 || eventsWithAlert < 30 || eventsWithAlert > 45 || eventsWithHistoryPoint < 11 {
			t.Errorf("the subscriber got %d events, %d of them with the alert and %d with a history point",
				eventCount, eventsWithAlert, eventsWithHistoryPoint)
		}
	})
}

// Rates and quantiles cover the last ten seconds, regardless of how often the status is sampled
// between ticks.
func TestRatesAndQuantilesCoverLastTenSeconds(t *testing.T) {
	var window SampleWindow
	h := prometheus.NewHistogram(prometheus.HistogramOpts{Buckets: []float64{.1, .2, .3}})
	var rate float64
	var latency Quantiles
	for tenthOfSecond := range 400 {
		if at := testNow.Add(time.Duration(tenthOfSecond) * time.Second / 10); tenthOfSecond%10 == 0 ||
			tenthOfSecond%7 == 0 {
			window.startSample(at)
			rate, latency = window.Rate("accepted", uint64(max(0, tenthOfSecond-200))), window.Quantiles("intake", h)
		}
		if tenthOfSecond == 150 && (rate != 0 || latency.P50 > .06) {
			t.Errorf("before the load change: got %v/s and %+v", rate, latency)
		}
		h.Observe(map[bool]float64{true: .05, false: .25}[tenthOfSecond < 200])
	}
	if rate < 9.9 || rate > 10.1 || latency.P50 < .249 || latency.P50 > .251 || latency.P99 > .3 {
		t.Errorf("after the load change: got %v/s and %+v", rate, latency)
	}
	if got := window.Rate("new", 1000); got != 0 {
		t.Errorf("rate of a new counter = %v/s, want 0", got)
	}
}

// The firing and resolved notifications arrive in order even if the first request fails. The URL,
// which may contain a secret, is not logged.
func TestWebhookNotificationsArriveInOrder(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var requests atomic.Int32
		arrived := make(chan Notification, 10)
		receiver := sim.NewServer(t, http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			if requests.Add(1) == 1 {
				http.Error(rw, "", http.StatusBadGateway)
				return
			}
			var n Notification
			if err := json.NewDecoder(r.Body).Decode(&n); err != nil {
				t.Error(err)
			}
			arrived <- n
		}))
		var node fakeNode
		m := node.newMonitorWithWebhook(t, receiver.URL+"/hook?token=hunter2")
		m.webhookNotifier.client.Transport = sim.Client(t).Transport
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() { m.webhookNotifier.run(ctx); close(done) }()
		now := time.Now()
		for tick := range 130 {
			node.updateStatus(func(s *Status) { s.Store.Up = tick > 60 })
			m.runTick(now.Add(time.Duration(tick)*tickInterval), tick)
			synctest.Wait()
		}
		// Wait for the retry. After one failed send, the backoff is at most
		// initialNotificationBackoff.
		time.Sleep(initialNotificationBackoff)
		synctest.Wait()
		for _, want := range []string{"alert.firing", "alert.resolved"} {
			select {
			case n := <-arrived:
				if n.Type != want || n.Node != 1 || n.Alert.Name != "messages_waiting" || n.Alert.Remediation == "" {
					t.Errorf("got %+v, want %s", n, want)
				}
			default:
				t.Errorf("%s notification did not arrive", want)
			}
		}
		cancel()
		<-done
		if requests.Load() != 3 {
			t.Errorf("got %d requests, want 3", requests.Load())
		}
		if strings.Contains(node.logs.String(), "hunter2") {
			t.Errorf("the URL was logged: %s", node.logs.String())
		}
	})
}

// A notification receiver that is unreachable for hours must not block the monitor. The failure is
// logged once, without the URL. When the receiver recovers, it gets only the latest notifications
// of each alert, regardless of how often the alert fired and resolved.
func TestNotificationsAreCoalescedWhileReceiverIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node fakeNode
		m := node.newMonitorWithWebhook(t, "http://receiver.invalid/hook?token=hunter2")
		transport := &outageTransport{downUntil: time.Now().Add(6 * time.Hour)}
		m.webhookNotifier.client.Transport = transport
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() { m.webhookNotifier.run(ctx); close(done) }()
		for range 100 {
			for _, kind := range []string{eventTypeFiring, eventTypeResolved} {
				m.webhookNotifier.enqueue(Notification{Type: kind, Alert: Alert{Name: "disk"}})
			}
			synctest.Wait()
		}
		m.webhookNotifier.enqueue(Notification{Type: eventTypeFiring, Alert: Alert{Name: "messages_waiting"}})
		time.Sleep(7 * time.Hour)
		cancel()
		<-done
		logs := node.logs.String()
		if strings.Contains(logs, "hunter2") || strings.Count(logs, "will_retry=true") != 1 {
			t.Errorf("want one retry line and no URL in the log, got %s", logs)
		}
		// "disk firing" arrives twice, because the first notification was already being sent when
		// the later ones were queued. A notification that is being sent is not replaced.
		if want := []string{
			"disk firing", "disk firing", "disk resolved", "messages_waiting firing",
		}; !slices.Equal(transport.receivedNotifications, want) {
			t.Errorf("received %q, want %q", transport.receivedNotifications, want)
		}
	})
}

// A notification that the receiver always rejects delays the next notification by a few minutes at
// most.
func TestRejectedNotificationDoesNotBlockQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var node fakeNode
		m := node.newMonitorWithWebhook(t, "http://receiver.invalid/hook")
		// The webhook receiver is unreachable for the first ten minutes.
		transport := &rejectingTransport{downUntil: time.Now().Add(10 * time.Minute)}
		m.webhookNotifier.client.Transport = transport
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		for _, name := range []string{"disk", "memory"} {
			m.webhookNotifier.enqueue(Notification{Type: "alert.firing", Alert: Alert{Name: name}})
		}
		go func() { m.webhookNotifier.run(ctx); close(done) }()
		time.Sleep(20 * time.Minute)
		cancel()
		<-done
		if transport.acceptedCount != 1 {
			t.Errorf("the receiver accepted %d notifications, want 1 (the second)", transport.acceptedCount)
		}
	})
}

// rejectingTransport fails every request before downUntil. After that time, it rejects disk alerts
// with status 400 and accepts all other alerts.
type rejectingTransport struct {
	downUntil     time.Time
	acceptedCount int
}

func (tr *rejectingTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if time.Now().Before(tr.downUntil) {
		return nil, errors.New("no route")
	}
	text, err := io.ReadAll(r.Body)
	if bytes.Contains(text, []byte(`"disk"`)) {
		return &http.Response{StatusCode: http.StatusBadRequest, Body: http.NoBody, Request: r}, err
	}
	tr.acceptedCount++
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody, Request: r}, err
}

// outageTransport fails every request before downUntil and records the notifications that it
// receives afterward.
type outageTransport struct {
	downUntil             time.Time
	receivedNotifications []string
}

func (tr *outageTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	if time.Now().Before(tr.downUntil) {
		return nil, errors.New("no route")
	}
	var n Notification
	err := json.NewDecoder(r.Body).Decode(&n)
	tr.receivedNotifications = append(tr.receivedNotifications, n.Alert.Name+" "+strings.TrimPrefix(n.Type, "alert."))
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody, Request: r}, err
}

func TestSilencingResolvesAlertUntilItIsLifted(t *testing.T) {
	node, now := fakeNode{}, testNow
	m := node.newMonitorWithWebhook(t, "http://receiver.test")
	node.status.Store.UnsafeSettings = "fsync = off"
	for i, step := range []struct {
		silenced         []string
		wantNotification string // the first word of its title
	}{
		{[]string{"database_unsafe"}, ""},
		{nil, "Forebay,"},
		{[]string{"database_unsafe"}, "Silenced:"},
		{[]string{"disk"}, "Forebay,"},
	} {
		settings := m.settings()
		settings.Silenced = step.silenced
		m.cfg.Settings = fixedAlerts(settings)
		node.logs.Reset()
		got := ""
		for tick := range 90 {
			now = now.Add(tickInterval)
			m.runTick(now, tick)
			if n, ok := m.webhookNotifier.dequeue(); ok {
				title, _ := n.titleAndRemediation()
				got += strings.Fields(title)[0]
			}
		}
		if got != step.wantNotification {
			t.Errorf("step %d: notified %q, want %q", i, got, step.wantNotification)
		}
		for place, isFiring := range map[string]bool{
			"health":          m.TopAlert.Load() != nil,
			"metric":          testutil.ToFloat64(m.firingAlertsGauge.WithLabelValues("database_unsafe")) > 0,
			"log":             strings.Contains(node.logs.String(), "WARN"),
			"firing alerts":   len(m.window.Alerts) > 0,
			"silenced alerts": len(m.window.SilencedAlerts) == 0,
		} {
			if isFiring == settings.IsSilenced("database_unsafe") {
				t.Errorf("step %d: according to the %s, firing is %v", i, place, isFiring)
			}
		}
	}
}
