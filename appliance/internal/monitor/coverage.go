package monitor

import (
	"slices"
	"sync"
	"time"

	"forebay/raftstate/roster"
)

// Period describes a window of time that ends now, over which the nodes' counts are added up.
type Period struct {
	Start time.Time `json:"start"` // of the sent and failed messages; see slidingWindow
	// UncountedNodes lists the nodes whose counts are missing for some of the period, because they
	// have restarted, are unreachable or have left the cluster. The sums are then lower bounds.
	UncountedNodes []uint16 `json:"uncounted_nodes,omitempty"`
}

// IsPartial reports whether the sums are lower bounds.
func (p Period) IsPartial() bool { return len(p.UncountedNodes) > 0 }

// Coverage tells whether the counts that nodes keep in memory cover a period. It is safe for
// concurrent use.
type Coverage struct {
	node          uint16
	countingSince time.Time

	mu         sync.Mutex
	lastSeenAt map[uint16]time.Time // of other nodes, including former members
}

// NewCoverage returns the Coverage of a node whose counts begin at countingSince. That time is zero
// if there was nothing to count before the node started.
func NewCoverage(node uint16, countingSince time.Time) *Coverage {
	return &Coverage{node: node, countingSince: countingSince, lastSeenAt: map[uint16]time.Time{}}
}

// Period returns the period of the given length. It must be called regularly with the current
// members, in order to notice those that leave.
func (c *Coverage) Period(length time.Duration, members []roster.Member) Period {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	p := Period{Start: windowStart(length, now).UTC()}
	if now.Sub(c.countingSince) < length {
		p.UncountedNodes = append(p.UncountedNodes, c.node)
	}

	for _, m := range members {
		if m.Node == c.node {
			continue
		}
		if m.Reachable {
			c.lastSeenAt[m.Node] = now
		}
		if !m.Reachable || m.Summary == nil || m.Summary.UptimeSeconds < length.Seconds() {
			p.UncountedNodes = append(p.UncountedNodes, m.Node)
		}
	}
	for node, seenAt := range c.lastSeenAt {
		isMember := slices.ContainsFunc(members, func(m roster.Member) bool { return m.Node == node })
		if !isMember && now.Sub(seenAt) < length {
			p.UncountedNodes = append(p.UncountedNodes, node)
		}
	}

	slices.Sort(p.UncountedNodes)
	return p
}
