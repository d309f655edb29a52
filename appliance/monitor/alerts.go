package monitor

import (
	"cmp"
	"slices"
	"time"
)

const holds = 3 * time.Second // how long there must be a problem until its alert fires

type subject struct{ name, of string }

type alert struct {
	Alert
	fires bool
	found time.Time // when the problem was there last
}

// alerts turns problems, which come and go, into alerts, which fire and are resolved. It has no
// clock of its own.
type alerts struct {
	known  map[subject]*alert
	settle time.Duration // see Config.Settle
}

const (
	firing   = "alert.firing"
	resolved = "alert.resolved"
)

// Notification is the JSON that is sent to alerts.webhook_url. An alert that becomes more severe
// fires again.
type Notification struct {
	Type      string    `json:"type"` // alert.firing or alert.resolved
	Timestamp time.Time `json:"timestamp"`
	Node      uint16    `json:"node"`
	Version   string    `json:"version"`
	Alert     Alert     `json:"alert"`
}

func (e *alerts) step(now time.Time, problems []Alert) (changes []Notification) {
	for _, p := range problems {
		key := subject{p.Name, p.Subject}
		a := e.known[key]
		if a == nil {
			a = &alert{Alert: Alert{Since: now.UTC()}}
			e.known[key] = a
		}
		p.Since = a.Since
		worse := a.fires && rank(p) < rank(a.Alert)
		a.Alert, a.found = p, now
		if worse || !a.fires && now.Sub(a.Since) >= holds {
			a.fires = true
			changes = append(changes, Notification{Type: firing, Timestamp: now.UTC(), Alert: p})
		}
	}
	for key, a := range e.known {
		switch {
		case a.found.Equal(now):
		case !a.fires: // the problem has passed before the alert fired
			delete(e.known, key)
		case now.Sub(a.found) > e.settle:
			delete(e.known, key)
			changes = append(changes, Notification{Type: resolved, Timestamp: now.UTC(), Alert: a.Alert})
		}
	}
	slices.SortFunc(changes, func(a, b Notification) int { return worseFirst(a.Alert, b.Alert) })
	return changes
}

// firing returns the alerts that fire, the worst first. If submissions fail, an alert about the
// reason comes before the one that says so.
func (e *alerts) firing() []Alert {
	list := make([]Alert, 0, len(e.known))
	for _, a := range e.known {
		if a.fires {
			list = append(list, a.Alert)
		}
	}
	slices.SortFunc(list, worseFirst)
	cause := slices.IndexFunc(list, func(a Alert) bool {
		return a.Name == "memory" || a.Name == "connections" || a.Name == "disk" && a.Severity == SeverityCritical
	})
	if cause > 0 && list[0].Name == "error_rate" {
		list[0], list[cause] = list[cause], list[0]
	}
	return list
}

func rank(a Alert) int {
	return slices.Index([]string{SeverityCritical, SeverityWarning, SeverityNotice}, a.Severity)
}

func worseFirst(a, b Alert) int {
	name := func(a Alert) string { return a.Name + " " + a.Subject }
	return cmp.Or(cmp.Compare(rank(a), rank(b)), a.Since.Compare(b.Since), cmp.Compare(name(a), name(b)))
}
