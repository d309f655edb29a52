package webhook

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/endpoint"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// group has endpoints as all nodes have them. It can refuse to hear of their health.
type group struct {
	*endpoint.State
	told int
	err  error
}

func newGroup(t *testing.T, urls ...string) *group {
	t.Helper()
	g := &group{State: endpoint.NewState()}
	for i, url := range urls {
		e := endpoint.Endpoint{ID: idOf(i), Account: "acme", URL: url, Secret: message.WebhookSecret{Secret: newSecret}}
		if r := g.Create(e, len(urls)); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return g
}

// idOf returns the id of the nth endpoint of a group, from 0.
func idOf(n int) string { return fmt.Sprintf("ep_aaaaaaaaaaaaaaa%c", 'a'+n) }

func (g *group) Get(id string) (e *endpoint.Endpoint, deleted bool) {
	_, deleted = g.DeletedAt[id]
	return g.ByID[id], deleted
}

func (g *group) observe(_ context.Context, c endpoint.ReportHealth) (*endpoint.Endpoint, error) {
	g.told++
	if g.err != nil {
		return nil, g.err
	}
	r := g.ReportHealth(c)
	if r.Err != nil {
		return nil, r.Err
	}
	return r.Endpoint, nil
}

type healthWorld struct {
	*HealthMonitor
	group *group
	told  []*endpoint.Endpoint
}

// newHealthWorld has the health of a process that has just begun. Endpoints may fail for a hundred
// hours.
func newHealthWorld(g *group) *healthWorld {
	w := &healthWorld{group: g}
	w.HealthMonitor = NewHealthMonitor(slog.New(slog.DiscardHandler))
	w.PublishHealth, w.DisableAfter = g.observe, 100*time.Hour
	w.WarnAccount = func(_ context.Context, e *endpoint.Endpoint) { w.told = append(w.told, e) }
	return w
}

// called notes how a call to the nth endpoint has ended.
func (w *healthWorld) called(t *testing.T, n int, x requestResult) {
	t.Helper()
	e := w.group.ByID[idOf(n)]
	if e.IsDisabled() {
		t.Fatalf("%s is called at %s, although it is off", e.ID, x.at)
	}
	w.recordEndpointResult(t.Context(), e, x)
}

func (w *healthWorld) failed(t *testing.T, n int, at time.Time) {
	t.Helper()
	w.called(t, n, requestResult{at: at})
}

func (w *healthWorld) gone(t *testing.T, n int, at time.Time) {
	t.Helper()
	w.called(t, n, requestResult{at: at, gone: true})
}

func (w *healthWorld) state(n int) string { return w.group.ByID[idOf(n)].State() }

func hours(n int) time.Time {
	return time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC).Add(time.Duration(n) * time.Hour)
}

// TestWarnsAndThenSwitchesOff: after a fifth of the time and at the end, each once, over restarts
// too.
func TestWarnsAndThenSwitchesOff(t *testing.T) {
	g := newGroup(t, "https://a/")
	var got []*endpoint.Endpoint
	for hour := 0; !g.ByID[idOf(0)].IsDisabled() && hour < 110; hour++ {
		w := newHealthWorld(g) // a restart each hour
		w.failed(t, 0, hours(hour))
		if hour < 100 {
			w.failed(t, 0, hours(hour).Add(15*time.Minute)) // the first failure was too young to be told
		}
		got = append(got, w.told...)
	}
	if len(got) != 2 || !got[0].Warned || got[0].IsDisabled() || got[1].DisabledReason != endpoint.DisabledAfterFailures {
		t.Errorf("told %+v", got)
	}
	if g.told != 3 {
		t.Errorf("%d commands for one endpoint, want 3: it fails, is warned, and is off", g.told)
	}
}

// TestGone: what the group does not hear is said again later.
func TestGone(t *testing.T) {
	g := newGroup(t, "https://a/", "https://b/")
	g.err = errors.New("no leader")
	w := newHealthWorld(g)
	for minute := range 9 {
		w.gone(t, 0, hours(0).Add(time.Duration(minute)*time.Minute))
	}
	if g.told != 1 || w.state(0) != endpoint.Healthy || len(w.told) > 0 {
		t.Fatalf("asked %d times; %s, told %d before the group knew", g.told, w.state(0), len(w.told))
	}
	g.err = nil
	w.gone(t, 0, hours(1))
	if w.state(0) != endpoint.Disabled || len(w.told) != 1 || w.told[0].DisabledReason != endpoint.DisabledGone || w.state(1) != endpoint.Healthy {
		t.Errorf("%s, told %+v; the other one is %s", w.state(0), w.told, w.state(1))
	}
}

func TestSuccessEndsTheFailure(t *testing.T) {
	w := newHealthWorld(newGroup(t, "https://a/"))
	w.failed(t, 0, hours(0))
	w.failed(t, 0, hours(15))
	if w.state(0) != endpoint.Failing {
		t.Fatalf("after 15 hours it is %s", w.state(0))
	}
	w.called(t, 0, requestResult{at: hours(16), ok: true})
	w.failed(t, 0, hours(60))
	if w.state(0) != endpoint.Healthy || len(w.told) != 0 {
		t.Errorf("after a success: %s, told %v", w.state(0), w.told)
	}
}

// TestOldFailures say nothing about an endpoint that was switched on, or has another address.
func TestOldFailures(t *testing.T) {
	for name, change := range map[string]func(*group) endpoint.Result{
		"switched on": func(g *group) endpoint.Result { return g.SetDisabled(endpoint.SetDisabled{ID: idOf(0)}) },
		"moved": func(g *group) endpoint.Result {
			return g.Update(endpoint.Update{ID: idOf(0), URL: new("https://b/")})
		},
	} {
		w := newHealthWorld(newGroup(t, "https://a/"))
		w.failed(t, 0, hours(0))
		former := w.group.ByID[idOf(0)]
		w.failed(t, 0, hours(1))
		if r := change(w.group); r.Err != nil || w.state(0) != endpoint.Healthy {
			t.Fatalf("%s: %+v", name, r)
		}
		w.recordEndpointResult(t.Context(), former, requestResult{at: hours(80)}) // a call that began before
		w.failed(t, 0, hours(90))
		if w.state(0) != endpoint.Healthy {
			t.Errorf("%s: the old failure counts: it is %s since %s", name, w.state(0), w.group.ByID[idOf(0)].FailingSince)
		}
	}
}

// TestARareEndpointIsWarnedFirst: two failures a week apart are no week of failure.
func TestARareEndpointIsWarnedFirst(t *testing.T) {
	w := newHealthWorld(newGroup(t, "https://a/"))
	w.failed(t, 0, hours(0))
	w.failed(t, 0, hours(170))
	if w.state(0) != endpoint.Failing || len(w.told) != 1 {
		t.Errorf("it is %s, told %+v", w.state(0), w.told)
	}
}

// TestSendToEndpoints: to each with its own secret and headers, where it is now, and to none that
// is off.
func TestSendToEndpoints(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		rules := sinktest.NewFaultRules(t, 1).ForRecipient("/gone", "410")
		r := sinktest.NewWebhookReceiver(t, false, rules, newSecret)
		g := newGroup(t, r.URL()+"/a?key=1", r.URL()+"/gone")
		g.Update(endpoint.Update{ID: idOf(0), Headers: map[string]*string{"Authorization": new("Bearer 4711"), "User-Agent": new("x")}})
		w := newHealthWorld(g)
		c := newChannel(t, Config{Settings: Settings{AllowCIDRs: loopback, AllowHTTP: true},
			Health: w.HealthMonitor, LookupEndpoint: g.Get}, oldSecret)
		send := func(to string) string {
			_, err := c.Send(t.Context(), delivery(to, "{}"))
			if err == nil {
				return ""
			}
			return kind(err) + " " + faultOf(t, err).Code
		}
		for _, want := range []string{"permanent_failure recipient_refused", "permanent_failure endpoint_disabled"} {
			if got := send(idOf(1)); got != want {
				t.Errorf("to one that is gone: %s, want %s", got, want)
			}
		}
		if got := send(idOf(0)); got != "" {
			t.Errorf("to another one on that host: %s, wrong: %q", got, r.Violations())
		}
		if got := send(idOf(2)); got != "not_attempted channel_unavailable" {
			t.Errorf("to one that this node does not know: %s", got)
		}
		g.Update(endpoint.Update{ID: idOf(0), URL: new(r.URL() + "/b")})
		if got := send(idOf(0)); got != "" {
			t.Errorf("after it has moved: %s", got)
		}
		calls := r.Requests()
		if len(calls) != 3 || calls[1].Path != "/a" || calls[2].Path != "/b" {
			t.Fatalf("calls: %+v", calls)
		}
		if h := calls[1].Header; h.Get("Authorization") != "Bearer 4711" || h.Get("User-Agent") != "Forebay" {
			t.Errorf("headers: %v", h)
		}
		if got := send(r.URL() + "/b"); got != "temporary_failure recipient_refused" { // it accepts only the endpoint's secret
			t.Errorf("the account's own secret: %q, want a refusal", got)
		}
	})
}

// TestLately counts the addresses that were called, also those that are no endpoints.
func TestLately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newHealthWorld(newGroup(t)).HealthMonitor
		for path, status := range map[string]int{"a": 200, "a?x=1": 200, "b": 500} {
			to := target{}
			to.url, _ = message.ParseWebhookURL("https://h.example/"+path, false)
			h.observe(t.Context(), to, status, map[bool]error{true: errors.New(http.StatusText(status))}[status != 200])
		}
		if called, answered := h.RecentCounts(); called != 2 || answered != 1 {
			t.Errorf("%d called, %d answered; want 2 and 1", called, answered)
		}
		time.Sleep(recentWindow)
		if called, _ := h.RecentCounts(); called != 0 {
			t.Errorf("%d called two minutes later", called)
		}
	})
}

// TestManyAddresses take little memory.
func TestManyAddresses(t *testing.T) {
	h := newHealthWorld(newGroup(t)).HealthMonitor
	for n := range maxTrackedURLs + 10 {
		h.recordURLResult(fmt.Sprint(n), requestResult{})
	}
	if n := len(h.lastResultByURL); n > maxTrackedURLs {
		t.Errorf("%d addresses are remembered", n)
	}
}
