package dispatch_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// TestWhenAnUnclassifiedRejectionFails follows one message to a dead address, beside other traffic.
func TestWhenAnUnclassifiedRejectionFails(t *testing.T) {
	const length = 4 * time.Minute
	dead := stream{Bad: true, Count: 1}
	good := stream{Interval: time.Second, Count: 200}
	otherAccount := stream{Account: 1, Interval: time.Second, Count: 200}
	flaky := func(m *tracked) bool { return m.Account == 1 && m.requests == 1 && m.arrived == 30*time.Second }
	for _, c := range []struct {
		name     string
		streams  []stream
		provider provider
		outcomes string // if the message fails
	}{
		{"others to its destination are accepted", []stream{dead, good}, rejectBad(refuses), "unclassified_failure unclassified_failure permanent_failure"},
		{"nothing else is sent", []stream{dead}, rejectBad(refuses), ""},
		{"only another account's messages are accepted", []stream{dead, otherAccount}, rejectBad(refuses), ""},
		{"the rejection is temporary", []stream{dead, good}, rejectBad(putsOff), ""},
		{"another rejected message has succeeded on a retry", []stream{dead, good, otherAccount},
			firstRejection(rejectBad(refuses), rejectDuring(0, length, flaky, refuses)), ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			x := traffic{channel: message.ChannelEmail, length: length, messages: messagesOf(length, c.streams), provider: c.provider}
			m := x.messages[0]
			x.run(t)
			if failed := m.state.Status == message.Failed; failed != (c.outcomes != "") || failed && outcomesOf(m.state) != c.outcomes {
				t.Errorf("the message is %v after the attempts %q", m.state.Status, outcomesOf(m.state))
			}
		})
	}
}

// TestAnOutageUsesNoAttempts: with max_attempts, messages outlast a provider that rejects everything.
func TestAnOutageUsesNoAttempts(t *testing.T) {
	x := traffic{channel: message.ChannelEmail, length: 11 * time.Minute,
		messages: messagesOf(time.Hour, []stream{{Count: 10}}), provider: rejectDuring(0, 10*time.Minute, allMessages, putsOff)}
	x.config.Settings.MaxAttempts = 2
	x.run(t)
	if x.accepted != 10 {
		t.Errorf("%d of 10 messages were sent within a minute after the outage", x.accepted)
	}
}

func TestRejectionsInTheStatus(t *testing.T) {
	const s, length = time.Second, 2 * time.Minute
	other := stream{Account: 1, Interval: s, Count: 200}
	permanent := said(sink.OutcomePermanentFailure, "550 5.1.1")
	greylist := func(m *tracked, now time.Duration) *sink.DeliveryError {
		if now < m.firstAttempt+10*s {
			return putsOff
		}
		return nil
	}
	for _, c := range []struct {
		name     string
		streams  []stream
		provider provider
		want     string
	}{
		{"all messages, to one recipient", []stream{{Bad: true, Count: 30, Recipients: 1}}, rejectBad(refuses),
			"provider email 20/20, account a0 20/20, domain 0.example 20/20"},
		{"all messages of one account", []stream{{Bad: true, Count: 6, Recipients: 1}, other}, rejectBad(refuses),
			"account a0 6/6"},
		{"most messages of one account", []stream{{Bad: true, Interval: s, Count: 100}, {Interval: 4 * s, Count: 25}, other},
			rejectBad(refuses), "account a0 16/20"},
		{"permanent rejections", []stream{{Bad: true, Count: 30}}, rejectBad(permanent), "account a0 20/20"},
		{"a few messages", []stream{{Bad: true, Count: 4}}, rejectBad(refuses), ""},
		{"a minority", []stream{{Bad: true, Interval: 3 * s, Count: 30}, {Interval: s, Count: 90}}, rejectBad(refuses), ""},
		{"one domain, for two accounts", []stream{{Interval: s, Count: 30, Domains: 3}, {Account: 1, Interval: s, Count: 30, Domains: 3}},
			rejectDuring(0, length, func(m *tracked) bool { return m.domain == 1 }, refuses), "domain 1.example 20/20"},
		{"greylisting that is over", []stream{{Count: 30}}, greylist, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			x := traffic{channel: message.ChannelEmail, length: length, messages: messagesOf(length, c.streams), provider: c.provider}
			x.inspect = func(w *world) {
				var got []string
				for _, channel := range w.Stats() {
					for _, r := range channel.Rejections {
						got = append(got, fmt.Sprintf("%s %s %d/%d", r.Scope, r.Name, r.Rejected, r.Attempts))
					}
				}
				if strings.Join(got, ", ") != c.want {
					t.Errorf("got %q, want %q", got, c.want)
				}
			}
			x.run(t)
		})
	}
}
