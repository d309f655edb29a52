package monitor

import (
	"cmp"
	"slices"
	"time"
)

const alertFiringDelay = 3 * time.Second // how long a problem must persist before its alert fires

type alertKey struct{ name, subject string }

type trackedAlert struct {
	Alert
	firing     bool
	lastSeenAt time.Time // when the problem was last observed
}

// isDue reports whether the problem has lasted long enough for the alert to fire.
func (a *trackedAlert) isDue() bool {
	return a.lastSeenAt.Sub(a.Since) >= cmp.Or(a.firingDelay, alertFiringDelay)
}

// alertTracker turns problems into alerts. The problems come from the alert rules, which run every
// second. An alert fires once its problem has lasted for alertFiringDelay, and resolves once the
// problem has been absent for resolveDelay. The caller supplies the current time.
type alertTracker struct {
	byKey        map[alertKey]*trackedAlert
	resolveDelay time.Duration // see Config.AlertResolveDelay
	silenced     []string      // the names of the alerts that are tracked, but never fire
}

const (
	eventTypeFiring   = "alert.firing"
	eventTypeResolved = "alert.resolved"
)

// Notification is the JSON body posted to alerts.webhook_url when an alert fires or resolves. An
// alert that becomes more severe fires again.
type Notification struct {
	Type      string    `json:"type"` // alert.firing or alert.resolved
	Timestamp time.Time `json:"timestamp"`
	Node      uint16    `json:"node"`
	Version   string    `json:"version"`
	Alert     Alert     `json:"alert"`
	// Silenced means that the alert was resolved by alerts.silenced, so its problem may persist.
	Silenced bool `json:"silenced,omitzero"`
}

// silence replaces the names of the silenced alerts. Those that are firing resolve at once, so that
// no incident stays open at the receiver of the notifications.
func (t *alertTracker) silence(now time.Time, names []string) (resolved []Notification) {
	t.silenced = names
	for _, a := range t.byKey {
		if a.firing && slices.Contains(names, a.Name) {
			a.firing = false
			resolved = append(resolved,
				Notification{Type: eventTypeResolved, Timestamp: now.UTC(), Alert: a.Alert, Silenced: true})
		}
	}
	return resolved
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

// update records the problems observed at now and returns a notification for each alert that fired,
// escalated or resolved, most severe first.
func (t *alertTracker) update(now time.Time, activeAlerts []Alert) (notifications []Notification) {
	for _, p := range activeAlerts {
		key := alertKey{p.Name, p.Subject}
		a := t.byKey[key]
		if a == nil {
			a = &trackedAlert{Alert: Alert{Since: now.UTC()}}
			t.byKey[key] = a
		}
		p.Since = a.Since
		escalated := a.firing && severityRank(p) < severityRank(a.Alert)
		a.Alert, a.lastSeenAt = p, now
		if slices.Contains(t.silenced, p.Name) {
			continue
		}
		if escalated || !a.firing && a.isDue() {
			a.firing = true
			notifications = append(notifications, Notification{Type: eventTypeFiring, Timestamp: now.UTC(), Alert: p})
		}
	}
	for key, a := range t.byKey {
		switch {
		case a.lastSeenAt.Equal(now):
		case !a.firing: // the problem cleared before the alert fired
			delete(t.byKey, key)
		case now.Sub(a.lastSeenAt) > t.resolveDelay:
			delete(t.byKey, key)
			notifications = append(notifications, Notification{Type: eventTypeResolved, Timestamp: now.UTC(), Alert: a.Alert})
		}
	}
	slices.SortFunc(notifications, func(a, b Notification) int { return compareBySeverity(a.Alert, b.Alert) })
	return notifications
}

// firingAlerts returns the firing alerts, most severe first.
//
// As an exception, a likely cause is listed before its symptom. If the error_rate alert would come
// first, it swaps places with the first alert that may have caused the errors. That is a "memory"
// alert, a "connections" alert, or a critical "disk" alert.
func (t *alertTracker) firingAlerts() []Alert {
	list := make([]Alert, 0, len(t.byKey))
	for _, a := range t.byKey {
		if a.firing {
			list = append(list, a.Alert)
		}
	}
	slices.SortFunc(list, compareBySeverity)
	rootCauseIndex := slices.IndexFunc(list, func(a Alert) bool {
		return a.Name == "memory" || a.Name == "connections" || a.Name == "disk" && a.Severity == SeverityCritical
	})
	if rootCauseIndex > 0 && list[0].Name == "error_rate" {
		list[0], list[rootCauseIndex] = list[rootCauseIndex], list[0]
	}
	return list
}

func severityRank(a Alert) int {
	return slices.Index([]string{SeverityCritical, SeverityWarning, SeverityNotice}, a.Severity)
}

func compareBySeverity(a, b Alert) int {
	name := func(a Alert) string { return a.Name + " " + a.Subject }
	return cmp.Or(cmp.Compare(severityRank(a), severityRank(b)), a.Since.Compare(b.Since), cmp.Compare(name(a), name(b)))
}
