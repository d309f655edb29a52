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

// debouncer counts up while a condition holds and down while it does not, between 0 and
// notificationDelay. Unlike a plain delay, it also fills up if the condition has gaps.
type debouncer time.Duration

func (d *debouncer) advance(elapsed time.Duration, holds bool) {
	if !holds {
		elapsed = -elapsed
	}
	*d = debouncer(min(max(time.Duration(*d)+elapsed, 0), notificationDelay))
}

func (d debouncer) isFull() bool { return time.Duration(d) == notificationDelay }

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
	endedAt                      time.Time // when present ran out; zero until then
}

// incidentTable decides which notifications this node sends, so that operators normally get each
// alert once for the cluster. It needs no leader, quorum or database, only the peers' responses to
// pings, which list their incidents and say which of them they have sent.
//
//   - A node sends an alert whose debouncer is full, unless a peer has sent it.
//   - It first gives peerNotificationTime to each peer with a lower ID that has the same incident.
//   - The sender resolves the alert once the debouncers of all nodes have run out.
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
		in.present.advance(elapsed, wasPresent)
		in.critical.advance(elapsed, wasPresent && in.alert.Severity == SeverityCritical)
	}
	t.updatedAt = now
	for _, p := range problems {
		in := cmp.Or(t.byKey[p.key()], &incident{alert: Alert{Since: now.UTC()}})
		t.byKey[p.key()], p.Since = in, in.alert.Since
		in.alert, in.lastSeenAt, in.endedAt = p, now, time.Time{}
		// The time before the start does not count, so that a start notifies nobody.
		prior := debouncer(min(p.priorDuration, now.Sub(t.startedAt), notificationDelay))
		in.present = max(in.present, prior)
		if p.Severity == SeverityCritical {
			in.critical = max(in.critical, prior)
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
		if in.critical == 0 && in.queuedSeverity == SeverityCritical {
			in.queuedSeverity = SeverityWarning // so that the next escalation is sent
		}
		if isSent(key) {
			in.sentSeverity = in.queuedSeverity
		}
		if in.present == 0 && !in.lastSeenAt.Equal(now) {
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
			delete(t.byKey, key)
		case !peer.isOpen || isSilenced:
			delete(t.byKey, key)
			n := newNotification(eventTypeResolved, now, in.alert)
			n.Silenced = isSilenced
			due = append(due, n)
		// The wait keeps two senders from leaving the resolution to each other.
		case peer.sentLevel > 0 && isSent(key) && now.Sub(in.endedAt) >= peerNotificationTime:
			delete(t.byKey, key)
		}
	}
	sortNotifications(due)
	return due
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
