package dispatch

import (
	"hash/maphash"
	"math"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/fairshare"
	"forebay/sink"
	"forebay/sink/dispatch/pace"
	"forebay/wal/message"
)

// host limits the concurrent requests of one account to all URLs of one server. It exists while one
// of those URLs is a destination in the cache. See "Webhooks to a URL" in the package comment.
type host struct {
	// limit learns only from response times. Failures lower a urlGroup's ceiling instead.
	limit        pace.HostLimit
	urlCount     int
	inFlight     int
	busiestFirst fairshare.Queue[*destination] // the URLs with requests in flight
	groups       []*urlGroup
}

// urlGroup holds the URLs of a host that are likely to fail together.
type urlGroup struct {
	urlGroupKey
	urlCount, inFlight int
	// ceiling limits the group's load. It never falls below pace.InitialHostLimit, because a large
	// host with some broken URLs refuses requests at any load.
	ceiling       float64
	lastFailedURL string         // the name of a destination
	baseline      *pace.Baseline // shared by the groups with the same pattern
	// waiting holds the URLs that only the host keeps from sending, by priority and in order of
	// arrival. Only the first is offered to the scheduler, which thus never steps over the others.
	waiting      [message.NumPriorities]fairshare.Queue[*destination]
	requestCount int
}

type urlGroupKey struct {
	pattern                 uint64 // see hashURLPattern; 0 if the host has too many
	latencyClass            latencyClass
	isFailing, hasSucceeded bool
}

// hostMembership is the part of a destination that only URLs use.
type hostMembership struct {
	host                          *host     // nil if the destination is not a URL
	group                         *urlGroup // nil until the URL first has a message to send
	pattern                       uint64
	waitingPriority               message.Priority
	waitingPosition, busyPosition fairshare.Entry[*destination]
}

const (
	// maxPatternGroups is the number of groups beyond which a host no longer tells patterns apart.
	maxPatternGroups = 8
	// failingURLDuration is how long a URL counts as failing although its requests succeed again. A
	// URL that has a rate limit of its own thus stays apart from the healthy ones.
	failingURLDuration = time.Minute
)

var urlPatternSeed = maphash.MakeSeed()

// hashURLPattern hashes a URL's path without the segments that may be IDs: those that have a digit,
// and the last one unless it follows an ID or precedes a query. /jobs/17/done?try=2 and
// /jobs/18/done?try=1 thus have the same pattern, and so do /hooks/ann and /hooks/bob.
func hashURLPattern(url string) uint64 {
	url, _, hasQuery := strings.Cut(url, "?")
	_, url, _ = strings.Cut(url, "://")
	_, path, _ := strings.Cut(url, "/")
	var h maphash.Hash
	h.SetSeed(urlPatternSeed)
	for followsID := false; path != ""; {
		var segment string
		segment, path, _ = strings.Cut(path, "/")
		isID := strings.ContainsAny(segment, "0123456789")
		switch {
		case isID:
			segment = "#"
		case path == "" && !hasQuery && !followsID:
			segment = "*"
		}
		followsID = isID
		_, _ = h.WriteString(segment)
	}
	return h.Sum64()
}

// joinHost adds the new destination d to its host, if d is a URL.
func (c *deliveryCache) joinHost(d *destination) {
	if !d.route.IsURL() {
		return
	}
	key := destinationKey{d.account.name, d.route.Service}
	d.host = c.hosts[key]
	if d.host == nil {
		d.host = &host{limit: pace.InitialHostLimit}
		if profile := c.resources.idleEndpoints.take(key); profile != nil {
			d.host.limit = profile.hostLimit
		}
		c.hosts[key] = d.host
	}
	d.host.urlCount++
	if d.host.hasBacklog() {
		d.account.backloggedURLCount++
	}
}

// leaveHost undoes joinHost. An idle host's limit is remembered, unless failures have put it in
// doubt. Its groups are forgotten.
func (c *deliveryCache) leaveHost(d *destination) {
	h := d.host
	if h == nil {
		return
	}
	d.setGroup(nil)
	d.host = nil
	if h.hasBacklog() {
		d.account.backloggedURLCount--
	}
	h.urlCount--
	if h.urlCount > 0 {
		return
	}
	key := destinationKey{d.account.name, d.route.Service}
	delete(c.hosts, key)
	isFarBelowLimit := func(g *urlGroup) bool { return 2*g.ceiling < float64(h.limit) }
	if h.limit != pace.InitialHostLimit && !slices.ContainsFunc(h.groups, isFarBelowLimit) {
		c.resources.idleEndpoints.put(key, &endpointProfile{hostLimit: h.limit})
	}
}

// groupFor returns the group in which the URL d belongs.
func (h *host) groupFor(d *destination) *urlGroup {
	key := urlGroupKey{d.pattern, d.latencyClass, !d.failedAt.IsZero(), d.hasSucceeded}
	hasKey := func(g *urlGroup) bool { return g.urlGroupKey == key }
	i := slices.IndexFunc(h.groups, hasKey)
	if i < 0 && len(h.groups) >= maxPatternGroups {
		h.groups = slices.DeleteFunc(h.groups, func(g *urlGroup) bool { return g.urlCount == 0 })
		if len(h.groups) >= maxPatternGroups {
			key.pattern = 0
			i = slices.IndexFunc(h.groups, hasKey)
		}
	}
	if i >= 0 {
		return h.groups[i]
	}
	g := &urlGroup{urlGroupKey: key, ceiling: math.Inf(1), baseline: &pace.Baseline{}}
	for _, other := range h.groups {
		if other.pattern == key.pattern {
			g.baseline = other.baseline
		}
	}
	h.groups = append(h.groups, g)
	return g
}

// setGroup moves d, with its requests in flight, to the group g.
func (d *destination) setGroup(g *urlGroup) {
	if g == d.group {
		return
	}
	if d.group != nil {
		d.waitingPosition.Remove()
		d.group.urlCount--
		d.group.inFlight -= d.inFlight
	}
	if d.group = g; g != nil {
		g.urlCount++
		g.inFlight += d.inFlight
	}
}

// addInFlight counts a request that starts (1) or ends (-1).
func (d *destination) addInFlight(n int) {
	d.inFlight += n
	if d.host == nil {
		return
	}
	d.host.inFlight += n
	d.group.inFlight += n
	place(&d.host.busiestFirst, &d.busyPosition, d, d.inFlight > 0, -float64(d.inFlight))
	if n > 0 {
		d.group.requestCount++
		d.waitingPosition.Remove() // it goes to the back
	}
}

// load returns the requests in flight to the host and to one of its groups. Those to the busiest
// URL count as one.
func (h *host) load(g *urlGroup) (ofHost, ofGroup int) {
	ofHost, ofGroup = h.inFlight, g.inFlight
	if busiest, ok := h.busiestFirst.Peek(); ok {
		ofHost -= busiest.inFlight - 1
		if busiest.group == g {
			ofGroup -= busiest.inFlight - 1
		}
	}
	return ofHost, ofGroup
}

// hasRoom reports whether a request to a URL in g may start. A group may always use its equal share
// of the limit, because the requests of the others may hang.
func (h *host) hasRoom(g *urlGroup) bool {
	ofHost, ofGroup := h.load(g)
	limit := h.limit.Value()
	return float64(ofGroup+1) <= g.ceiling && (ofHost < limit || ofGroup*len(h.groups) < limit)
}

// next returns the URL whose turn it is, or nil if none is waiting.
func (g *urlGroup) next() *destination {
	for _, priority := range priorityOrder(g.requestCount) {
		if d, ok := g.waiting[priority].Peek(); ok {
			return d
		}
	}
	return nil
}

func (d *destination) isBusiestOfHost() bool {
	busiest, _ := d.host.busiestFirst.Peek()
	return d == busiest
}

// atHostLimit reports whether d is a URL whose host has no room for it.
func (d *destination) atHostLimit() bool {
	return d.group != nil && !d.isBusiestOfHost() && !d.host.hasRoom(d.group)
}

// waitsForHost reports whether d is a URL whose host has no room for it, or gives that room to
// another URL first.
func (d *destination) waitsForHost() bool {
	return d.host != nil && !d.isBusiestOfHost() &&
		(d.group == nil || d.group.next() != d || !d.host.hasRoom(d.group))
}

// refreshHost is the part of deliveryCache.refreshSubqueueState that concerns d's host. It updates
// d's place in line, and enqueues the URLs that may send now.
func (s *scheduler) refreshHost(d *destination) {
	h := d.host
	if h == nil {
		return
	}

	var first *deliverySubqueue
	for _, q := range d.subqueues {
		if q.isReady() && (first == nil || q.Priority < first.Priority) {
			first = q
		}
	}

	if first == nil || first.Priority != d.waitingPriority {
		d.waitingPosition.Remove()
	}
	if first != nil && !d.waitingPosition.IsQueued() {
		if d.group == nil {
			d.pattern = hashURLPattern(first.entries[0].Record.To)
			if first.IsRetry && d.latencyClass == latencyUnknown { // its profile has been forgotten
				d.failedAt = first.entries[0].lastFailedAt()
			}
			d.setGroup(h.groupFor(d))
		}
		d.waitingPriority = first.Priority
		d.group.waiting[first.Priority].Push(&d.waitingPosition, d, 0)
	}

	if busiest, ok := h.busiestFirst.Peek(); ok {
		s.enqueueDestination(busiest)
	}
	for _, g := range h.groups {
		if next := g.next(); next != nil {
			s.enqueueDestination(next)
		}
	}
}

// recordResult learns from entry's request, which is still counted as in flight, and moves its URL
// to the group in which it now belongs. The URL's latencyClass must be up to date.
func (h *host) recordResult(
	entry *cacheEntry, signal loadSignal, timeout time.Duration, now time.Time,
) {
	d, elapsed := entry.subqueue.destination, now.Sub(entry.requestStartedAt)
	g, hasFailed := d.group, signal.isOverload()
	switch {
	case signal == loadHandled:
		load, _ := h.load(g)
		h.limit.RecordSuccess(pace.HostResponse{StartedAt: entry.requestStartedAt,
			Duration: elapsed, Timeout: timeout, LoadAtStart: entry.hostLoad, LoadAtEnd: load,
		}, g.baseline)
		g.ceiling += 0.5
		d.hasSucceeded = true
		if now.Sub(d.failedAt) >= failingURLDuration {
			d.failedAt = time.Time{}
		}
	case hasFailed:
		// The failures of a single URL say nothing about the others.
		if g.lastFailedURL != "" && g.lastFailedURL != d.route.Destination {
			lowered := pace.LowerAfterRefusal(min(g.ceiling, float64(h.limit)))
			g.ceiling = max(lowered, float64(pace.InitialHostLimit))
		}
		g.lastFailedURL, d.failedAt = d.route.Destination, now
	}
	d.setGroup(h.groupFor(d))
	if hasFailed { // or the retries would overload the host again
		d.group.ceiling = min(d.group.ceiling, g.ceiling)
	}
}

// isCrowdedOut reports whether a large part of an account's subqueues is a backlog of URLs, and the
// URLs like that of a new subqueue are only a small part of it. Such a backlog may hardly move. If
// url is empty, all URLs of the subqueue's host count as alike.
func (c *deliveryCache) isCrowdedOut(key sink.Subqueue, url string) bool {
	a := c.accounts[key.Account]
	if a == nil || 4*a.backloggedURLCount <= a.subqueueCount {
		return false
	}
	service, _, _ := strings.Cut(key.Destination, "/")
	h := c.hosts[destinationKey{key.Account, service}]
	if h == nil {
		return true
	}
	alike, pattern := h.urlCount, hashURLPattern(url)
	for _, g := range h.groups {
		if url != "" && g.pattern != pattern && g.pattern != 0 {
			alike -= g.urlCount
		}
	}
	return alike <= max(pace.InitialHostLimit.Value(), a.backloggedURLCount/4)
}

// hasBacklog reports whether the host has so many URLs that they may wait for its limit.
func (h *host) hasBacklog() bool { return h.urlCount > pace.InitialHostLimit.Value() }
