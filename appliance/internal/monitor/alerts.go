package monitor

import (
	"cmp"
	"slices"
	"time"
)

const alertFiringDelay = 3 * time.Second // how long a problem must persist before its alert fires

type alertKey struct{ name, subject string }

func (a *Alert) key() alertKey { return alertKey{a.Name, a.Subject} }

type trackedAlert struct {
	Alert
	firing     bool
	isAbsent   bool      // the last update did not have the problem
	lastSeenAt time.Time // when the problem was last observed
}

// isDue reports whether the problem has lasted long enough for the alert to fire.
func (a *trackedAlert) isDue() bool { return a.lastSeenAt.Sub(a.Since) >= alertFiringDelay }

// alertTracker turns problems into alerts. The problems come from the alert rules, which run every
// second. An alert fires once its problem has lasted for alertFiringDelay, and resolves once the
// problem has been absent for resolveDelay. The caller supplies the current time.
type alertTracker struct {
	byKey        map[alertKey]*trackedAlert
	resolveDelay time.Duration // see Config.AlertResolveDelay
	silenced     []string      // the names of the alerts that are tracked, but never fire
}

// silencedAlerts returns the alerts that would fire if they were not silenced, most severe first.
func (t *alertTracker) silencedAlerts() (list []Alert) {
	for _, a := range t.byKey {
		if slices.Contains(t.silenced, a.Name) && a.isDue() {
			list = append(list, a.Alert)
		}
	}
	slices.SortFunc(list, compareBySeverity)
	return list
}

// update records the problems observed at now. It returns an event for each alert that fired,
// escalated or resolved, most severe first.
func (t *alertTracker) update(now time.Time, problems []Alert) (events []Notification) {
	for _, p := range problems {
		a := cmp.Or(t.byKey[p.key()], &trackedAlert{Alert: Alert{Since: now.UTC()}})
		t.byKey[p.key()], p.Since = a, a.Since
		escalated := a.firing && severityLevel(p.Severity) > severityLevel(a.Severity)
		a.Alert, a.lastSeenAt = p, now
		if !slices.Contains(t.silenced, p.Name) && (escalated || (!a.firing && a.isDue())) {
			a.firing = true
			events = append(events, newNotification(eventTypeFiring, now, p))
		}
	}
	for key, a := range t.byKey {
		absentFor := now.Sub(a.lastSeenAt)
		a.isAbsent = absentFor > 0
		if a.firing && (absentFor > t.resolveDelay || slices.Contains(t.silenced, a.Name)) {
			a.firing = false
			events = append(events, newNotification(eventTypeResolved, now, a.Alert))
		}
		if !a.firing && a.isAbsent {
			delete(t.byKey, key)
		}
	}
	sortNotifications(events)
	return events
}

// firingAlerts returns the firing alerts, most severe first. Those that have ended come last.
//
// As an exception, a likely cause is listed before its symptom. If the error_rate alert would come
// first, it swaps places with the first alert that may have caused the errors. That is a "memory"
// alert, a "connections" alert, or a critical "disk" alert.
func (t *alertTracker) firingAlerts() []Alert {
	list := make([]Alert, 0, len(t.byKey))
	var ended []Alert
	for _, a := range t.byKey {
		if a.firing && a.isAbsent {
			ended = append(ended, a.Alert)
			ended[len(ended)-1].HasEnded = true
		} else if a.firing {
			list = append(list, a.Alert)
		}
	}
	slices.SortFunc(list, compareBySeverity)
	slices.SortFunc(ended, compareBySeverity)

	rootCauseIndex := slices.IndexFunc(list, func(a Alert) bool {
		return a.Name == "memory" || a.Name == "connections" || (a.Name == "disk" && a.Severity == SeverityCritical)
	})
	if rootCauseIndex > 0 && list[0].Name == "error_rate" {
		list[0], list[rootCauseIndex] = list[rootCauseIndex], list[0]
	}
	return append(list, ended...)
}

// severityLevel is higher for more severe alerts, and 0 for "".
func severityLevel(severity string) int {
	return 1 + slices.Index([]string{SeverityWarning, SeverityCritical}, severity)
}

func compareBySeverity(a, b Alert) int {
	return cmp.Or(cmp.Compare(severityLevel(b.Severity), severityLevel(a.Severity)),
		a.Since.Compare(b.Since), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Subject, b.Subject))
}
