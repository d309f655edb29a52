package sinktest

import (
	"context"
	"errors"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testSuppressions: a list stops what comes and what waits for its addresses, of its account alone,
// and learns from how messages end.
func (s *suite) testSuppressions(t *testing.T) {
	n, account, other := s.node(), s.account(), s.account()
	ctx := context.Background()
	email := func(account, to string, priority message.Priority, copies ...string) message.Record {
		m := plain(account)
		m.Channel, m.To, m.Priority = message.ChannelEmail, to, priority
		if copies != nil {
			m.Parts = &message.Parts{CC: copies}
		}
		r := n.accept(m)
		r.Destination = "email/example.org"
		return r
	}
	suppress := func(address, reason string) {
		t.Helper()
		if err := s.store.UpdateSuppressions(ctx, []message.Suppression{{Account: account, Address: address, Reason: reason, CreatedAt: at(1)}}, 0); err != nil {
			t.Fatalf("suppress: %v", err)
		}
	}
	status := func(what string, r message.Record, want message.Status) {
		t.Helper()
		got := s.get(t, r.Account, r.ID)
		_, _, err := s.store.FindDelivery(ctx, r.ID)
		if waits := err == nil; got.Status != want || waits != want.IsPending() || want == message.Suppressed && (got.Error == nil || got.FailedAt.IsZero()) {
			t.Errorf("%s is %v for %+v, in the queue %v, want %v", what, got.Status, got.Error, waits, want)
		}
	}
	reasons := func() (found []string) {
		t.Helper()
		list, err := s.store.ListSuppressions(ctx, account, "", 100)
		if err != nil {
			t.Fatalf("list: %v", err)
		}
		for _, l := range list {
			found = append(found, l.Address+" "+l.Reason)
		}
		return found
	}

	before, later, foreign, urgent := email(account, "Ann@Example.org", message.Normal), email(account, "ann@example.org", message.Normal), email(other, "ann@example.org", message.Normal), email(account, "ann@example.org", message.Critical)
	later.SendAt = time.Now().Add(time.Hour)
	s.insert(t, before, later, foreign, urgent)
	suppress("ann@example.org", message.ReasonUnsubscribe)
	status("what waited", before, message.Suppressed)
	status("what was scheduled", later, message.Suppressed)
	status("another account's", foreign, message.Queued)
	status("a critical one", urgent, message.Queued)
	s.ended(t, 1, before, later)

	after, copied, critical, free := email(account, "ann@example.org", message.Normal), email(account, "bob@example.org", message.Normal, "ANN@example.org"), email(account, "ann@example.org", message.Critical), email(account, "bob@example.org", message.Normal)
	results := s.insert(t, after, copied, critical, free)
	if results[0].Outcome != sink.InsertNew || results[0].State.Status != message.Suppressed {
		t.Errorf("the insert says %+v, want a new message that is suppressed", results[0])
	}
	status("what came after", after, message.Suppressed)
	status("what came with a copy", copied, message.Suppressed)
	status("a critical one after", critical, message.Queued)
	status("one to somebody else", free, message.Queued)

	suppress("ann@example.org", message.ReasonManual)
	status("a critical one, for a stronger reason", critical, message.Suppressed)
	suppress("ann@example.org", message.ReasonUnsubscribe) // replaces no other reason
	equal(t, "the list", reasons(), []string{"ann@example.org manual"})

	// What becomes of messages: the first is refused, the second bounces, the third passes. One was
	// refused before the store had it: that was down.
	refused, bounced, full := email(account, "c@example.org", message.Normal), email(account, "d@example.org", message.Normal), email(account, "e@example.org", message.Normal)
	next, earlier := email(account, "d@example.org", message.Normal), email(account, "bob@example.org", message.Normal)
	earlier.State = message.State{Status: message.Failed, FailedAt: at(20), Error: &message.Failure{Code: "invalid_recipient", Category: "recipient"}}
	s.insert(t, refused, bounced, full, next, earlier)
	refused.State = message.State{Status: message.Failed, FailedAt: at(20), Error: &message.Failure{Code: "invalid_recipient", Category: "recipient", ChannelCode: "550 5.1.1"}}
	bounced.State, full.State = sentState("d"+account), sentState("e"+account)
	s.update(t, refused, bounced, full)
	report := func(r message.Record, retryable bool) message.Report {
		return message.Report{Channel: message.ChannelEmail, ID: r.ID, Status: message.Undelivered, At: at(30), Failure: &message.Failure{Code: message.ReasonBounce, Category: "recipient", Retryable: retryable}}
	}
	s.report(t, report(bounced, false), report(full, true))
	equal(t, "the list", reasons(), []string{"ann@example.org manual", "bob@example.org bounce", "c@example.org bounce", "d@example.org bounce"})
	status("what waited for the one that bounced", next, message.Suppressed)
	status("what waited for the one that was refused before", free, message.Suppressed)
	if page, err := s.store.ListSuppressions(ctx, account, "c", 1); err != nil || len(page) != 1 || page[0].Address != "c@example.org" || page[0].Account != account {
		t.Errorf("from c on: %+v, %v", page, err)
	}

	suppress("ann@example.org", "")
	again := email(account, "ann@example.org", message.Normal)
	s.insert(t, again)
	status("one after the address was taken off", again, message.Queued)
}

// testFullList: a list gets no more entries than it may have, unless they come from recipients and
// providers. What is on it can be changed and removed, and that makes room.
func (s *suite) testFullList(t *testing.T) {
	ctx, account := context.Background(), s.account()
	add := func(most int, want error, addresses ...string) {
		t.Helper()
		var list []message.Suppression
		for _, a := range addresses {
			list = append(list, message.Suppression{Account: account, Address: a + "@example.org", Reason: message.ReasonManual, CreatedAt: at(1)})
		}
		if err := s.store.UpdateSuppressions(ctx, list, most); !errors.Is(err, want) {
			t.Errorf("add %v: %v, want %v", addresses, err, want)
		}
	}
	wantList := func(want int) {
		t.Helper()
		if list, err := s.store.ListSuppressions(ctx, account, "", 100); err != nil || len(list) != want {
			t.Errorf("%d entries, %v; want %d", len(list), err, want)
		}
	}
	add(3, nil, "a", "b", "c")
	add(3, message.ErrSuppressionListFull, "d")
	add(3, nil, "c")
	wantList(3)
	if err := s.store.UpdateSuppressions(ctx, []message.Suppression{{Account: account, Address: "a@example.org"}}, 0); err != nil {
		t.Fatal(err)
	}
	add(3, nil, "d")
	add(3, message.ErrSuppressionListFull, "e", "f")
	add(0, nil, "g")
	wantList(4)
}
