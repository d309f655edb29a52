package monitor

import (
	"slices"
	"time"

	"forebay/raftstate/roster"
)

// A member that has restarted crashLoopRestarts times within crashLoopWindow is in a crash loop.
// It may never be down, or up, for long enough to cause a notification in any other way.
const (
	crashLoopRestarts = 5
	crashLoopWindow   = 10 * time.Minute
)

// restartLog holds the recent restarts of each member, as its uptime shows them.
type restartLog map[uint16]memberRestarts

type memberRestarts struct {
	uptimeSeconds float64
	seenAt        []time.Time
}

func (l restartLog) observe(now time.Time, members []roster.Member) {
	for _, m := range members {
		r := l[m.Node]
		r.seenAt = slices.DeleteFunc(r.seenAt,
			func(at time.Time) bool { return now.Sub(at) > crashLoopWindow })
		if m.Summary != nil {
			if m.Summary.UptimeSeconds < r.uptimeSeconds {
				r.seenAt = append(r.seenAt, now)
			}
			r.uptimeSeconds = m.Summary.UptimeSeconds
		}
		l[m.Node] = r
	}
}

func (l restartLog) count(node uint16) int { return len(l[node].seenAt) }
