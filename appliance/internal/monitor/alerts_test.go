package monitor

import (
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

func newAlertTracker() alertTracker {
	return alertTracker{byKey: map[alertKey]*trackedAlert{}, resolveDelay: 10 * time.Second}
}

// TestAlertFiresEscalatesAndResolves steps one problem through firing, escalation and resolution,
// one second at a time.
func TestAlertFiresEscalatesAndResolves(t *testing.T) {
	tracker := newAlertTracker()
	problem := Alert{Name: "disk", Severity: SeverityWarning, Summary: "a.", Remediation: "b."}
	elapsedSeconds := 0
	advanceTracker := func(activeAlerts ...Alert) []Notification {
		elapsedSeconds++
		return tracker.update(testNow.Add(time.Duration(elapsedSeconds)*time.Second), activeAlerts)
	}
	for range 3 {
		if got := advanceTracker(problem); got != nil {
			t.Fatalf("alert fired too early, after %d s: %+v", elapsedSeconds, got)
		}
	}
	got := advanceTracker(problem)
	if len(got) != 1 || got[0].Type != eventTypeFiring || got[0].Alert.Since != testNow.Add(time.Second) ||
		len(tracker.firingAlerts()) != 1 {
		t.Fatalf("after %d s: got %+v, want one firing notification", elapsedSeconds, got)
	}
	problem.Severity = SeverityCritical
	if got := advanceTracker(problem); len(got) != 1 || got[0].Alert.Severity != SeverityCritical {
		t.Fatalf("after escalation: got %+v, want one critical notification", got)
	}
	advanceTracker() // run one step (one second) without the problem
	if got := advanceTracker(problem); got != nil {
		t.Fatalf("alert fired twice: %+v", got)
	}
	for range 10 {
		if got := advanceTracker(); got != nil {
			t.Fatalf("alert resolved too early: %+v", got)
		}
	}
	if got := advanceTracker(); len(got) != 1 || got[0].Type != eventTypeResolved || len(tracker.firingAlerts()) != 0 ||
		len(tracker.byKey) != 0 {
		t.Fatalf("alert did not resolve: notifications %+v, tracked %+v", got, tracker.byKey)
	}
	advanceTracker(problem)
	advanceTracker()
	if len(tracker.byKey) != 0 {
		t.Fatalf("a problem that never fired is still tracked: %+v", tracker.byKey)
	}
}

// For any sequence of problems, three properties hold. An alert's notifications alternate between
// firing and resolved. No alert fires before alertFiringDelay has elapsed. firingAlerts agrees with
// the notifications.
func TestNotificationsAlternateBetweenFiringAndResolved(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		tracker, now := newAlertTracker(), testNow
		firing := map[string]bool{}
		presentSince := map[string]time.Time{}
		for range rapid.IntRange(1, 200).Draw(rt, "seconds") {
			now = now.Add(time.Duration(rapid.IntRange(1, 4).Draw(rt, "step")) * time.Second)
			var activeAlerts []Alert
			for _, name := range []string{"disk", "memory"} {
				if !rapid.Bool().Draw(rt, name) {
					if !firing[name] {
						delete(presentSince, name)
					}
					continue
				}
				if _, ok := presentSince[name]; !ok {
					presentSince[name] = now
				}
				activeAlerts = append(activeAlerts, Alert{Name: name, Severity: SeverityWarning})
			}
			for _, c := range tracker.update(now, activeAlerts) {
				name, resolved := c.Alert.Name, c.Type == eventTypeResolved
				if firing[name] != resolved {
					rt.Fatalf("%s: got %v while firing = %v", name, c, firing[name])
				}
				firing[name] = !resolved
				if !resolved && now.Sub(presentSince[name]) < alertFiringDelay {
					rt.Fatalf("%s fired after only %v", name, now.Sub(presentSince[name]))
				}
				if resolved {
					delete(presentSince, name)
				}
			}
			n := 0
			for _, f := range firing {
				if f {
					n++
				}
			}
			if len(tracker.firingAlerts()) != n {
				rt.Fatalf("firingAlerts returned %d alerts, want %d", len(tracker.firingAlerts()), n)
			}
		}
	})
}

// TestAlertNotificationFormats checks each payload against the format that its vendor documents.
func TestAlertNotificationFormats(t *testing.T) {
	n := Notification{
		Type: eventTypeFiring, Node: 2,
		Alert: Alert{Name: "channel_stopped", Subject: "email", Severity: SeverityWarning, Summary: "a < b",
			Remediation: "Wait."},
	}
	for format, want := range map[string]string{
		"slack": `{"text":"*Forebay, node 2: a &lt; b*\nWait."}`,
		"teams": `"contentType":"application/vnd.microsoft.card.adaptive"`,
		"pagerduty": `{"dedup_key":"forebay channel_stopped email","event_action":"trigger",` +
			`"payload":{"custom_details":{"remediation":"Wait."},"severity":"warning","source":"forebay node 2",` +
			`"summary":"Forebay, node 2: a < b"},"routing_key":"R1"}`,
		"forebay": `{"type":"alert.firing"`,
	} {
		got, err := json.Marshal(n.payloadFor(format, "https://events.example/v2/enqueue?routing_key=R1"),
			json.Deterministic(true))
		if err != nil || !strings.Contains(string(got), want) {
			t.Errorf("%s: got %s %v, want %s", format, got, err, want)
		}
	}
}
