package sinktest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// What providers say of messages after they were sent, and that they may never do so.

// report brings reports that must not fail.
func (s *suite) report(t tb, reports ...message.Report) {
	t.Helper()
	if err := s.store.ApplyReports(context.Background(), reports); err != nil {
		t.Fatalf("report: %v", err)
	}
}

// testReports: by the provider's id or by ours, of this channel, in any order.
func (s *suite) testReports(t *testing.T) {
	n, account := s.node(), s.account()
	var batch []message.Record
	for i := range 4 {
		r := n.accept(mail(account))
		s.insert(t, r)
		r.State = sentState(fmt.Sprint("wamid ", account, " ", i))
		batch = append(batch, r)
	}
	// One's provider id is another's in another channel.
	foreign := n.accept(mail(account))
	foreign.Channel = message.ChannelEmail
	s.insert(t, foreign)
	foreign.State = sentState(batch[0].ProviderID)
	for i, state := range s.update(t, append(slices.Clone(batch), foreign)...) {
		if i < len(batch) {
			batch[i].State = state
		}
	}
	said := func(i int, status message.Status, ms int64) message.Report {
		r := message.Report{Channel: message.ChannelWhatsApp, ProviderID: batch[i].ProviderID, Status: status, At: at(ms)}
		if status == message.Undelivered {
			r.Failure = &message.Failure{Code: "undeliverable", Category: "recipient", ChannelCode: "131026", Message: "not on WhatsApp"}
		}
		return r
	}
	byID := said(3, message.Delivered, 30)
	byID.ProviderID, byID.ID = "", batch[3].ID
	reports := []message.Report{said(0, message.Read, 40), said(1, message.Undelivered, 30), said(0, message.Delivered, 30),
		said(0, message.Read, 40), byID, {Channel: message.ChannelWhatsApp, Status: message.Delivered}, {ProviderID: batch[2].ProviderID, Status: message.Read}}
	s.report(t, reports...)
	s.report(t, reports...) // a repeat changes nothing
	for i, want := range []message.Status{message.Read, message.Undelivered, message.Sent, message.Delivered} {
		got := s.get(t, account, batch[i].ID)
		if got.Status != want {
			t.Errorf("message %d is %v, want %v", i, got.Status, want)
		}
	}
	if got := s.get(t, account, batch[0].ID); !got.DeliveredAt.Equal(at(30)) || !got.ReadAt.Equal(at(40)) || !got.SentAt.Equal(at(10)) {
		t.Errorf("times of the read one: sent %v, delivered %v, read %v", got.SentAt, got.DeliveredAt, got.ReadAt)
	}
	if got := s.get(t, account, batch[1].ID); got.Error == nil || got.Error.ChannelCode != "131026" || !got.FailedAt.Equal(at(30)) {
		t.Errorf("the undelivered one failed at %v for %+v", got.FailedAt, got.Error)
	}
	if got := s.get(t, account, foreign.ID); got.Status != message.Sent {
		t.Errorf("a report of another channel made it %v", got.Status)
	}
	s.ended(t, 1, batch[0], batch[1], batch[3], foreign) // no report follows an e-mail
	s.ended(t, 0, batch[2])
}

// testEarlyReports: what is reported before the provider's id is known is merged when that
// comes.
func (s *suite) testEarlyReports(t *testing.T) {
	n, account := s.node(), s.account()
	first, second, third := n.accept(mail(account)), n.accept(mail(account)), n.accept(mail(account))
	s.insert(t, first, second, third)
	report := func(provider string, status message.Status, ms int64) message.Report {
		return message.Report{Channel: message.ChannelWhatsApp, ProviderID: provider, Status: status, At: at(ms)}
	}
	one, two := "early 1 "+account, "early 2 "+account
	for range 2 { // and repeated
		s.report(t, report(one, message.Read, 40), report(two, message.Delivered, 30), report(one, message.Delivered, 30))
	}
	first.State, second.State = sentState(one), sentState(two)
	got := s.update(t, first, second)
	if got[0].Status != message.Read || !got[0].DeliveredAt.Equal(at(30)) {
		t.Errorf("the first came to %v, delivered %v, want read and delivered at %v", got[0].Status, got[0].DeliveredAt, at(30))
	}
	if got[1].Status != message.Delivered {
		t.Errorf("the second came to %v, want delivered", got[1].Status)
	}
	// They are used up, and harm nobody who gets the same id later.
	third.State = sentState(two)
	if got := s.update(t, third)[0]; got.Status != message.Sent {
		t.Errorf("another message with the id came to %v, want sent", got.Status)
	}
	s.ended(t, 1, first, second)
	s.ended(t, 0, third)
}

// testReportsRace: a report and the record of its sending that come at the same
// time both count, whichever is first.
func (s *suite) testReportsRace(t *testing.T) {
	n, account := s.node(), s.account()
	const messages = 24
	var batch []message.Record
	for range messages {
		batch = append(batch, n.accept(mail(account)))
	}
	s.insert(t, batch...)
	var wg sync.WaitGroup
	for i := range batch {
		known := batch[i]
		batch[i].State = sentState(fmt.Sprint("race ", account, i))
		provider := batch[i].ProviderID
		wg.Go(func() {
			if err := s.store.RecordChanges(context.Background(), []sink.Change{{Delivery: &sink.Delivery{Record: known}, State: batch[i].State}}); err != nil {
				t.Errorf("record: %v", err)
			}
		})
		wg.Go(func() {
			report := message.Report{Channel: message.ChannelWhatsApp, ProviderID: provider, Status: message.Delivered, At: at(30)}
			if err := s.store.ApplyReports(context.Background(), []message.Report{report}); err != nil {
				t.Errorf("report: %v", err)
			}
		})
	}
	wg.Wait()
	for _, r := range batch {
		if got := s.get(t, account, r.ID); got.Status != message.Delivered || len(got.Attempts) != 1 {
			t.Errorf("%s is %v with %d attempts, want delivered with 1", r.ID, got.Status, len(got.Attempts))
		}
	}
	s.ended(t, 1, batch...)
}

// testUnreported: what was sent long ago becomes final, in batches, and only that.
func (s *suite) testUnreported(t *testing.T) {
	n, account := s.node(), s.account()
	first := recent.Add(2*time.Hour - message.MaxReportWindow) // before all other tests' messages
	var batch []message.Record
	for i := range 7 {
		r := n.accept(mail(account))
		r.State = sentState(fmt.Sprint("unreported ", account, i))
		r.SentAt = first.Add(time.Duration(i) * time.Millisecond)
		batch = append(batch, r)
	}
	s.insert(t, batch...)
	s.report(t, message.Report{Channel: message.ChannelWhatsApp, ProviderID: batch[0].ProviderID, Status: message.Delivered, At: at(0)})
	var given []message.ID
	for n := 1; n > 0; {
		records, err := s.store.FinalizeUnreported(context.Background(), first.Add(5*time.Millisecond), 3)
		if err != nil {
			t.Fatalf("unreported: %v", err)
		}
		if n = len(records); n > 3 {
			t.Errorf("%d records, want 3 at most", n)
		}
		for _, r := range records {
			if r.Account != account {
				continue // of a test before this one
			}
			given = append(given, r.ID)
			equal(t, "record", s.get(t, account, r.ID), r)
			if r.Status != message.Sent || r.Error == nil || r.Error.Code != message.CodeNoReport || !r.IsFinal() {
				t.Errorf("%s is %v with %+v, want sent for good with %s", r.ID, r.Status, r.Error, message.CodeNoReport)
			}
		}
	}
	want := []message.ID{batch[1].ID, batch[2].ID, batch[3].ID, batch[4].ID}
	slices.SortFunc(given, message.ID.Compare)
	equal(t, "given up", given, want)
	tally, err := s.store.CountInRange(context.Background(), n.number, 1, n.seq)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	equal(t, "tally", tally, sink.MessageCounts{Stored: 7, Final: 5})
	s.report(t, message.Report{Channel: message.ChannelWhatsApp, ProviderID: batch[1].ProviderID, Status: message.Delivered, At: at(0)})
	if got := s.get(t, account, batch[1].ID); got.Status != message.Delivered || got.Error != nil {
		t.Errorf("a late report made it %v with %+v, want delivered", got.Status, got.Error)
	}
	s.ended(t, 1, batch[:5]...)
	s.ended(t, 0, batch[5:]...)
}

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
