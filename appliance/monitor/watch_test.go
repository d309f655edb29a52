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
	"forebay/appliance/testenv/sim"
	"forebay/wal/message"
)

// appliance has a status that a test can change while it is being watched.
type appliance struct {
	mu     sync.Mutex // guards status
	status Status
	logs   bytes.Buffer
}

func (a *appliance) change(f func(*Status)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	f(&a.status)
}

func (a *appliance) watch(t *testing.T, l config.Alerts) *Monitor {
	t.Helper()
	a.status = well()
	return New(Config{CollectStatus: func(r *Window) Status {
		a.mu.Lock()
		defer a.mu.Unlock()
		a.status.MeasuredAt, a.status.Alerts = time.Now(), r.Alerts
		return a.status
	}, AlertConfig: func() config.Alerts { return l }, Logger: slog.New(slog.NewTextHandler(&a.logs, nil)), Registerer: prometheus.NewPedanticRegistry()})
}

// watchTelling is watch, with alerts sent to the URL.
func (a *appliance) watchTelling(t *testing.T, url string) *Monitor {
	t.Helper()
	s := limits
	s.WebhookURL = message.Secret(url)
	return a.watch(t, s)
}

// TestHistoryAfterTheClockWasSetBack: the points stay in the order of time, and none is lost to it
// that comes after.
func TestHistoryAfterTheClockWasSetBack(t *testing.T) {
	var h History
	for _, at := range []int64{100, 105, 110, 102, 107} {
		s := well()
		s.MeasuredAt = time.Unix(at, 0)
		h.add(&s)
	}
	var times []float64
	for _, p := range h.Points {
		times = append(times, p[0])
	}
	if want := []float64{100, 102, 107}; !slices.Equal(times, want) {
		t.Errorf("points at %v, want %v", times, want)
	}
}

// TestWatch follows an outage on a fake clock: the alert fires and is resolved, the
// history has the time, and viewers see both.
func TestWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := appliance{}
		w := a.watch(t, limits)
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan error, 1)
		go func() { ended <- w.Run(ctx) }()
		time.Sleep(90 * time.Minute)
		h := w.History(time.Time{}).(History)
		if n := len(h.Points); n != maxPoints {
			t.Errorf("the last hour has %d points, want %d", n, maxPoints)
		}
		for i := 1; i < len(h.Points); i++ {
			if h.Points[i][0]-h.Points[i-1][0] != 5 {
				t.Fatalf("points %v and %v are not 5 s apart", h.Points[i-1][0], h.Points[i][0])
			}
		}
		if p := h.Points[len(h.Points)-1]; p[1] != 100 || len(p) != len(historyColumns)+1 {
			t.Errorf("the last point is %v", p)
		}
		var pictures, ringing, grown int
		var reading sync.WaitGroup
		reading.Go(func() {
			for event, newer := w.Latest(); newer != nil; event, newer = w.Latest() {
				var e struct {
					Alerts []Alert
					Point  []float64
				}
				if err := json.Unmarshal(event, &e); err != nil {
					t.Errorf("%v: %s", err, event)
				}
				pictures++
				ringing += len(e.Alerts)
				grown += min(1, len(e.Point))
				<-newer
			}
		})
		a.change(func(s *Status) { s.Store.Up = false })
		time.Sleep(30 * time.Second)
		if s := w.Status(); len(s.Alerts) != 1 || s.Alerts[0].Name != "database_down" || testutil.ToFloat64(w.firingMetric.WithLabelValues("database_down")) != 1 {
			t.Errorf("alerts: %+v", s.Alerts)
		}
		a.change(func(s *Status) { s.Store.Up = true })
		time.Sleep(30 * time.Second)
		if s := w.Status(); len(s.Alerts) != 0 || testutil.ToFloat64(w.firingMetric.WithLabelValues("database_down")) != 0 {
			t.Errorf("alerts: %+v", s.Alerts)
		}
		cancel()
		if err := <-ended; err != nil {
			t.Fatal(err)
		}
		reading.Wait()
		if pictures < 58 || ringing < 30 || ringing > 45 || grown < 11 {
			t.Errorf("the viewer got %d events, %d of them with the alert, and %d points", pictures, ringing, grown)
		}
	})
}

// TestRecent: rates and quantiles are those of the last ten seconds, however often somebody
// asks in between.
func TestRecent(t *testing.T) {
	var r Window
	h := prometheus.NewHistogram(prometheus.HistogramOpts{Buckets: []float64{.1, .2, .3}})
	var rate float64
	var took Quantiles
	for tenth := range 400 {
		if at := noon.Add(time.Duration(tenth) * time.Second / 10); tenth%10 == 0 || tenth%7 == 0 {
			r.startSample(at)
			rate, took = r.Rate("accepted", uint64(max(0, tenth-200))), r.Quantiles("intake", h)
		}
		if tenth == 150 && (rate != 0 || took.P50 > .06) {
			t.Errorf("at first: %v/s, %+v", rate, took)
		}
		h.Observe(map[bool]float64{true: .05, false: .25}[tenth < 200])
	}
	if rate < 9.9 || rate > 10.1 || took.P50 < .249 || took.P50 > .251 || took.P99 > .3 {
		t.Errorf("lately: %v/s, %+v", rate, took)
	}
	if off := r.Rate("new", 1000); off != 0 {
		t.Errorf("a count that is new grows by %v a second", off)
	}
}

// TestWebhook: firing and resolved arrive in order, even if the receiver fails at
// first. The URL, which may contain a secret, is not logged.
func TestWebhook(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var asked atomic.Int32
		arrived := make(chan Notification, 10)
		receiver := sim.NewServer(t, http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
			if asked.Add(1) == 1 {
				http.Error(rw, "", http.StatusBadGateway)
				return
			}
			var n Notification
			if err := json.NewDecoder(r.Body).Decode(&n); err != nil {
				t.Error(err)
			}
			arrived <- n
		}))
		var a appliance
		w := a.watchTelling(t, receiver.URL+"/hook?token=hunter2")
		w.webhookNotifier.client.Transport = sim.Client(t).Transport
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() { w.webhookNotifier.run(ctx); close(done) }()
		now := time.Now()
		a.change(func(s *Status) { s.Store.Up = false })
		w.tick(now, 0)
		w.tick(now.Add(firingDelay), 1)
		a.change(func(s *Status) { s.Store.Up = true })
		w.tick(now.Add(time.Minute), 2)
		time.Sleep(initialSendBackoff) // the longest backoff after one failure
		synctest.Wait()
		for _, want := range []string{"alert.firing", "alert.resolved"} {
			select {
			case n := <-arrived:
				if n.Type != want || n.Node != 1 || n.Alert.Name != "database_down" || n.Alert.WhatToDo == "" {
					t.Errorf("got %+v, want %s", n, want)
				}
			default:
				t.Errorf("%s has not arrived", want)
			}
		}
		cancel()
		<-done
		if asked.Load() != 3 {
			t.Errorf("%d requests, want 3", asked.Load())
		}
		if strings.Contains(a.logs.String(), "hunter2") {
			t.Errorf("the URL is in the log: %s", a.logs.String())
		}
	})
}

// TestWebhookGone: a receiver that can't be reached for hours blocks nothing, and that is logged without
// the URL. Once it is back, it gets of each alert how it stands, however often it has come and gone.
func TestWebhookGone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var a appliance
		w := a.watchTelling(t, "http://receiver.invalid/hook?token=hunter2")
		away := &awayUntil{at: time.Now().Add(6 * time.Hour)}
		w.webhookNotifier.client.Transport = away
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		go func() { w.webhookNotifier.run(ctx); close(done) }()
		for range 100 {
			for _, kind := range []string{typeFiring, typeResolved} {
				w.webhookNotifier.enqueue(Notification{Type: kind, Alert: Alert{Name: "disk"}})
			}
			synctest.Wait()
		}
		w.webhookNotifier.enqueue(Notification{Type: typeFiring, Alert: Alert{Name: "database_down"}})
		time.Sleep(7 * time.Hour)
		cancel()
		<-done
		logs := a.logs.String()
		if strings.Contains(logs, "hunter2") || strings.Count(logs, "will_retry=true") != 1 {
			t.Errorf("the log says %s", logs)
		}
		if want := []string{"disk firing", "disk firing", "disk resolved", "database_down firing"}; !slices.Equal(away.taken, want) { // the first was on its way
			t.Errorf("%q have arrived, want %q", away.taken, want)
		}
	})
}

// TestRefusedAlert: one that the receiver will never take keeps the next from it for minutes at most.
func TestRefusedAlert(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var a appliance
		w := a.watchTelling(t, "http://receiver.invalid/hook")
		picky := &refusesFirst{at: time.Now().Add(10 * time.Minute)} // until then nobody answers
		w.webhookNotifier.client.Transport = picky
		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan struct{})
		for _, name := range []string{"disk", "memory"} {
			w.webhookNotifier.enqueue(Notification{Type: "alert.firing", Alert: Alert{Name: name}})
		}
		go func() { w.webhookNotifier.run(ctx); close(done) }()
		time.Sleep(20 * time.Minute)
		cancel()
		<-done
		if picky.taken != 1 {
			t.Errorf("%d have been taken, want the second", picky.taken)
		}
	})
}

// refusesFirst refuses alerts about the disk.
type refusesFirst struct {
	at    time.Time
	taken int
}

func (f *refusesFirst) RoundTrip(r *http.Request) (*http.Response, error) {
	if time.Now().Before(f.at) {
		return nil, errors.New("no route")
	}
	text, err := io.ReadAll(r.Body)
	if bytes.Contains(text, []byte(`"disk"`)) {
		return &http.Response{StatusCode: http.StatusBadRequest, Body: http.NoBody, Request: r}, err
	}
	f.taken++
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody, Request: r}, err
}

// awayUntil refuses every request until then.
type awayUntil struct {
	at    time.Time
	taken []string
}

func (a *awayUntil) RoundTrip(r *http.Request) (*http.Response, error) {
	if time.Now().Before(a.at) {
		return nil, errors.New("no route")
	}
	var n Notification
	err := json.NewDecoder(r.Body).Decode(&n)
	a.taken = append(a.taken, n.Alert.Name+" "+strings.TrimPrefix(n.Type, "alert."))
	return &http.Response{StatusCode: http.StatusOK, Body: http.NoBody, Request: r}, err
}
