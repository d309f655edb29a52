package monitor

import (
	"cmp"
	"slices"
	"time"

	"forebay/raftstate/roster"
)

const (
	// notificationDelay is how long a problem must last before operators are notified. Restarts,
	// elections, takeovers and database failovers are over by then.
	notificationDelay = time.Minute
	// peerNotificationTime is how long a node waits to hear that a peer has sent a notification.
	peerNotificationTime = 15 * time.Second
)

const (
	eventTypeFiring   = "alert.firing"
	eventTypeResolved = "alert.resolved"
)

// Notification is the JSON body posted to alerts.webhook_url when an alert has lasted for a minute,
// and when that alert resolves. An alert that becomes more severe is sent again.
type Notification struct {
	Type      string    `json:"type"` // alert.firing or alert.resolved
	Timestamp time.Time `json:"timestamp"`
	Node      uint16    `json:"node"`
	Version   string    `json:"version"`
	Alert     Alert     `json:"alert"`
	// Silenced means that the alert was resolved by alerts.silenced, so its problem may persist.
	Silenced bool `json:"silenced,omitzero"`
}

func newNotification(eventType string, now time.Time, a Alert) Notification {
	return Notification{Type: eventType, Timestamp: now.UTC(), Alert: a}
}

func sortNotifications(list []Notification) {
	slices.SortFunc(list, func(a, b Notification) int { return compareBySeverity(a.Alert, b.Alert) })
}

// A debouncer empties this many times slower than it fills. It therefore catches a critical problem
// that is present for more than a tenth of the time, and any other for more than a third.
const criticalDrainFactor, warningDrainFactor = 9, 2

// debouncer counts up while a condition holds and slowly down while it does not, between 0 and
// notificationDelay. Unlike a plain delay, it also fills up if the condition keeps returning.
type debouncer struct {
	level time.Duration
	// gap is how long the condition has been absent. longestGap covers the earlier gaps since level
	// was 0.
	gap, longestGap time.Duration
}

func (d *debouncer) advance(elapsed time.Duration, holds bool, drainFactor int) {
	if d.level == 0 {
		*d = debouncer{}
	}
	if holds {
		if d.level >= notificationDelay/3 { // an earlier hiccup is no reason to expect a return
			d.longestGap = max(d.longestGap, d.gap)
		}
		d.level, d.gap = min(d.level+elapsed, notificationDelay), 0
		return
	}
	d.level, d.gap = max(0, d.level-elapsed/time.Duration(drainFactor)), d.gap+elapsed
}

func (d *debouncer) isFull() bool { return d.level == notificationDelay }

// hasEnded reports whether the condition has been absent for too long to be expected back.
func (d *debouncer) hasEnded() bool {
	return d.level == 0 || d.gap >= max(notificationDelay, 2*d.longestGap)
}

// incident follows a problem from its first observation until nothing is left to tell operators.
type incident struct {
	alert             Alert
	lastSeenAt        time.Time
	present, critical debouncer
	// queuedSeverity is what this node has told operators, or "" if it has told them nothing.
	// sentSeverity follows it once the receiver has the notification.
	queuedSeverity, sentSeverity string
	sentByPeerAt                 time.Time // when a peer last reported having sent the alert
	dueAt                        time.Time // since when a node should send it; zero if none should
	endedAt                      time.Time // when present ended; zero until then
}

// incidentTable decides which notifications this node sends, so that operators normally get each
// alert once for the cluster. It needs no leader, quorum or database, only the peers' responses to
// pings, which list their incidents and say which of them they have sent.
//
//   - A node sends an alert whose debouncer is full, unless a peer has sent it.
//   - It first gives peerNotificationTime to each peer with a lower ID that has the same incident.
//   - The sender resolves the alert once the debouncers of all nodes have ended.
//
// An unreachable peer counts as having sent nothing. So does one that has restarted, or whose own
// problem is over. Another node that has the problem then sends the alert again, in its own words,
// and takes over the duty to resolve it. If its own problem ends first, it only resolves the alert.
type incidentTable struct {
	byKey                map[alertKey]*incident
	startedAt, updatedAt time.Time
}

// peerAlert is what the reachable peers report about one alert.
type peerAlert struct {
	// These fields cover the peers whose incident has not ended.
	isOpen       bool
	sentLevel    int // see severityLevel
	lowerIDCount int // how many have a lower ID than this node

	hasSender bool // a peer has sent the alert, and has yet to resolve it
}

func summarizePeerAlerts(self uint16, members []roster.Member) map[alertKey]peerAlert {
	byKey := map[alertKey]peerAlert{}
	for _, m := range members {
		if m.Node == self || !m.Reachable || m.Summary == nil {
			continue
		}
		for _, a := range m.Summary.Incidents {
			key := alertKey{a.Name, a.Subject}
			p := byKey[key]
			p.hasSender = p.hasSender || a.SentSeverity != ""
			if !a.HasEnded {
				p.isOpen, p.sentLevel = true, max(p.sentLevel, severityLevel(a.SentSeverity))
				if m.Node < self {
					p.lowerIDCount++
				}
			}
			byKey[key] = p
		}
	}
	return byKey
}

// observe records the problems that the rules have found at now.
func (t *incidentTable) observe(now time.Time, problems []Alert) {
	t.startedAt = cmp.Or(t.startedAt, now)
	// After a freeze of the process, nothing is known about the time that has passed.
	elapsed := min(now.Sub(cmp.Or(t.updatedAt, now)), 5*tickInterval)
	for _, in := range t.byKey {
		wasPresent := in.lastSeenAt.Equal(t.updatedAt)
		in.critical.advance(elapsed, wasPresent && in.alert.Severity == SeverityCritical,
			criticalDrainFactor)
		in.present.advance(elapsed, wasPresent, warningDrainFactor)
		in.present.level = max(in.present.level, in.critical.level)
	}
	t.updatedAt = now
	for _, p := range problems {
		in := cmp.Or(t.byKey[p.key()], &incident{alert: Alert{Since: now.UTC()}})
		t.byKey[p.key()], p.Since = in, in.alert.Since
		in.alert, in.lastSeenAt, in.endedAt = p, now, time.Time{}
		// The time before the start does not count, so that a start notifies nobody.
		prior := min(p.priorDuration, now.Sub(t.startedAt), notificationDelay)
		in.present.level = max(in.present.level, prior)
		if p.Severity == SeverityCritical {
			in.critical.level = max(in.critical.level, prior)
		}
	}
}

// takeDue returns the notifications that this node must send now, most severe first. isSent reports
// whether the receiver has the earlier ones.
func (t *incidentTable) takeDue(
	silenced []string, peers map[alertKey]peerAlert, isSent func(alertKey) bool,
) (due []Notification) {
	now := t.updatedAt
	for key, in := range t.byKey {
		if in.critical.hasEnded() && in.queuedSeverity == SeverityCritical {
			in.queuedSeverity = SeverityWarning // so that the next escalation is sent
		}
		if isSent(key) {
			in.sentSeverity = in.queuedSeverity
		}
		if in.present.hasEnded() && !in.lastSeenAt.Equal(now) {
			in.endedAt = cmp.Or(in.endedAt, now)
		}
		peer, isSilenced := peers[key], slices.Contains(silenced, key.name)
		if !in.endedAt.IsZero() && !in.sentByPeerAt.IsZero() && !peer.hasSender {
			in.queuedSeverity = cmp.Or(in.queuedSeverity, in.alert.Severity) // the sender is gone
		}
		switch {
		case in.endedAt.IsZero() && !isSilenced:
			if in.takeTurn(now, peer) {
				due = append(due, newNotification(eventTypeFiring, now, in.alert))
			}
		case in.queuedSeverity == "":
			t.closeIncident(key)
		case !peer.isOpen || isSilenced:
			t.closeIncident(key)
			n := newNotification(eventTypeResolved, now, in.alert)
			n.Silenced = isSilenced
			due = append(due, n)
		// The wait keeps two senders from leaving the resolution to each other.
		case peer.sentLevel > 0 && isSent(key) && now.Sub(in.endedAt) >= peerNotificationTime:
			t.closeIncident(key)
		}
	}
	sortNotifications(due)
	return due
}

// closeIncident forgets an incident. If its problem has ended, the debouncers remain until they are
// empty, because the problem may return.
func (t *incidentTable) closeIncident(key alertKey) {
	in := t.byKey[key]
	if in.endedAt.IsZero() || in.present.level == 0 {
		delete(t.byKey, key)
		return
	}
	*in = incident{alert: in.alert, present: in.present, critical: in.critical, endedAt: in.endedAt}
}

// takeTurn reports whether this node must send the alert now, and if so notes that it does.
func (in *incident) takeTurn(now time.Time, peer peerAlert) bool {
	level, lasted := severityLevel(in.alert.Severity), in.present
	if in.alert.Severity == SeverityCritical {
		lasted = in.critical
	}
	if peer.sentLevel >= level {
		in.sentByPeerAt = now
	}
	if level <= severityLevel(in.queuedSeverity) || now.Sub(in.sentByPeerAt) < peerNotificationTime {
		in.dueAt = time.Time{}
		return false
	}
	if !lasted.isFull() || !in.lastSeenAt.Equal(now) {
		return false
	}
	in.dueAt = cmp.Or(in.dueAt, now)
	if now.Sub(in.dueAt) < time.Duration(peer.lowerIDCount)*peerNotificationTime {
		return false
	}
	in.queuedSeverity = in.alert.Severity
	return true
}

// report returns what this node tells its peers.
func (t *incidentTable) report() (list []roster.Incident) {
	for key, in := range t.byKey {
		list = append(list, roster.Incident{Name: key.name, Subject: key.subject,
			SentSeverity: in.sentSeverity, HasEnded: !in.endedAt.IsZero()})
	}
	return list
}
