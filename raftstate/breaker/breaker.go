package breaker

import "time"

// Rule is all in which gates differ.
type Rule struct {
	Failures int           // so many in a row close the gate
	Wait     time.Duration // before the first try; it doubles with each try that fails
	Longest  time.Duration // of these waits
}

func (r Rule) wait(tries int) time.Duration { return min(r.Wait<<min(tries, 20), r.Longest) }

type Phase uint8

const (
	Open    Phase = iota
	Doubted       // another node found it closed: a single call shows whether it should be closed here, too
	Closed
)

// Verdict is what a call says about what is behind a gate.
type Verdict uint8

const (
	Neutral Verdict = iota // nothing: it was not made, or was canceled
	Success                // there was an answer
	Failure                // there was none
	Barred                 // there was one that holds for all calls, like a refused login
)

// Gate lets calls through as long as they are answered. The zero Gate is open.
type Gate struct {
	Phase  Phase
	Trying bool      // a single call is under way, and all others wait for it, but not longer than it may take
	Until  time.Time // no call begins before, unless the gate is open
	Tries  int       // how many have failed since it closed
	Fails  int       // in a row
	Since  time.Time // when it last opened or closed; if calls have failed since it opened, when the first one did
	Why    string    // the reason of the last failure; empty after a success
	Barred bool      // the last one was Barred
	Passed time.Time // when a call last got through

	turn uint64 // how often it has closed or opened: a call that began before says nothing
}

// Pass is the permission for one call.
type Pass struct {
	began  time.Time
	turn   uint64
	single bool // all others wait for it
}

// Wait returns for how long no call may begin.
func (g *Gate) Wait(now time.Time) time.Duration {
	if g.Phase == Open {
		return 0
	}
	return max(g.Until.Sub(now), 0)
}

// Enter begins a call that ends within limit. It returns false if none may begin now.
func (g *Gate) Enter(now time.Time, limit time.Duration) (p Pass, ok bool) {
	if g.Wait(now) > 0 {
		return p, false
	}
	p = Pass{began: now, turn: g.turn, single: g.Phase != Open}
	if p.single {
		g.Trying, g.Until = true, now.Add(limit)
	}
	return p, true
}

// End learns from a call. It returns whether that has closed or opened the gate.
func (g *Gate) End(p Pass, v Verdict, why string, r Rule, now time.Time) (changed bool) {
	if p.turn != g.turn {
		return false
	}
	if v != Success && p.began.Before(g.Passed) { // another call got through in the meantime
		v = Neutral
	}
	switch v {
	case Success:
		return g.pass(now)
	case Failure, Barred:
		return g.fail(v, why, r, now)
	}
	if p.single { // the next call is tried instead
		g.Trying, g.Until = false, now
	}
	return false
}

func (g *Gate) pass(now time.Time) (opened bool) {
	opened = g.Phase == Closed
	if g.Phase != Open {
		g.Reopen(now)
	}
	g.Passed, g.Fails, g.Why, g.Barred = now, 0, "", false
	return opened
}

func (g *Gate) fail(v Verdict, why string, r Rule, now time.Time) (closed bool) {
	g.Fails++
	if g.Fails == 1 && g.Phase == Open {
		g.Since = now
	}
	g.Why, g.Barred = why, v == Barred
	if g.Phase == Open && g.Fails < r.Failures && v != Barred {
		return false
	}
	return g.Close(r, now)
}

// Close closes a gate. If it is closed already, a try has failed, and the next one comes later.
// Close returns whether the gate was open.
func (g *Gate) Close(r Rule, now time.Time) (closed bool) {
	closed = g.Phase != Closed
	if closed {
		g.Phase, g.Since = Closed, now
		g.turn++
	} else {
		g.Tries++
	}
	g.Trying, g.Until = false, now.Add(r.wait(g.Tries))
	return closed
}

// Reopen opens a gate, whatever was found out.
func (g *Gate) Reopen(now time.Time) { *g = Gate{turn: g.turn + 1, Since: now, Passed: g.Passed} }

// Doubt has a single call show whether an open gate should be closed.
func (g *Gate) Doubt(now time.Time) {
	if g.Phase == Open {
		g.Phase, g.Until = Doubted, now
	}
}

// Hurry has the next try begin as soon as now, because there is reason to believe that it will get
// through.
func (g *Gate) Hurry(now time.Time) {
	if g.Phase != Open && !g.Trying && g.Until.After(now) {
		g.Until = now
	}
}
