package sinktest

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// This file tests provider reports, which update a message's status after the message was sent. It
// also tests messages for which no report ever arrives.

// applyReports calls ApplyReports and fails the test on an error.
func (s *storeSuite) applyReports(t testingT, reports ...message.Report) {
	t.Helper()
	if err := s.store.ApplyReports(context.Background(), reports); err != nil {
		t.Fatalf("report: %v", err)
	}
}

// testDeliveryReportMatching checks that a delivery report is matched to a message by provider ID
// or by message ID. The report and the message must belong to the same channel. Reports can arrive
// in any order.
func (s *storeSuite) testDeliveryReportMatching(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	var batch []message.Record
	for i := range 4 {
		r := n.acceptMessage(whatsAppMessage(account))
		s.insert(t, r)
		r.State = sentState(fmt.Sprint("wamid ", account, " ", i))
		batch = append(batch, r)
	}
	// A message on another channel has the same provider ID as batch[0].
	otherChannel := n.acceptMessage(whatsAppMessage(account))
	otherChannel.Channel = message.ChannelEmail
	s.insert(t, otherChannel)
	otherChannel.State = sentState(batch[0].ProviderID)
	for i, state := range s.updateStates(t, append(slices.Clone(batch), otherChannel)...) {
		if i < len(batch) {
			batch[i].State = state
		}
	}
	newReport := func(i int, status message.Status, ms int64) message.Report {
		r := message.Report{Channel: message.ChannelWhatsApp, ProviderID: batch[i].ProviderID, Status: status,
			At: recentTimePlusMillis(ms)}
		if status == message.Undelivered {
			r.Failure = &message.Failure{
				Code: "undeliverable", Category: "recipient", ChannelCode: "131026", Message: "not on WhatsApp",
			}
		}
		return r
	}
	reportByMessageID := newReport(3, message.Delivered, 30)
	reportByMessageID.ProviderID, reportByMessageID.ID = "", batch[3].ID
	reports := []message.Report{newReport(0, message.Read, 40), newReport(1, message.Undelivered, 30),
		newReport(0, message.Delivered, 30),
		newReport(0, message.Read, 40), reportByMessageID,
		{Channel: message.ChannelWhatsApp, Status: message.Delivered},
		{ProviderID: batch[2].ProviderID, Status: message.Read}}
	// A report about a message that no longer exists must not match another by its provider ID.
	deleted := newReport(2, message.Delivered, 30)
	deleted.ID = n.acceptMessage(whatsAppMessage(account)).ID
	reports = append(reports, deleted)
	s.applyReports(t, reports...)
	s.applyReports(t, reports...) // applying the same reports again must change nothing
	for i, want := range []message.Status{message.Read, message.Undelivered, message.Sent, message.Delivered} {
		got := s.get(t, account, batch[i].ID)
		if got.Status != want {
			t.Errorf("message %d is %v, want %v", i, got.Status, want)
		}
	}
	if got := s.get(t, account, batch[0].ID); !got.DeliveredAt.Equal(recentTimePlusMillis(30)) ||
		!got.ReadAt.Equal(recentTimePlusMillis(40)) || !got.SentAt.Equal(recentTimePlusMillis(10)) {
		t.Errorf("wrong timestamps on the read message: sent %v, delivered %v, read %v",
			got.SentAt, got.DeliveredAt, got.ReadAt)
	}
	if got := s.get(t, account, batch[1].ID); got.Error == nil || got.Error.ChannelCode != "131026" ||
		!got.FailedAt.Equal(recentTimePlusMillis(30)) {
		t.Errorf("undelivered message: got FailedAt %v and error %+v", got.FailedAt, got.Error)
	}
	if got := s.get(t, account, otherChannel.ID); got.Status != message.Sent {
		t.Errorf("a report for another channel changed the status to %v", got.Status)
	}
	// The OnMessageFinal hook is also called for otherChannel. That message is an email, and for an
	// email the status "sent" is final.
	s.checkOnMessageFinalCalls(t, 1, batch[0], batch[1], batch[3], otherChannel)
	s.checkOnMessageFinalCalls(t, 0, batch[2])
}

// testReportsArrivingBeforeProviderID covers reports that arrive before a message's provider ID is
// recorded. Such reports must be merged into the message's state when the provider ID is recorded.
func (s *storeSuite) testReportsArrivingBeforeProviderID(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	firstRecord, secondRecord, thirdRecord := n.acceptMessage(whatsAppMessage(account)),
		n.acceptMessage(whatsAppMessage(account)), n.acceptMessage(whatsAppMessage(account))
	s.insert(t, firstRecord, secondRecord, thirdRecord)
	report := func(providerID string, status message.Status, ms int64) message.Report {
		return message.Report{
			Channel: message.ChannelWhatsApp, ProviderID: providerID, Status: status, At: recentTimePlusMillis(ms),
		}
	}
	firstID, secondID := "early 1 "+account, "early 2 "+account
	for range 2 { // applying the same reports twice must not change the result
		s.applyReports(t, report(firstID, message.Read, 40), report(secondID, message.Delivered, 30),
			report(firstID, message.Delivered, 30))
	}
	firstRecord.State, secondRecord.State = sentState(firstID), sentState(secondID)
	got := s.updateStates(t, firstRecord, secondRecord)
	if got[0].Status != message.Read || !got[0].DeliveredAt.Equal(recentTimePlusMillis(30)) {
		t.Errorf("first message: got %v, delivered at %v, want read and delivered at %v",
			got[0].Status, got[0].DeliveredAt, recentTimePlusMillis(30))
	}
	if got[1].Status != message.Delivered {
		t.Errorf("second message: got %v, want delivered", got[1].Status)
	}
	// A delivery report that arrived before its message was marked as sent is applied only once.
	// The report therefore does not affect a later message with the same provider ID.
	thirdRecord.State = sentState(secondID)
	if got := s.updateStates(t, thirdRecord)[0]; got.Status != message.Sent {
		t.Errorf("later message with the same provider ID: got %v, want sent", got.Status)
	}
	s.checkOnMessageFinalCalls(t, 1, firstRecord, secondRecord)
	s.checkOnMessageFinalCalls(t, 0, thirdRecord)
}

// testReportRacesWithOutcome records a delivery report and the attempt outcome "sent" concurrently.
// Both must take effect, regardless of which commits first.
func (s *storeSuite) testReportRacesWithOutcome(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	const messages = 24
	var batch []message.Record
	for range messages {
		batch = append(batch, n.acceptMessage(whatsAppMessage(account)))
	}
	s.insert(t, batch...)
	var wg sync.WaitGroup
	for i := range batch {
		recordBeforeSend := batch[i]
		batch[i].State = sentState(fmt.Sprint("race ", account, i))
		providerID := batch[i].ProviderID
		wg.Go(func() {
			if err := s.store.RecordChanges(context.Background(), []sink.DeliveryChange{
				{Delivery: &sink.Delivery{Record: recordBeforeSend}, State: batch[i].State},
			}); err != nil {
				t.Errorf("record: %v", err)
			}
		})
		wg.Go(func() {
			report := message.Report{
				Channel: message.ChannelWhatsApp, ProviderID: providerID, Status: message.Delivered,
				At: recentTimePlusMillis(30),
			}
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
	s.checkOnMessageFinalCalls(t, 1, batch...)
}

// testMessagesWithoutReportBecomeFinal tests FinalizeUnreportedMessages, which works in batches. It
// must finalize every message that was sent before the cutoff and never got a delivery report, and
// no other message.
func (s *storeSuite) testMessagesWithoutReportBecomeFinal(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	// All test cases share one store. Use an earlier send time than any other case, so that the
	// cutoff below excludes the messages of the other cases.
	firstSentAt := recentTime.Add(2*time.Hour - message.MaxDeliveryReportWait)
	var batch []message.Record
	for i := range 7 {
		r := n.acceptMessage(whatsAppMessage(account))
		r.State = sentState(fmt.Sprint("unreported ", account, i))
		r.SentAt = firstSentAt.Add(time.Duration(i) * time.Millisecond)
		batch = append(batch, r)
	}
	s.insert(t, batch...)
	s.applyReports(t, message.Report{
		Channel: message.ChannelWhatsApp, ProviderID: batch[0].ProviderID, Status: message.Delivered,
		At: recentTimePlusMillis(0),
	})
	var finalized []message.ID
	for n := 1; n > 0; {
		records, err := s.store.FinalizeUnreportedMessages(context.Background(), firstSentAt.Add(5*time.Millisecond), 3)
		if err != nil {
			t.Fatalf("unreported: %v", err)
		}
		if n = len(records); n > 3 {
			t.Errorf("%d records, want 3 at most", n)
		}
		for _, r := range records {
			if r.Account != account {
				continue // this record was left in the shared store by an earlier test case
			}
			finalized = append(finalized, r.ID)
			checkEqual(t, "record", s.get(t, account, r.ID).Envelope(), r)
			if r.Status != message.Sent || r.Error == nil || r.Error.Code != message.CodeNoDeliveryReport ||
				!r.IsFinal() {
				t.Errorf("%s is %v with %+v, want the final status sent with code %s",
					r.ID, r.Status, r.Error, message.CodeNoDeliveryReport)
			}
		}
	}
	want := []message.ID{batch[1].ID, batch[2].ID, batch[3].ID, batch[4].ID}
	slices.SortFunc(finalized, message.ID.Compare)
	checkEqual(t, "finalized messages", finalized, want)
	counts, err := s.store.CountInSequenceRange(context.Background(), n.id, 1, n.seq)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	checkEqual(t, "counts", counts, sink.MessageCounts{Stored: 7, Final: 5})
	s.applyReports(t, message.Report{
		Channel: message.ChannelWhatsApp, ProviderID: batch[1].ProviderID, Status: message.Delivered,
		At: recentTimePlusMillis(0),
	})
	if got := s.get(t, account, batch[1].ID); got.Status != message.Delivered || got.Error != nil {
		t.Errorf("after a late report: got %v with %+v, want delivered", got.Status, got.Error)
	}
	s.checkOnMessageFinalCalls(t, 1, batch[:5]...)
	s.checkOnMessageFinalCalls(t, 0, batch[5:]...)
}

// testPriceOfDeliveryIsKept applies three reports and the attempt's outcome in various orders.
func (s *storeSuite) testPriceOfDeliveryIsKept(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	want := &message.Pricing{Category: "utility", Type: "free_customer_service"}
	reports := map[rune]message.Report{
		's': {Status: message.Sent, Pricing: &message.Pricing{Billable: true, Type: "regular"}},
		'd': {Status: message.Delivered, Pricing: want},
		'r': {Status: message.Read},
	}
	for _, hasID := range []bool{false, true} {
		for _, order := range []string{"Osdr", "Osrd", "Odsr", "Ords", "sOdr", "dOsr", "rdsO"} {
			r := n.acceptMessage(whatsAppMessage(account))
			s.insert(t, r)
			r.State = sentState("wamid " + r.ID.String())
			for _, step := range order {
				report, isReport := reports[step]
				if !isReport {
					s.updateStates(t, r)
					continue
				}
				report.Channel, report.ProviderID, report.At = r.Channel, r.ProviderID, r.SentAt
				if hasID {
					report.ID = r.ID
				}
				s.applyReports(t, report)
			}
			if got := s.get(t, account, r.ID).Pricing; got == nil || *got != *want {
				t.Errorf("%s, with ID %t: got %+v, want %+v", order, hasID, got, want)
			}
		}
	}
}

// newSentWhatsApp inserts a message, and returns it with the state that its attempt will record,
// together with the report of a temporary failure.
func (q *queueSuite) newSentWhatsApp(t *testing.T, account string) (message.Record, message.Report) {
	r := q.newNode().acceptMessage(whatsAppMessage(account))
	r.Destination, r.CallbackURL = "whatsapp", "https://example.org/callbacks"
	q.insert(t, r)
	r.State = sentState("wamid " + r.ID.String())
	return r, message.Report{Channel: r.Channel, ID: r.ID, ProviderID: r.ProviderID,
		Status: message.Queued, At: recentTimePlusMillis(30),
		Failure: &message.Failure{Code: "channel_unavailable", Retryable: true, ChannelCode: "131000"}}
}

// testReportDoesNotReviveStoppedMessage runs these steps in various orders: the attempt's outcome
// (O), the report "sent" (s), the report of a temporary failure (f), and an unsubscribe (U).
func (q *queueSuite) testReportDoesNotReviveStoppedMessage(t *testing.T) {
	for _, c := range []struct {
		steps, accountPrefix string
		want                 message.Status
	}{
		{"Of", "", message.Queued},
		{"OUf", "", message.Suppressed},
		{"OUffs", "", message.Suppressed},
		{"sUfO", "", message.Suppressed},
		{"Of", deletedAccountPrefix, message.Undelivered},
		{"Offs", deletedAccountPrefix, message.Undelivered},
		{"fO", deletedAccountPrefix, message.Undelivered},
	} {
		account := c.accountPrefix + q.newAccount()
		r, failure := q.newSentWhatsApp(t, account)
		sent := failure
		sent.Status, sent.Failure, sent.At = message.Sent, nil, r.SentAt
		for _, step := range c.steps {
			switch step {
			case 'O':
				q.updateStates(t, r)
			case 's':
				q.applyReports(t, sent)
			case 'f':
				q.applyReports(t, failure)
			case 'U':
				q.setSuppression(t, account, r.To, message.ReasonUnsubscribe)
			}
		}

		got := q.get(t, account, r.ID)
		checkEqual(t, "status of "+account+" after "+c.steps, got.Status, c.want)
		q.checkFindDelivery(t, r.ID, c.want.IsPending())
		if c.want == message.Undelivered {
			checkEqual(t, "error", got.Error, failure.Failure)
		}
	}
}

// testSuppressionWhileMessageIsQueuedAgain lets each of the two transactions start while the other
// one is about to commit. The message must not slip between them.
func (q *queueSuite) testSuppressionWhileMessageIsQueuedAgain(t *testing.T) {
	for _, isReportedFirst := range []bool{true, false} {
		account := q.newAccount()
		r, failure := q.newSentWhatsApp(t, account)
		q.updateStates(t, r)
		q.newSentWhatsApp(t, account) // its callback lets runInNextTx interrupt the suppression

		first := func() { q.setSuppression(t, account, r.To, message.ReasonManual) }
		second := func() { q.applyReports(t, failure) }
		if isReportedFirst {
			first, second = second, first
		}
		var overlapping sync.WaitGroup
		q.hooks.runInNextTx(func() {
			overlapping.Go(second)
			time.Sleep(50 * time.Millisecond)
		})
		first()
		overlapping.Wait()
		checkEqual(t, "status", q.get(t, account, r.ID).Status, message.Suppressed)
	}
}
