package message

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// allowedTransitions lists the single-step status transitions. It is written independently of
// reachableStatuses, so that the tests do not compare that table with itself.
var allowedTransitions = map[string]string{
	"accepted":  "queued rejected duplicate scheduled stored failed canceled expired suppressed",
	"scheduled": "queued canceled expired rejected duplicate suppressed",
	"queued":    "sending canceled expired failed rejected duplicate suppressed",
	"sending":   "sent queued failed expired",
	"sent":      "delivered read undelivered",
	"delivered": "read",

	"undelivered": "delivered", "failed": "delivered", "canceled": "delivered", "expired": "delivered",
	"suppressed": "delivered",
}

var statuses = []Status{Accepted, Queued, Sending, Sent, Delivered, Read, Undelivered,
	Failed, Rejected, Canceled, Expired, Duplicate, Scheduled, Stored, Suppressed}

func isAllowedTransition(from, to Status) bool {
	return slices.Contains(strings.Fields(allowedTransitions[from.String()]), to.String())
}

// isReachable reports whether allowedTransitions has a path between the two statuses.
func isReachable(from, to Status, seen map[Status]bool) bool {
	for _, s := range statuses {
		if isAllowedTransition(from, s) && !seen[s] {
			seen[s] = true
			if s == to || isReachable(s, to, seen) {
				return true
			}
		}
	}
	return false
}

func TestStatusReachabilityMatchesAllowedTransitions(t *testing.T) {
	for _, from := range statuses {
		for _, to := range statuses {
			if got, want := from.CanEventuallyBecome(to), isReachable(from, to, map[Status]bool{}); got != want {
				t.Errorf("%v can reach %v = %v, want %v", from, to, got, want)
			}
		}
	}
	if Accepted.CanEventuallyBecome(0) || Status(99).CanEventuallyBecome(Sent) || Status(0).CanEventuallyBecome(Sent) {
		t.Error("CanReach is true for an invalid status")
	}
}

// drawStateUpdate generates a state update as a store might receive it, either from Forebay itself
// or from a provider's delivery report.
func drawStateUpdate(t *rapid.T) State {
	if rapid.Bool().Draw(t, "report") {
		r := Report{Channel: ChannelWhatsApp, ProviderID: "p", At: drawTime(t, "at").Add(time.Millisecond),
			Status: rapid.SampledFrom([]Status{Sent, Delivered, Read, Undelivered}).Draw(t, "status")}
		if r.Status == Undelivered {
			r.Failure = &Failure{Code: "undeliverable", Category: "provider"}
		}
		return r.ToPartialState()
	}
	s := drawState(t)
	if s.Status == Queued {
		// Clear the ProviderID. Merge would interpret a Queued update with a ProviderID as a
		// provider's request to retry the message.
		s.ProviderID = ""
	}
	return s
}

// TestPropertyMergeMakesOnlyAllowedTransitions checks that no sequence of updates, in any order and
// with any duplicates, causes a transition that is missing from allowedTransitions.
func TestPropertyMergeMakesOnlyAllowedTransitions(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		updates := rapid.SliceOfN(rapid.Custom(drawStateUpdate), 1, 12).Draw(t, "updates")
		order := rapid.SliceOfN(rapid.IntRange(0, len(updates)-1), 1, 30).Draw(t, "order")
		s := State{Status: Accepted, StoredAt: time.UnixMilli(1).UTC()}
		for _, i := range order {
			m := s.Merge(updates[i])
			if m.Status != s.Status && !isReachable(s.Status, m.Status, map[Status]bool{}) {
				t.Fatalf("merging %v with %v gave %v, which is not an allowed transition",
					s.Status, updates[i].Status, m.Status)
			}
			if len(m.Attempts) < len(s.Attempts) || s.ProviderID != "" && m.ProviderID != s.ProviderID ||
				!s.SentAt.IsZero() && !m.SentAt.Equal(s.SentAt) || !m.StoredAt.Equal(s.StoredAt) {
				t.Fatalf("Merge lost information:\n%s", cmp.Diff(s, m))
			}
			if remerged := m.Merge(updates[i]); !remerged.Equivalent(&m) {
				t.Fatalf("Merge is not idempotent:\n%s", cmp.Diff(m, remerged))
			}
			if s.IsFinal() && !m.IsFinal() {
				t.Fatalf("final %v became %v", s.Status, m.Status)
			}
			s = m
		}
	})
}

// TestDeliveryReportOrderDoesNotAffectState checks that the delivery reports for a message always
// lead to the same state. It must not matter in which order the reports arrive, whether some arrive
// twice, or when the delivery attempt itself is recorded.
func TestDeliveryReportOrderDoesNotAffectState(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		at := func(n int64) time.Time { return time.UnixMilli(n).UTC() }
		sentState := State{
			Status: Sent, SentAt: at(10), ProviderID: "p", Attempts: []Attempt{{Number: 1, At: at(9), Outcome: "sent"}},
		}
		scenarios := [][]Report{
			{{Status: Sent, At: at(11)}, {Status: Delivered, At: at(12)}, {Status: Read, At: at(13)}},
			{{Status: Sent, At: at(11)}, {Status: Delivered, At: at(12)}},
			{{Status: Sent, At: at(11)}, {Status: Undelivered, At: at(12), Failure: &Failure{Code: "undeliverable"}}},
		}
		scenario := rapid.SampledFrom(scenarios).Draw(t, "scenario")
		updates := []State{sentState}
		for _, r := range scenario {
			r.ProviderID = "p"
			updates = append(updates, r.ToPartialState())
		}
		all := append(rapid.Permutation(updates).Draw(t, "order"),
			rapid.SliceOfN(rapid.SampledFrom(updates), 0, 6).Draw(t, "repeats")...)
		got, want := State{Status: Sending}, State{Status: Sending}
		for _, e := range all {
			got = got.Merge(e)
		}
		for _, e := range updates {
			want = want.Merge(e)
		}
		// Ignore SentAt, which depends on the order of the updates. Both the attempt's outcome and
		// the "sent" report can set SentAt, and whichever arrives first wins.
		got.SentAt, want.SentAt = time.Time{}, time.Time{}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Fatalf("the result depends on the order of the updates (-want +got):\n%s", diff)
		}
	})
}

func TestMergeHandlesRetriesAndStaleUpdates(t *testing.T) {
	oneAttempt := []Attempt{{Number: 1, At: time.UnixMilli(5).UTC(), Outcome: "transient"}}
	nextAttemptAt := time.UnixMilli(9000).UTC()
	queuedState := State{Status: Queued, Attempts: oneAttempt, NextAttemptAt: nextAttemptAt, HoldReason: "retry",
		Error: &Failure{Code: "busy"}}
	for _, c := range []struct {
		name           string
		s, update      State
		want           Status
		wantHoldReason string
		hasError       bool
	}{
		{"retry", State{Status: Sending}, queuedState, Queued, "retry", true},
		{"stale update from before the retry", queuedState, State{Status: Sending}, Queued, "retry", true},
		{"deferred without an attempt", State{Status: Sending}, State{Status: Queued, HoldReason: "breaker_open"},
			Queued, "breaker_open", false},
		{"sent after a retry", queuedState, State{Status: Sent, Attempts: append(oneAttempt, oneAttempt...)},
			Sent, "", false},
		{"stale queued update after sent", State{Status: Sent}, queuedState, Sent, "", false},
		{"scheduled message becomes due", State{Status: Scheduled, HoldReason: "scheduled"}, State{Status: Queued},
			Queued, "", false},
		{"stale scheduled update after queued", State{Status: Queued},
			State{Status: Scheduled, HoldReason: "scheduled"}, Queued, "", false},
		{"delivered after the report timeout", State{Status: Sent, Error: &Failure{Code: CodeNoDeliveryReport}},
			State{Status: Delivered}, Delivered, "", false},
		{"report timeout after delivered", State{Status: Delivered},
			State{Status: Sent, Error: &Failure{Code: CodeNoDeliveryReport}}, Delivered, "", false},
		{"delivered after failed", State{Status: Failed, Error: &Failure{Code: "outcome_unknown"}},
			State{Status: Delivered}, Delivered, "", false},
		{"failed after delivered", State{Status: Delivered},
			State{Status: Failed, Error: &Failure{Code: "outcome_unknown"}}, Delivered, "", false},
		{"report timeout", State{Status: Sent}, State{Status: Sent, Error: &Failure{Code: CodeNoDeliveryReport}},
			Sent, "", true},
		{"empty update", queuedState, State{}, Queued, "retry", true},
	} {
		got := c.s.Merge(c.update)
		if got.Status != c.want || got.HoldReason != c.wantHoldReason || (got.Error != nil) != c.hasError {
			t.Errorf("%s: got %v, hold reason %q, error %v; want %v, hold reason %q, has error %v",
				c.name, got.Status, got.HoldReason, got.Error, c.want, c.wantHoldReason, c.hasError)
		}
	}
}

func TestLateOutcomeLeavesTheRecipientsOfADuplicateAlone(t *testing.T) {
	withRecipients := func(status, ofRecipients Status) State {
		return State{Status: status, RecipientStates: []RecipientState{
			{Address: "a@example.org", Status: ofRecipients}, {Address: "b@example.org", Status: ofRecipients},
		}}
	}

	merged := withRecipients(Duplicate, Queued).Merge(withRecipients(Sent, Sent))
	for i := range 2 {
		if got := merged.RecipientStatus(i); got != Duplicate {
			t.Errorf("recipient %d counts as %s, want duplicate", i, got)
		}
	}
}

// TestMergingStatesKeepsNewerAttemptList checks that Merge picks the newer of two attempt lists of
// equal length. A newer list is not always longer, because only a fixed number of recent attempts
// is kept.
func TestMergingStatesKeepsNewerAttemptList(t *testing.T) {
	attemptsFrom := func(from int) (all []Attempt) {
		for n := from; n < from+20; n++ {
			all = append(all, Attempt{Number: n, At: time.UnixMilli(int64(n)).UTC()})
		}
		return all
	}
	earlierState, laterState := State{Status: Queued, Attempts: attemptsFrom(1)},
		State{Status: Queued, Attempts: attemptsFrom(2)}
	for _, s := range []State{earlierState.Merge(laterState), laterState.Merge(earlierState)} {
		if lastAttemptNumber := s.Attempts[19].Number; lastAttemptNumber != 21 {
			t.Errorf("the last attempt is %d, want 21", lastAttemptNumber)
		}
	}
}

// TestWhetherSentMessageIsFinalDependsOnChannel checks when a sent message becomes final. An email
// is final as soon as it is sent: a delivery report may never arrive, so Forebay does not wait for
// one. A WhatsApp message is final only after its report has arrived or the wait for the report has
// timed out.
func TestWhetherSentMessageIsFinalDependsOnChannel(t *testing.T) {
	sentState := State{Status: Sent, SentAt: time.UnixMilli(1).UTC()}
	for _, c := range []struct {
		channel                     Channel
		test                        bool
		state                       State
		wantFinal, wantAwaitsReport bool
	}{
		{ChannelEmail, false, sentState, true, false},
		{ChannelEmail, true, sentState, false, false},
		{ChannelEmail, false, State{Status: Sending}, false, false},
		{ChannelWhatsApp, false, sentState, false, true},
		{ChannelWhatsApp, false, sentState.WithReportTimeoutError(), true, false},
		{ChannelWebhook, false, sentState, false, false},
	} {
		r := Record{Message: Message{Channel: c.channel, Test: c.test}, State: c.state}
		if r.IsFinal() != c.wantFinal || r.AwaitsReport() != c.wantAwaitsReport {
			t.Errorf("%v, test %v, %v: got IsFinal %v, AwaitsReport %v; want %v, %v",
				c.channel, c.test, c.state.Status, r.IsFinal(), r.AwaitsReport(), c.wantFinal, c.wantAwaitsReport)
		}
	}
}

// TestImmutableStatusNeverChanges checks that a message counts as immutable if and only if no
// delivery report can change its status. Delivery reports for an immutable message must be ignored.
func TestImmutableStatusNeverChanges(t *testing.T) {
	const day = 24 * time.Hour
	start := time.UnixMilli(1).UTC()
	sentOnceOutcomes, sentTwiceOutcomes := []string{"temporary_failure", "sent"}, []string{"unknown", "sent"}
	for _, c := range []struct {
		channel  Channel
		test     bool
		status   Status
		attempts []string
		// Time from the last attempt until the status can no longer change; -1 means never.
		timeUntilImmutable time.Duration
	}{
		{ChannelArchive, false, Stored, nil, 0},
		{ChannelWebhook, false, Delivered, sentOnceOutcomes, 0},
		{ChannelWebhook, false, Failed, sentTwiceOutcomes, 0},
		{ChannelEmail, false, Queued, sentOnceOutcomes, -1},
		{ChannelEmail, false, Sent, sentOnceOutcomes, 7 * day},
		{ChannelEmail, false, Undelivered, sentOnceOutcomes, 0},
		{ChannelEmail, false, Undelivered, sentTwiceOutcomes, 7 * day},
		{ChannelEmail, false, Delivered, sentOnceOutcomes, 0},
		{ChannelEmail, true, Delivered, sentOnceOutcomes, 0},
		{ChannelWhatsApp, false, Sent, sentOnceOutcomes, 30 * day},
		{ChannelWhatsApp, false, Delivered, sentOnceOutcomes, 30 * day},
		{ChannelWhatsApp, false, Read, sentOnceOutcomes, 0},
		{ChannelWhatsApp, false, Undelivered, sentOnceOutcomes, 0},
		{ChannelWhatsApp, false, Failed, []string{"temporary_failure", "permanent_failure"}, 0},
		{ChannelWhatsApp, false, Failed, []string{"unknown"}, 30 * day},
		{ChannelWhatsApp, false, Canceled, nil, 0},
		{ChannelWhatsApp, false, Canceled, []string{"unknown"}, 30 * day},
	} {
		r := Record{Message: Message{Channel: c.channel, Test: c.test}, State: State{Status: c.status}}
		for i, outcome := range c.attempts {
			r.Attempts = append(r.Attempts, Attempt{Number: i + 1, At: start, Outcome: outcome})
		}
		for _, after := range []time.Duration{0, 7*day - 1, 7 * day, 30*day - 1, 30 * day} {
			now := start.Add(after)
			isImmutable := r.IsImmutable(now)
			if want := c.timeUntilImmutable >= 0 &&
				after >= c.timeUntilImmutable; isImmutable != want {
				t.Errorf("%v, %v after attempts %v, %v later: got IsImmutable %v, want %v",
					c.channel, c.status, c.attempts, after, isImmutable, want)
			}
			for _, s := range []Status{Sent, Delivered, Read, Undelivered} {
				if merged := r.MergeReport((&Report{Status: s, At: now}).ToPartialState(),
					now); isImmutable && merged.Status != c.status {
					t.Errorf("%v: immutable status %v changed to %v", c.channel, c.status, merged.Status)
				}
			}
		}
	}
}
