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
func (s *storeSuite) testSuppressions(t *testing.T) {
	n, account, other := s.newNode(), s.newAccount(), s.newAccount()
	ctx := context.Background()
	email := func(account, to string, priority message.Priority, cc ...string) message.Record {
		m := archiveMessage(account)
		m.Channel, m.To, m.Priority = message.ChannelEmail, to, priority
		if cc != nil {
			m.Parts = &message.Parts{CC: cc}
		}
		r := n.accept(m)
		r.Destination = "email/example.org"
		return r
	}
	suppress := func(address, reason string) {
		t.Helper()
		if err := s.store.UpdateSuppressions(ctx, []message.Suppression{{Account: account, Address: address, Reason: reason, CreatedAt: timeAt(1)}}, 0); err != nil {
			t.Fatalf("suppress: %v", err)
		}
	}
	checkStatus := func(label string, r message.Record, want message.Status) {
		t.Helper()
		got := s.get(t, r.Account, r.ID)
		_, _, err := s.store.FindDelivery(ctx, r.ID)
		if queued := err == nil; got.Status != want || queued != want.IsPending() || want == message.Suppressed && (got.Error == nil || got.FailedAt.IsZero()) {
			t.Errorf("%s is %v for %+v, in the queue %v, want %v", label, got.Status, got.Error, queued, want)
		}
	}
	reasons := func() (found []string) {
		t.Helper()
		list, err := s.store.ListSuppressions(ctx, account, "", 100)
		if err != nil {
			t.Fatalf("list: %v", err)
		}
		for _, entry := range list {
			found = append(found, entry.Address+" "+entry.Reason)
		}
		return found
	}

	before, later, otherAccountRecord, urgent := email(account, "Ann@Example.org", message.Normal), email(account, "ann@example.org", message.Normal), email(other, "ann@example.org", message.Normal), email(account, "ann@example.org", message.Critical)
	later.SendAt = time.Now().Add(time.Hour)
	s.insert(t, before, later, otherAccountRecord, urgent)
	suppress("ann@example.org", message.ReasonUnsubscribe)
	checkStatus("what waited", before, message.Suppressed)
	checkStatus("what was scheduled", later, message.Suppressed)
	checkStatus("another account's", otherAccountRecord, message.Queued)
	checkStatus("a critical one", urgent, message.Queued)
	s.checkFinalHookCalls(t, 1, before, later)

	after, withCC, critical, unsuppressed := email(account, "ann@example.org", message.Normal), email(account, "bob@example.org", message.Normal, "ANN@example.org"), email(account, "ann@example.org", message.Critical), email(account, "bob@example.org", message.Normal)
	results := s.insert(t, after, withCC, critical, unsuppressed)
	if results[0].Outcome != sink.InsertNew || results[0].State.Status != message.Suppressed {
		t.Errorf("the insert says %+v, want a new message that is suppressed", results[0])
	}
	checkStatus("what came after", after, message.Suppressed)
	checkStatus("what came with a copy", withCC, message.Suppressed)
	checkStatus("a critical one after", critical, message.Queued)
	checkStatus("one to somebody else", unsuppressed, message.Queued)

	suppress("ann@example.org", message.ReasonManual)
	checkStatus("a critical one, for a stronger reason", critical, message.Suppressed)
	suppress("ann@example.org", message.ReasonUnsubscribe) // replaces no other reason
	checkEqual(t, "the list", reasons(), []string{"ann@example.org manual"})

	// What becomes of messages: the first is refused, the second bounces, the third passes. One was
	// refused before the store had it: that was down.
	rejected, bounced, mailboxFull := email(account, "c@example.org", message.Normal), email(account, "d@example.org", message.Normal), email(account, "e@example.org", message.Normal)
	next, earlier := email(account, "d@example.org", message.Normal), email(account, "bob@example.org", message.Normal)
	earlier.State = message.State{Status: message.Failed, FailedAt: timeAt(20), Error: &message.Failure{Code: "invalid_recipient", Category: "recipient"}}
	s.insert(t, rejected, bounced, mailboxFull, next, earlier)
	rejected.State = message.State{Status: message.Failed, FailedAt: timeAt(20), Error: &message.Failure{Code: "invalid_recipient", Category: "recipient", ChannelCode: "550 5.1.1"}}
	bounced.State, mailboxFull.State = sentState("d"+account), sentState("e"+account)
	s.updateStates(t, rejected, bounced, mailboxFull)
	report := func(r message.Record, retryable bool) message.Report {
		return message.Report{Channel: message.ChannelEmail, ID: r.ID, Status: message.Undelivered, At: timeAt(30), Failure: &message.Failure{Code: message.ReasonBounce, Category: "recipient", Retryable: retryable}}
	}
	s.applyReports(t, report(bounced, false), report(mailboxFull, true))
	checkEqual(t, "the list", reasons(), []string{"ann@example.org manual", "bob@example.org bounce", "c@example.org bounce", "d@example.org bounce"})
	checkStatus("what waited for the one that bounced", next, message.Suppressed)
	checkStatus("what waited for the one that was refused before", unsuppressed, message.Suppressed)
	if page, err := s.store.ListSuppressions(ctx, account, "c", 1); err != nil || len(page) != 1 || page[0].Address != "c@example.org" || page[0].Account != account {
		t.Errorf("from c on: %+v, %v", page, err)
	}

	suppress("ann@example.org", "")
	afterRemoval := email(account, "ann@example.org", message.Normal)
	s.insert(t, afterRemoval)
	checkStatus("one after the address was taken off", afterRemoval, message.Queued)
}

// testFullSuppressionList: a list gets no more entries than it may have, unless they come from recipients and
// providers. What is on it can be changed and removed, and that makes room.
func (s *storeSuite) testFullSuppressionList(t *testing.T) {
	ctx, account := context.Background(), s.newAccount()
	add := func(maxEntries int, want error, addresses ...string) {
		t.Helper()
		var list []message.Suppression
		for _, a := range addresses {
			list = append(list, message.Suppression{Account: account, Address: a + "@example.org", Reason: message.ReasonManual, CreatedAt: timeAt(1)})
		}
		if err := s.store.UpdateSuppressions(ctx, list, maxEntries); !errors.Is(err, want) {
			t.Errorf("add %v: %v, want %v", addresses, err, want)
		}
	}
	checkListLen := func(want int) {
		t.Helper()
		if list, err := s.store.ListSuppressions(ctx, account, "", 100); err != nil || len(list) != want {
			t.Errorf("%d entries, %v; want %d", len(list), err, want)
		}
	}
	add(3, nil, "a", "b", "c")
	add(3, message.ErrSuppressionListFull, "d")
	add(3, nil, "c")
	checkListLen(3)
	if err := s.store.UpdateSuppressions(ctx, []message.Suppression{{Account: account, Address: "a@example.org"}}, 0); err != nil {
		t.Fatal(err)
	}
	add(3, nil, "d")
	add(3, message.ErrSuppressionListFull, "e", "f")
	add(0, nil, "g")
	checkListLen(4)
}
