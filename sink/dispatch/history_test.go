package dispatch_test

import (
	"testing"
	"time"

	"forebay/wal/message"
)

// TestUnclassifiedRejectionIsPermanentOnlyIfOtherMessagesSucceed checks under which conditions a
// message fails permanently when the provider rejects it without a known cause, such as with a bare
// SMTP 550. Each case sends one message to an address that is always rejected. The cases differ in
// the other traffic that is sent at the same time.
func TestUnclassifiedRejectionIsPermanentOnlyIfOtherMessagesSucceed(t *testing.T) {
	const duration = 4 * time.Minute
	rejectedStream := messageStream{ShouldBeRejected: true, Count: 1}
	acceptedStream := messageStream{Interval: time.Second, Count: 200}
	otherAccount := messageStream{Account: 1, Interval: time.Second, Count: 200}
	isFlakyRequest := func(m *trackedMessage) bool {
		return m.Account == 1 && m.requestCount == 1 && m.arrivedAt == 30*time.Second
	}
	for _, c := range []struct {
		name     string
		streams  []messageStream
		provider providerFunc
		// Outcomes lists the expected outcome of each attempt to send the first message. An empty
		// string means that the message must not fail.
		wantOutcomes string
	}{
		{"other messages to its destination are accepted", []messageStream{rejectedStream, acceptedStream},
			rejectBadMessages(response550), "unclassified_failure unclassified_failure permanent_failure"},
		{"nothing else is sent", []messageStream{rejectedStream}, rejectBadMessages(response550), ""},
		{"only another account's messages are accepted", []messageStream{rejectedStream, otherAccount},
			rejectBadMessages(response550), ""},
		{"the rejection is temporary", []messageStream{rejectedStream, acceptedStream},
			rejectBadMessages(response451), ""},
		{"another rejected message has succeeded on a retry",
			[]messageStream{rejectedStream, acceptedStream, otherAccount},
			chainProviders(rejectBadMessages(response550),
				temporarilyRejectingProvider(0, duration, isFlakyRequest, response550)), ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			trafficSim := trafficSimulation{
				channel: message.ChannelEmail, duration: duration, messages: generateMessages(duration, c.streams),
				provider: c.provider,
			}
			m := trafficSim.messages[0]
			trafficSim.run(t)
			if hasFailed := m.state.Status == message.Failed; hasFailed != (c.wantOutcomes != "") ||
				hasFailed && outcomesOf(m.state) != c.wantOutcomes {
				t.Errorf("got status %v after the attempts %q", m.state.Status, outcomesOf(m.state))
			}
		})
	}
}

// TestOutageDoesNotCountTowardMaxAttempts checks that messages survive a period in which the
// provider rejects everything, even with a low max_attempts.
func TestOutageDoesNotCountTowardMaxAttempts(t *testing.T) {
	run := trafficSimulation{channel: message.ChannelEmail, duration: 11 * time.Minute,
		messages: generateMessages(time.Hour, []messageStream{{Count: 10}}),
		provider: temporarilyRejectingProvider(0, 10*time.Minute, matchAnyMessage, response451)}
	run.config.Settings.MaxAttempts = 2
	run.run(t)
	if run.acceptedCount != 10 {
		t.Errorf("%d of 10 messages were sent within a minute after the outage", run.acceptedCount)
	}
}
