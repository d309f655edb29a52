package dispatch

import (
	"cmp"
	"regexp"
	"time"

	"forebay/raftstate/gate"
	"forebay/sink"
	"forebay/sink/blame"
	"forebay/wal/message"
)

// result is how a call has ended.
type result struct {
	at    time.Time // when it began, as it is stored
	took  time.Duration
	sent  sink.Sent
	fault *sink.Fault // nil means that the message was sent
	// verdict says whose fault a refusal is that leaves that open.
	verdict blame.Verdict
}

// fallbackTime is how long the fallback sends the messages after a call without an answer.
const fallbackTime = 5 * time.Second

// judge learns from an attempt, and returns what it says about the service. What came before a
// message was named is about the service. All else is about the message, or about what it has in
// common with others: c.levels and c.slow decide that, and res.verdict says what it means for the
// message.
func (c *channel) judge(i *item, res *result, now time.Time) (service gate.Verdict) {
	if blames(res.fault) && c.levels.Works(i.Record.Account, now) {
		res.fault = itsOwn(res.fault)
	}
	f := res.fault
	shared := i.flow.destination.shared
	past := pastOf(i.Record.Attempts)
	judged := false // the answer has shown whether messages like this one get through
	opened := false // messages that were held may go, or be tried
	switch {
	case f == nil:
		opened = c.levels.Accepted(shared, !past.First.IsZero(), now)
		judged = true
		c.pace.taken(now)
		c.slow.accepted(shared, now)
	case f.End == sink.EndThrottled && f.Before:
		c.pace.tooFast(f, c.calls()-1, now)
	case f.Recipient:
		opened = c.levels.Answered(shared)
	case f.End == sink.EndThrottled:
		c.slow.tooFast(i.Record.ID, shared, i.began, now)
	case f.End == sink.EndUnclear, f.End == sink.EndLater && !f.Before && f.ChannelCode != "":
		to := recipientOf(&i.Record)
		res.verdict = c.levels.Refused(shared, to, past, i.probe, answerOf(f), now)
		judged = true
	}
	if i.probe && !judged {
		c.probeAnother(i.flow)
	}
	if opened {
		c.probeSoon()
	}
	unanswered := f != nil && f.Health == gate.Failure && f.ChannelCode == ""
	if unanswered && c.settings.Fallback != "" {
		c.avoided = now.Add(fallbackTime) // without waiting for the gate
	}
	service = healthOf(f)
	switch {
	case service == gate.Success:
		clear(c.suspects)
	case blames(f) && i.flow.destination.service:
		c.suspects[i.Record.Account] = now
	}
	return service
}

// suspects says when the messages of accounts last met what looks like the service's fault. It is
// empty once the service has answered.
//
// The fault may lie with those messages: a firewall answers 403 to one text, and nobody else is
// sending who could show that. If the few tries of a closed gate went by priority, such an account
// would get them all, and keep the gate closed for everybody. So accounts take turns.
type suspects map[string]time.Time

// first returns a flow that can send, of the account that has failed longest ago or never; or nil.
func (s suspects) first(flows map[sink.Flow]*flow) (first *flow) {
	for _, f := range flows {
		if f.canSend() && (first == nil || s.compare(f, first) < 0) {
			first = f
		}
	}
	return first
}

func (s suspects) compare(a, b *flow) int {
	return cmp.Or(
		s[a.Account].Compare(s[b.Account]),
		cmp.Compare(a.Lane, b.Lane),
		a.items[0].Record.ID.Compare(b.items[0].Record.ID))
}

// blames reports whether a fault that one message met looks like the service's.
func blames(f *sink.Fault) bool {
	return f != nil && !f.Before && (f.Health == gate.Failure || f.End == sink.EndStopped)
}

// itsOwn returns what such a fault means if others get through: it is the message's own.
func itsOwn(f *sink.Fault) *sink.Fault {
	own := *f
	own.Health = gate.Neutral
	if f.End == sink.EndStopped {
		own.End = sink.EndLater
		own.After = time.Minute
	}
	return &own
}

// healthOf returns what the end of a call says about its service, for the gate. Whatever the
// service answers, it is there.
func healthOf(f *sink.Fault) gate.Verdict {
	switch {
	case f == nil:
		return gate.Success
	case f.End == sink.EndStopped:
		return gate.Barred
	case f.Health == gate.Neutral && f.ChannelCode != "":
		return gate.Success
	}
	return f.Health
}

// recipientOf returns whom a refusal is about at least. Messages to an endpoint differ in what they
// say.
func recipientOf(r *message.Record) string {
	if r.Channel == message.ChannelWebhook {
		return r.ID.String()
	}
	return r.To
}

// address finds network addresses. Relays quote ours, which customers need not know.
var address = regexp.MustCompile(
	`\b\d{1,3}(\.\d{1,3}){3}\b|\b[0-9a-fA-F]{1,4}(:[0-9a-fA-F]{0,4}){2,7}\b`)

// holdOf returns what an account may know about the reason why its message is held.
func holdOf(h blame.Hold) *message.Hold {
	return &message.Hold{
		Level:  h.Kind,
		Name:   h.Name,
		Since:  message.Timestamp{Time: h.Since},
		Answer: address.ReplaceAllString(h.Answer.String(), "…"),
	}
}

func answerOf(f *sink.Fault) blame.Answer {
	a := blame.Answer{Code: f.ChannelCode, Later: f.End == sink.EndLater}
	if f.Cause != nil {
		a.Text = f.Cause.Error()
	}
	return a
}

// pastOf returns what is known about how a message was refused, or put off. A refusal that used up
// an attempt came while the message was not held.
func pastOf(attempts []message.Attempt) (past blame.Past) {
	used := 0
	for _, a := range attempts {
		ended := a.At.Add(a.Duration)
		if past.First.IsZero() {
			past.First = ended
		}
		refused := a.Outcome == sink.EndRefused.String()
		if refused || a.Outcome == sink.EndUnclear.String() {
			past.Last = ended
			if a.N > used {
				past.Refusals++
			}
			if refused {
				past.Proofs++
			}
		}
		used = a.N
	}
	return past
}
