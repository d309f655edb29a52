package monitor

import (
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"pgregory.net/rapid"
)

func newAlerts() alertTracker {
	return alertTracker{byKey: map[alertKey]*trackedAlert{}, resolveDelay: 10 * time.Second}
}

// TestAlert follows one problem, second by second.
func TestAlert(t *testing.T) {
	e := newAlerts()
	c := Alert{Name: "disk", Severity: SeverityWarning, Summary: "a.", WhatToDo: "b."}
	second := 0
	step := func(problems ...Alert) []Notification {
		second++
		return e.update(noon.Add(time.Duration(second)*time.Second), problems)
	}
	for range 3 {
		if got := step(c); got != nil {
			t.Fatalf("it fires too early, after %d s: %+v", second, got)
		}
	}
	got := step(c)
	if len(got) != 1 || got[0].Type != typeFiring || got[0].Alert.Since != noon.Add(time.Second) || len(e.firingAlerts()) != 1 {
		t.Fatalf("after %d s: %+v", second, got)
	}
	c.Severity = SeverityCritical
	if got := step(c); len(got) != 1 || got[0].Alert.Severity != SeverityCritical {
		t.Fatalf("no change reported when it got worse: %+v", got)
	}
	step() // gone for a moment
	if got := step(c); got != nil {
		t.Fatalf("it fires twice: %+v", got)
	}
	for range 10 {
		if got := step(); got != nil {
			t.Fatalf("it is resolved too early: %+v", got)
		}
	}
	if got := step(); len(got) != 1 || got[0].Type != typeResolved || len(e.firingAlerts()) != 0 || len(e.byKey) != 0 {
		t.Fatalf("it is not resolved: %+v, %+v", got, e.byKey)
	}
	step(c)
	step()
	if len(e.byKey) != 0 {
		t.Fatalf("a problem that never fired is still remembered: %+v", e.byKey)
	}
}

// TestAlertsProperty: for any sequence of problems, the notifications of one alert
// alternate between firing and resolved, no alert fires before its problem was there for
// long enough, and firing returns what was notified.
func TestAlertsProperty(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		e, now := newAlerts(), noon
		fires := map[string]bool{}
		held := map[string]time.Time{}
		for range rapid.IntRange(1, 200).Draw(rt, "seconds") {
			now = now.Add(time.Duration(rapid.IntRange(1, 4).Draw(rt, "step")) * time.Second)
			var problems []Alert
			for _, name := range []string{"disk", "memory"} {
				if !rapid.Bool().Draw(rt, name) {
					if !fires[name] {
						delete(held, name)
					}
					continue
				}
				if _, ok := held[name]; !ok {
					held[name] = now
				}
				problems = append(problems, Alert{Name: name, Severity: SeverityWarning})
			}
			for _, c := range e.update(now, problems) {
				name, over := c.Alert.Name, c.Type == typeResolved
				if fires[name] != over {
					rt.Fatalf("%s: %v after it was %v", name, c, fires[name])
				}
				fires[name] = !over
				if !over && now.Sub(held[name]) < firingDelay {
					rt.Fatalf("%s fires after %v", name, now.Sub(held[name]))
				}
				if over {
					delete(held, name)
				}
			}
			n := 0
			for _, f := range fires {
				if f {
					n++
				}
			}
			if len(e.firingAlerts()) != n {
				rt.Fatalf("firing returns %d alerts, want %d", len(e.firingAlerts()), n)
			}
		}
	})
}

// TestFormats: each receiver gets what its documentation asks for.
func TestFormats(t *testing.T) {
	n := Notification{Type: typeFiring, Node: 2, Alert: Alert{Name: "breaker_open", Subject: "email", Severity: SeverityNotice, Summary: "a < b", WhatToDo: "Wait."}}
	for format, want := range map[string]string{
		"slack":     `{"text":"*Forebay, node 2: a &lt; b*\nWait."}`,
		"teams":     `"contentType":"application/vnd.microsoft.card.adaptive"`,
		"pagerduty": `{"dedup_key":"forebay 2 breaker_open email","event_action":"trigger","payload":{"custom_details":{"remediation":"Wait."},"severity":"info","source":"forebay node 2","summary":"Forebay, node 2: a < b"},"routing_key":"R1"}`,
		"forebay":   `{"type":"alert.firing"`,
	} {
		got, err := json.Marshal(n.payloadFor(format, "https://events.example/v2/enqueue?routing_key=R1"), json.Deterministic(true))
		if err != nil || !strings.Contains(string(got), want) {
			t.Errorf("%s: got %s %v, want %s", format, got, err, want)
		}
	}
}
