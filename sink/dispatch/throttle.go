package dispatch

import (
	"math"
	"time"

	"golang.org/x/time/rate"

	"forebay/sink"
)

const forever time.Duration = math.MaxInt64 // until something changes

// pace limits the calls of a channel to a number a second that an operator has set, and to what its
// service accepts. "Too fast" is no failure. After such a complaint, the calls under way may end.
// Then the channel waits for a second, because most services count by the second, and goes on a
// little slower than what was accepted. From there the pace rises, gently at first, until the next
// complaint. If the service accepts nothing after the wait, it counts by the minute or longer. Then
// the pace stays, and the wait grows with the time in which nothing was accepted.
//
// "Too many connections" limits the number of calls at once in the same way. If even a single call
// is too many, the channel waits.
type pace struct {
	set    float64       // calls a second by the settings; 0 means no limit
	bucket *rate.Limiter // spaces calls evenly, with a burst of 1; nil is the same as full

	rate  float64   // calls a second right after the last complaint; 0 means that there was none
	since time.Time // when that complaint came
	width float64   // calls at once; 0 means no limit

	full    bool      // the service has complained; the calls under way will show what it accepts
	until   time.Time // no call begins before
	blocked time.Time // since when nothing was accepted; zero if something was since
	still   bool      // the service has complained again since blocked

	thisSecond, lastSecond counted // what was accepted
}

type counted struct {
	from time.Time
	n    float64
}

const (
	paceSlack   = 20 * time.Millisecond // for timers that are late
	breather    = time.Second           // the wait after a complaint
	longBreath  = time.Minute           // the longest one
	slowestRate = 0.1
)

// rateAt returns how many calls a second this process may make.
func (p *pace) rateAt(now time.Time, sharers int) float64 {
	rate := math.Inf(1)
	if p.set > 0 {
		rate = p.set / float64(max(sharers, 1))
	}
	if p.rate > 0 {
		t := now.Sub(p.since).Seconds()
		rate = min(rate, p.rate*math.Exp(min(0.001*t+0.0001*t*t, 100)))
	}
	if p.still { // a single call finds out for all
		rate = min(rate, 1)
	}
	return rate
}

// wait returns for how long no call may begin. under is the number of calls under way.
func (p *pace) wait(now time.Time, under int) time.Duration {
	switch {
	case p.tooMany(under):
		return forever // until a call ends
	case p.full && under > 0 && now.Sub(p.blocked) < breather:
		return breather - now.Sub(p.blocked)
	case p.full:
		p.full = false
		breath := min(max(now.Sub(p.blocked)/8, breather), longBreath)
		if until := now.Add(breath); until.After(p.until) {
			p.until = until
		}
	}
	return max(p.until.Sub(now), p.bucketDelay(now))
}

// bucketDelay returns how long the token bucket delays the next call. A call may begin up to
// paceSlack before its token is available, so that late timers do not lower the rate.
func (p *pace) bucketDelay(now time.Time) time.Duration {
	if p.bucket == nil {
		return 0
	}
	seconds := (1 - p.bucket.TokensAt(now)) / float64(p.bucket.Limit())
	return max(time.Duration(math.Round(seconds*float64(time.Second)))-paceSlack, 0)
}

// limits reports whether the pace has messages wait. under is the number of calls under way.
func (p *pace) limits(now time.Time, under int) bool {
	waits := p.until.After(now) || p.bucketDelay(now) > 0
	return waits || p.full || p.tooMany(under)
}

// tooMany reports whether the service takes no more calls than those under way.
func (p *pace) tooMany(under int) bool { return p.width > 0 && under >= int(p.width) }

func (p *pace) spend(now time.Time, sharers int) {
	limit := min(rate.Limit(p.rateAt(now, sharers)), rate.Inf)
	if p.bucket == nil {
		p.bucket = rate.NewLimiter(limit, 1)
	}
	p.bucket.SetLimitAt(now, limit)
	p.bucket.ReserveN(now, 1)
}

func (p *pace) taken(now time.Time) {
	if now.Sub(p.thisSecond.from) >= time.Second {
		p.lastSecond = p.thisSecond
		p.thisSecond = counted{from: now}
	}
	p.thisSecond.n++
	if !p.full {
		p.blocked = time.Time{}
	}
	if p.still {
		p.still = false
		p.bucket = nil
	}
	if p.width > 0 {
		p.width += 0.01 / p.width // one more after 100 calls for each
	}
}

// tooFast notes a complaint. under is the number of the other calls under way.
func (p *pace) tooFast(f *sink.DeliveryError, under int, now time.Time) {
	if f.LimitsConcurrency && under > 0 {
		p.width = float64(under)
		return
	}
	if f.RetryAfter > 0 {
		p.until = now.Add(f.RetryAfter)
	}
	news := p.complain(now)
	if news && !f.LimitsConcurrency {
		p.slower(now, p.took(now))
	}
}

// complain notes a complaint, and has the calls under way end. It returns whether that says
// something new about the rate.
func (p *pace) complain(now time.Time) (news bool) {
	if p.full {
		return false
	}
	p.full = true
	p.still = !p.blocked.IsZero()
	if !p.still {
		p.blocked = now
	}
	return !p.still
}

// took returns how many calls were accepted in the last second.
func (p *pace) took(now time.Time) float64 {
	took := p.thisSecond.n
	if now.Sub(p.lastSecond.from) < 2*time.Second {
		took = max(took, p.lastSecond.n)
	}
	return took
}

// slower lowers the rate to a little less than what was taken in a second.
func (p *pace) slower(now time.Time, took float64) {
	rate := min(p.rateAt(now, 1), max(took, 1))
	if p.rate > 0 {
		took = max(took, 0.7*rate/0.95)
	}
	p.rate = max(0.95*min(rate, took), slowestRate)
	p.since = now
}
