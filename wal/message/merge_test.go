package message

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"
)

// allowed is the table of statuses in words of its own, so that the program's is
// held against something that was not derived from it.
var allowed = map[string]string{
	"accepted":  "queued rejected duplicate scheduled stored failed canceled expired suppressed",
	"scheduled": "queued canceled expired rejected duplicate suppressed",
	"queued":    "sending canceled expired failed rejected duplicate suppressed",
	"sending":   "sent queued failed expired",
	"sent":      "delivered read undelivered",
	"delivered": "read",

	"undelivered": "delivered", "failed": "delivered", "canceled": "delivered", "expired": "delivered", "suppressed": "delivered",
}

var statuses = []Status{Accepted, Queued, Sending, Sent, Delivered, Read, Undelivered,
	Failed, Rejected, Canceled, Expired, Duplicate, Scheduled, Stored, Suppressed}

func allows(from, to Status) bool {
	return slices.Contains(strings.Fields(allowed[from.String()]), to.String())
}

// leads reports whether the table has a way from one status to another.
func leads(from, to Status, seen map[Status]bool) bool {
	for _, s := range statuses {
		if allows(from, s) && !seen[s] {
			seen[s] = true
			if s == to || leads(s, to, seen) {
				return true
			}
		}
	}
	return false
}

func TestStatusTable(t *testing.T) {
	for _, from := range statuses {
		for _, to := range statuses {
			if got, want := from.CanReach(to), leads(from, to, map[Status]bool{}); got != want {
				t.Errorf("%v can reach %v = %v, want %v", from, to, got, want)
			}
		}
	}
	if Accepted.CanReach(0) || Status(99).CanReach(Sent) || Status(0).CanReach(Sent) {
		t.Error("what is no status reaches something or is reached")
	}
}

// drawEvent draws what a store may hear of a message: an update of ours, or a
// provider's report.
func drawEvent(t *rapid.T) State {
	if rapid.Bool().Draw(t, "report") {
		r := Report{Channel: ChannelWhatsApp, ProviderID: "p", At: drawTime(t, "at").Add(time.Millisecond),
			Status: rapid.SampledFrom([]Status{Sent, Delivered, Read, Undelivered}).Draw(t, "status")}
		if r.Status == Undelivered {
			r.Failure = &Failure{Code: "undeliverable", Category: "provider"}
		}
		return r.State()
	}
	s := drawState(t)
	if s.Status == Queued {
		s.ProviderID = "" // only what a provider gives back has one: see State.requeuedByProvider
	}
	return s
}

// TestPropertyTransitions: no history of events, whatever their order
// and repetition, gives a transition that the table does not have.
func TestPropertyTransitions(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		events := rapid.SliceOfN(rapid.Custom(drawEvent), 1, 12).Draw(t, "events")
		order := rapid.SliceOfN(rapid.IntRange(0, len(events)-1), 1, 30).Draw(t, "order")
		s := State{Status: Accepted, StoredAt: time.UnixMilli(1).UTC()}
		for _, i := range order {
			m := s.Merge(events[i])
			if m.Status != s.Status && !leads(s.Status, m.Status, map[Status]bool{}) {
				t.Fatalf("%v and %v came to %v, which the table does not allow", s.Status, events[i].Status, m.Status)
			}
			if len(m.Attempts) < len(s.Attempts) || s.ProviderID != "" && m.ProviderID != s.ProviderID ||
				!s.SentAt.IsZero() && !m.SentAt.Equal(s.SentAt) || !m.StoredAt.Equal(s.StoredAt) {
				t.Fatalf("merge lost something:\n%s", cmp.Diff(s, m))
			}
			if again := m.Merge(events[i]); !again.Equivalent(&m) {
				t.Fatalf("the same again changed something:\n%s", cmp.Diff(m, again))
			}
			if s.IsFinal() && !m.IsFinal() {
				t.Fatalf("final %v became %v", s.Status, m.Status)
			}
			s = m
		}
	})
}

// TestPropertyReportsInAnyOrder: a provider's reports of one fate come to the
// same, whatever their order and repetition, and wherever our own record of the
// sending comes among them.
func TestPropertyReportsInAnyOrder(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		at := func(n int64) time.Time { return time.UnixMilli(n).UTC() }
		sent := State{Status: Sent, SentAt: at(10), ProviderID: "p", Attempts: []Attempt{{Number: 1, At: at(9), Outcome: "sent"}}}
		fates := [][]Report{
			{{Status: Sent, At: at(11)}, {Status: Delivered, At: at(12)}, {Status: Read, At: at(13)}},
			{{Status: Sent, At: at(11)}, {Status: Delivered, At: at(12)}},
			{{Status: Sent, At: at(11)}, {Status: Undelivered, At: at(12), Failure: &Failure{Code: "undeliverable"}}},
		}
		fate := rapid.SampledFrom(fates).Draw(t, "fate")
		events := []State{sent}
		for _, r := range fate {
			r.ProviderID = "p"
			events = append(events, r.State())
		}
		all := append(rapid.Permutation(events).Draw(t, "order"), rapid.SliceOfN(rapid.SampledFrom(events), 0, 6).Draw(t, "repeats")...)
		got, want := State{Status: Sending}, State{Status: Sending}
		for _, e := range all {
			got = got.Merge(e)
		}
		for _, e := range events {
			want = want.Merge(e)
		}
		// Two speak of when it was sent; whoever came first is believed.
		got.SentAt, want.SentAt = time.Time{}, time.Time{}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Fatalf("another order came to something else (-want +got):\n%s", diff)
		}
	})
}

func TestMergeOpenStatuses(t *testing.T) {
	one := []Attempt{{Number: 1, At: time.UnixMilli(5).UTC(), Outcome: "transient"}}
	later := time.UnixMilli(9000).UTC()
	queued := State{Status: Queued, Attempts: one, NextAttemptAt: later, HoldReason: "retry", Error: &Failure{Code: "busy"}}
	for _, c := range []struct {
		name     string
		s, in    State
		want     Status
		hold     string
		hasError bool
	}{
		{"a retry", State{Status: Sending}, queued, Queued, "retry", true},
		{"before the retry", queued, State{Status: Sending}, Queued, "retry", true},
		{"held without an attempt", State{Status: Sending}, State{Status: Queued, HoldReason: "breaker_open"}, Queued, "breaker_open", false},
		{"sent in the end", queued, State{Status: Sent, Attempts: append(one, one...)}, Sent, "", false},
		{"a queued one after it was sent", State{Status: Sent}, queued, Sent, "", false},
		{"due", State{Status: Scheduled, HoldReason: "scheduled"}, State{Status: Queued}, Queued, "", false},
		{"scheduled after that", State{Status: Queued}, State{Status: Scheduled, HoldReason: "scheduled"}, Queued, "", false},
		{"delivered after it was given up", State{Status: Sent, Error: &Failure{Code: CodeNoReport}}, State{Status: Delivered}, Delivered, "", false},
		{"given up after it was delivered", State{Status: Delivered}, State{Status: Sent, Error: &Failure{Code: CodeNoReport}}, Delivered, "", false},
		{"delivered after it was given up as failed", State{Status: Failed, Error: &Failure{Code: "outcome_unknown"}}, State{Status: Delivered}, Delivered, "", false},
		{"failed after it was delivered", State{Status: Delivered}, State{Status: Failed, Error: &Failure{Code: "outcome_unknown"}}, Delivered, "", false},
		{"given up", State{Status: Sent}, State{Status: Sent, Error: &Failure{Code: CodeNoReport}}, Sent, "", true},
		{"nothing", queued, State{}, Queued, "retry", true},
	} {
		got := c.s.Merge(c.in)
		if got.Status != c.want || got.HoldReason != c.hold || (got.Error != nil) != c.hasError {
			t.Errorf("%s: %v %q %v, want %v %q and an error %v", c.name, got.Status, got.HoldReason, got.Error, c.want, c.hold, c.hasError)
		}
	}
}

// TestMergeKeepsTheLatestAttempts: of many only the latest are kept, so a later list may be as long.
func TestMergeKeepsTheLatestAttempts(t *testing.T) {
	attempts := func(from int) (all []Attempt) {
		for n := from; n < from+20; n++ {
			all = append(all, Attempt{Number: n, At: time.UnixMilli(int64(n)).UTC()})
		}
		return all
	}
	known, later := State{Status: Queued, Attempts: attempts(1)}, State{Status: Queued, Attempts: attempts(2)}
	for _, s := range []State{known.Merge(later), later.Merge(known)} {
		if last := s.Attempts[19].Number; last != 21 {
			t.Errorf("the last attempt is %d, want 21", last)
		}
	}
}

// TestRecordEnded: an e-mail has ended when it was sent, as there may be no report; a WhatsApp
// message has when its report has come or is waited for no more.
func TestRecordEnded(t *testing.T) {
	sent := State{Status: Sent, SentAt: time.UnixMilli(1).UTC()}
	for _, c := range []struct {
		channel        Channel
		test           bool
		state          State
		final, awaited bool
	}{
		{ChannelEmail, false, sent, true, false},
		{ChannelEmail, true, sent, false, false},
		{ChannelEmail, false, State{Status: Sending}, false, false},
		{ChannelWhatsApp, false, sent, false, true},
		{ChannelWhatsApp, false, sent.WithReportTimeout(), true, false},
		{ChannelWebhook, false, sent, false, false},
	} {
		r := Record{Message: Message{Channel: c.channel, Test: c.test}, State: c.state}
		if r.IsFinal() != c.final || r.AwaitsReport() != c.awaited {
			t.Errorf("%v, test %v, %v: ended %v, awaited %v; want %v, %v", c.channel, c.test, c.state.Status, r.IsFinal(), r.AwaitsReport(), c.final, c.awaited)
		}
	}
}

// TestFinalIsForEver: a message is final as soon as no report can change its status, and no
// sooner; and after that, no report does.
func TestFinalIsForEver(t *testing.T) {
	const day = 24 * time.Hour
	start := time.UnixMilli(1).UTC()
	once, twice := []string{"temporary_failure", "sent"}, []string{"unknown", "sent"}
	for _, c := range []struct {
		channel  Channel
		test     bool
		status   Status
		attempts []string
		final    time.Duration // after the last attempt; -1 means never
	}{
		{ChannelArchive, false, Stored, nil, 0},
		{ChannelWebhook, false, Delivered, once, 0},
		{ChannelWebhook, false, Failed, twice, 0},
		{ChannelEmail, false, Queued, once, -1},
		{ChannelEmail, false, Sent, once, 7 * day},
		{ChannelEmail, false, Undelivered, once, 0},
		{ChannelEmail, false, Undelivered, twice, 7 * day},
		{ChannelEmail, false, Delivered, once, 0},
		{ChannelEmail, true, Delivered, once, 0},
		{ChannelWhatsApp, false, Sent, once, 30 * day},
		{ChannelWhatsApp, false, Delivered, once, 30 * day},
		{ChannelWhatsApp, false, Read, once, 0},
		{ChannelWhatsApp, false, Undelivered, once, 0},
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
			final := r.IsImmutable(now)
			if want := c.final >= 0 && after >= c.final; final != want {
				t.Errorf("%v, %v after %v, %v later: final %v, want %v", c.channel, c.status, c.attempts, after, final, want)
			}
			for _, s := range []Status{Sent, Delivered, Read, Undelivered} {
				if heard := r.MergeReport((&Report{Status: s, At: now}).State(), now); final && heard.Status != c.status {
					t.Errorf("%v: a final %v became %v", c.channel, c.status, heard.Status)
				}
			}
		}
	}
}
