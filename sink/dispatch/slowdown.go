package dispatch

import (
	"slices"
	"time"

	"forebay/sink/blame"
	"forebay/wal/message"
)

// slowdowns decide what "too fast" slows, if it was said to a message. Often it is no matter of the
// whole service: a recipient's domain takes few mails, an account has used up its quota, or a mail
// has more recipients than the relay takes.
//
// When five messages were told so, what all those of the last 20 seconds have in common gets a
// pace: the recipient's domain, or else the account, or else the sender. A webhook has only its
// endpoint. It holds for a minute, and only for the accounts that were told. Their messages also
// wait by themselves.
type slowdowns struct {
	told   []answer  // the last ones
	news   int       // how many have come since something was slowed
	last   time.Time // when that was
	levels map[blame.Level]*slowed
	taken  recent
}

// answer is one that a message has got: it was taken, or told that there are too many.
type answer struct {
	id     message.ID
	at     time.Time
	shared blame.Shared
}

// slowed is what has a pace.
type slowed struct {
	pace     pace
	accounts map[string]time.Time // for which it holds, and when they were last told
	under    int                  // calls under way
}

const (
	enoughTold  = 5
	toldTime    = 20 * time.Second
	slowTime    = time.Minute
	rememberFor = time.Hour // how long a pace is known after it was last needed
)

// levelsOf returns what a message shares, the smallest first. The others are empty.
func levelsOf(s blame.Shared) [3]blame.Level {
	if s.Endpoint != "" {
		return [3]blame.Level{{Kind: blame.Endpoint, Account: s.Account, Name: s.Endpoint}}
	}
	return [3]blame.Level{
		{Kind: blame.Domain, Name: s.Domain},
		{Kind: blame.Account, Name: s.Account},
		{Kind: blame.Sender},
	}
}

func within(s blame.Shared, l blame.Level) bool {
	levels := levelsOf(s)
	return slices.Contains(levels[:], l)
}

// each calls f with what keeps the calls of an account slow.
func (s *slowdowns) each(x blame.Shared, now time.Time, f func(*slowed)) {
	if len(s.levels) == 0 {
		return
	}
	for _, name := range levelsOf(x) {
		if l := s.levels[name]; l != nil && now.Sub(l.accounts[x.Account]) < slowTime {
			f(l)
		}
	}
}

// wait returns for how long no call may begin.
func (s *slowdowns) wait(x blame.Shared, now time.Time) (wait time.Duration) {
	s.each(x, now, func(l *slowed) { wait = max(wait, l.pace.wait(now, l.under)) })
	return wait
}

func (s *slowdowns) begin(i *item, now time.Time) {
	s.each(i.flow.destination.shared, now, func(l *slowed) {
		l.pace.spend(now, 1)
		l.under++
		i.slowed = append(i.slowed, l)
	})
}

func (i *item) endSlowed() {
	for _, l := range i.slowed {
		l.under--
	}
	i.slowed = nil
}

// accepted notes that the service took a message.
func (s *slowdowns) accepted(x blame.Shared, now time.Time) {
	s.taken.add(x, now)
	s.each(x, now, func(l *slowed) { l.pace.taken(now) })
}

// tooFast notes that a message was told so. began is when its call did.
func (s *slowdowns) tooFast(id message.ID, x blame.Shared, began, now time.Time) {
	kept := s.told[:0]
	again := began.Before(s.last) // it was under way when something was slowed
	for _, c := range s.told {
		if now.Sub(c.at) < toldTime {
			kept = append(kept, c)
			again = again || c.id == id
		}
	}
	s.told = kept
	if again { // it says nothing new
		return
	}
	s.told = append(s.told, answer{id, now, x})
	s.news++
	if s.news < enoughTold {
		return
	}
	told := s.relatives(x)
	if len(told) < enoughTold {
		return
	}
	name := s.suspect(x, told, now)
	l := s.level(name, now)
	news := l.pace.complain(now)
	if news {
		l.pace.slower(now, s.taken.most(name, now))
	}
	for _, c := range told {
		l.accounts[c.shared.Account] = now
	}
	s.news = 0
	s.last = now
}

// relatives returns the complaints about messages that share something with this one. For webhooks,
// these are those of its endpoint.
func (s *slowdowns) relatives(x blame.Shared) (told []answer) {
	for _, c := range s.told {
		if c.shared.Endpoint == x.Endpoint && (x.Endpoint == "" || c.shared.Account == x.Account) {
			told = append(told, c)
		}
	}
	return told
}

// suspect returns what is too fast: the smallest thing that all those who were told have in common.
// But if more of its messages were taken in the meantime, that may be chance. Then it is what has a
// pace already.
func (s *slowdowns) suspect(x blame.Shared, told []answer, now time.Time) blame.Level {
	var common []blame.Level
	for _, name := range levelsOf(x) {
		other := func(c answer) bool { return !within(c.shared, name) }
		if !slices.ContainsFunc(told, other) {
			common = append(common, name)
		}
	}
	if s.taken.since(told[0].at, common[0]) <= len(told) {
		return common[0]
	}
	for _, name := range common {
		if l := s.levels[name]; l != nil && now.Sub(l.accounts[x.Account]) < slowTime {
			return name
		}
	}
	return common[0]
}

// level returns what has a pace, or gets one.
func (s *slowdowns) level(name blame.Level, now time.Time) *slowed {
	if l := s.levels[name]; l != nil {
		return l
	}
	for old, l := range s.levels {
		if now.Sub(l.pace.since) > rememberFor {
			delete(s.levels, old)
		}
	}
	l := &slowed{accounts: map[string]time.Time{}}
	if s.levels == nil {
		s.levels = map[blame.Level]*slowed{}
	}
	s.levels[name] = l
	return l
}

// recent has the messages that were taken last. If these are fewer than in a second, the pace
// begins too low, and rises.
type recent struct {
	all  [1024]answer
	next int
}

func (r *recent) add(x blame.Shared, now time.Time) {
	r.all[r.next%len(r.all)] = answer{at: now, shared: x}
	r.next++
}

// since returns how many messages of a level were taken since a time, as far as is known.
func (r *recent) since(at time.Time, name blame.Level) (n int) {
	for i := range r.all {
		x := &r.all[i]
		if x.at.After(at) && within(x.shared, name) {
			n++
		}
	}
	return n
}

// most returns how many messages of a level were taken in the best of the last seconds. One alone
// says little: most levels have few messages, and not at regular intervals.
func (r *recent) most(name blame.Level, now time.Time) float64 {
	var seconds [5]float64
	for i := range r.all {
		x := &r.all[i]
		ago := int(now.Sub(x.at) / time.Second)
		if ago < len(seconds) && within(x.shared, name) {
			seconds[ago]++
		}
	}
	return slices.Max(seconds[:])
}
