package alerting

import (
	"cmp"
	"time"

	"forebay/wal/message"
)

// count returns the number of messages that match, given their current status.
func (r *run) count(matches func(*submission, message.Status) bool) (n float64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, s := range r.submissions {
		if matches(s, r.node.store.stateOf(s.id).Status) {
			n++
		}
	}
	return n
}

// countStrandedMessages is called when the situation ends. One of two providers has then been
// working for at least half of its duration.
func (r *run) countStrandedMessages() float64 {
	if r.site.fallback == noFallback || r.situation.harm == harmless {
		return 0
	}
	return r.count(func(s *submission, status message.Status) bool {
		return s.provider == mainProvider && status.IsPending() &&
			time.Since(s.id.Time()) > 2*time.Minute
	})
}

// score judges a run that has ended.
func (r *run) score() (sum totals) {
	if r.count(func(_ *submission, s message.Status) bool { return s.IsSuccessful() }) == 0 {
		r.t.Error("control: no message has arrived")
	}
	sum[runs], sum[refusedRequests] = 1, float64(r.refusedRequests.Load())
	// A restart forgets the open pages, and the manual tells operators to close them.
	sum[pagesLeftOpen] = float64(r.pagers[len(r.pagers)-1].countOpenPages(time.Now()))
	share := r.endsAt.Sub(r.beginsAt) / time.Duration(len(r.pagers))
	for i, p := range r.pagers {
		since := r.beginsAt.Add(time.Duration(i) * share)
		sum.add(r.scoreNotifications(p, since))
		sum[silentMinutes] += r.silenceOf(p, since, share).Minutes()
	}
	if r.site.fallback != noFallback && !r.bothFail() {
		sum[expiredCodes] = r.count(func(s *submission, status message.Status) bool {
			return s.isLoginCode && s.provider == mainProvider && status == message.Expired
		})
	}
	if r.situation.traffic == pairTraffic {
		sum[lateCodes] = r.count(r.isLateCode)
		sum[paidFallbacks] = r.count(func(s *submission, status message.Status) bool {
			return s.provider == fallbackProvider && !s.isLoginCode && status.IsSuccessful()
		})
	}
	return sum
}

// isLateCode reports whether s is a login code of which no provider accepted either message in time.
func (r *run) isLateCode(s *submission, _ message.Status) bool {
	deadline := s.id.Time().Add(10 * time.Second)
	isLate := func(id message.ID) bool {
		sentAt := r.node.store.stateOf(id).SentAt
		return cmp.Or(sentAt, time.Now()).After(deadline)
	}
	return s.isLoginCode && s.provider == mainProvider && isLate(s.id) && isLate(s.id.FallbackID())
}

func (r *run) needsPage() bool { return r.situation.harm == outage || r.situation.harm == refusal }
func (r *run) isCovered() bool { return r.situation.harm == refusal && r.site.fallback != noFallback }
func (r *run) bothFail() bool  { return r.situation.harm == outage && r.situation.fallbackFails }

// silenceOf returns for how much of a period a page was needed, and none was open.
func (r *run) silenceOf(p *pager, since time.Time, period time.Duration) (silence time.Duration) {
	switch {
	case !r.needsPage(), r.isCovered():
		return 0
	case r.bothFail():
		period /= 2 // and then one of them recovers
	}
	for elapsed := time.Duration(0); elapsed < period; elapsed += time.Second {
		if p.countOpenPages(since.Add(elapsed)) == 0 {
			silence += time.Second
		}
	}
	return silence
}

// scoreNotifications judges one process, which has been in the situation since the given time.
func (r *run) scoreNotifications(p *pager, since time.Time) (sum totals) {
	mayBlameFallback := r.situation.fallbackFails && r.site.fallback == busyFallback
	deadline := r.endsAt.Add(r.situation.reportDelay + 2*time.Minute)
	var isPaged, isWarned, isWarnedOfReports, isFallbackPaged bool
	for _, n := range p.notifications {
		a, elapsed := n.Alert, n.Timestamp.Sub(since)
		r.t.Log(elapsed.Round(time.Second), n.Type, a.Severity, a.Summary)
		switch {
		case a.Name == "reports_failing" && isFiring(n):
			if r.situation.harm != lostReports || elapsed < 0 || isWarnedOfReports {
				sum[needlessPages]++
			}
			isWarnedOfReports = true
		case !isPage(n):
			isWarned = isWarned || isFiring(n) && a.Subject == mainProvider && elapsed > 0
		case a.Subject == fallbackProvider:
			isFallbackPaged = true
			if !mayBlameFallback {
				sum[fallbackPages]++
			}
		case !r.needsPage(), elapsed < 0, n.Timestamp.After(deadline):
			sum[needlessPages]++
		case isPaged:
			sum[repeatedPages]++
		default:
			isPaged = true
			if !r.isCovered() {
				sum[minutesToPage] = elapsed.Minutes()
			}
		}
	}
	if r.needsPage() && !isPaged && !(r.isCovered() && isWarned) ||
		r.situation.harm == lostReports && !isWarnedOfReports {
		sum[missedOutages]++
	}
	if r.bothFail() && mayBlameFallback && !isFallbackPaged {
		sum[missedOutages]++
	}
	return sum
}
