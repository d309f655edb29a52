package sinktest

import (
	"context"
	"crypto/rand"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testSuppressions checks that an account's suppression list blocks both new and pending messages
// to the listed addresses. The list must not affect other accounts. An address must be added to the
// list automatically after a hard bounce.
func (s *storeSuite) testSuppressions(t *testing.T) {
	n, account, otherAccount := s.newNode(), s.newAccount(), s.newAccount()
	ctx := context.Background()
	email := func(account, to string, priority message.Priority, cc ...string) message.Record {
		m := archiveMessage(account)
		m.Channel, m.To, m.Priority = message.ChannelEmail, to, priority
		if cc != nil {
			m.Parts = &message.ChannelFields{CC: cc}
		}
		r := n.acceptMessage(m)
		r.Destination = "email/example.org"
		return r
	}
	suppress := func(address, reason string) {
		t.Helper()
		if err := s.store.UpdateSuppressions(ctx, []message.Suppression{
			{Account: account, Address: address, Reason: reason, CreatedAt: recentTimePlusMillis(1)},
		}, 0); err != nil {
			t.Fatalf("suppress: %v", err)
		}
	}
	checkStatus := func(label string, r message.Record, want message.Status) {
		t.Helper()
		got := s.get(t, r.Account, r.ID)
		_, err := s.store.FindQueueOwner(ctx, r.ID)
		if queued := err == nil; got.Status != want || queued != want.IsPending() ||
			want == message.Suppressed && (got.Error == nil || got.FailedAt.IsZero()) {
			t.Errorf("%s: got status %v, error %+v, queued %v; want %v",
				label, got.Status, got.Error, queued, want)
		}
	}
	listReasons := func() (listedReasons []string) {
		t.Helper()
		suppressions, err := s.store.ListSuppressions(ctx, account, "", 100)
		if err != nil {
			t.Fatalf("list: %v", err)
		}
		for _, entry := range suppressions {
			listedReasons = append(listedReasons, entry.Address+" "+entry.Reason)
		}
		return listedReasons
	}

	pendingRecord, scheduled, otherAccountRecord, pendingCritical := email(account, "Ann@Example.org", message.Normal),
		email(account, "ann@example.org", message.Normal), email(otherAccount, "ann@example.org", message.Normal),
		email(account, "ann@example.org", message.Critical)
	scheduled.SendAt = time.Now().Add(time.Hour)
	s.insert(t, pendingRecord, scheduled, otherAccountRecord, pendingCritical)
	suppress("ann@example.org", message.ReasonUnsubscribe)
	checkStatus("pending message", pendingRecord, message.Suppressed)
	checkStatus("scheduled message", scheduled, message.Scheduled)
	checkStatus("another account's message", otherAccountRecord, message.Queued)
	checkStatus("critical message", pendingCritical, message.Queued)
	s.checkOnMessageFinalCalls(t, 1, pendingRecord)

	incoming, withCC, criticalRecord, unsuppressedEmail := email(account, "ann@example.org", message.Normal),
		email(account, "bob@example.org", message.Normal, "ANN@example.org"),
		email(account, "ann@example.org", message.Critical), email(account, "bob@example.org", message.Normal)
	results := s.insert(t, incoming, withCC, criticalRecord, unsuppressedEmail)
	if results[0].Outcome != sink.InsertStored || results[0].State.Status != message.Suppressed {
		t.Errorf("insert: got %+v, want a new message with the status suppressed", results[0])
	}
	checkStatus("new message", incoming, message.Suppressed)
	s.checkRecipientStatus(t, withCC, "ann@example.org", message.Suppressed)
	checkStatus("new critical message", criticalRecord, message.Queued)
	checkStatus("message to another address", unsuppressedEmail, message.Queued)

	suppress("ann@example.org", message.ReasonBounce)
	checkEqual(t, "list after a bounce", listReasons(), []string{"ann@example.org unsubscribe"})
	suppress("ann@example.org", message.ReasonManual)
	checkStatus("critical message after a manual suppression", criticalRecord, message.Suppressed)
	suppress("ann@example.org", message.ReasonComplaint)
	suppress("ann@example.org", message.ReasonBounce)
	checkEqual(t, "list after a late bounce", listReasons(), []string{"ann@example.org complaint"})
	suppress("ann@example.org", message.ReasonManual)
	// This address is already suppressed, and must keep its original reason.
	suppress("ann@example.org", message.ReasonUnsubscribe)
	checkEqual(t, "suppression list", listReasons(), []string{"ann@example.org manual"})
	suppress("ann@example.org", "")
	suppress("ann@example.org", message.ReasonBounce)
	suppress("ann@example.org", message.ReasonUnsubscribe)
	checkEqual(t, "list after an unsubscribe that follows a bounce", listReasons(),
		[]string{"ann@example.org unsubscribe"})
	suppress("ann@example.org", message.ReasonManual)

	// An address is added to the suppression list if the provider rejects the recipient or the
	// email bounces permanently, but not if the mailbox is full. The message rejectedEarlier has
	// already failed when it is inserted.
	rejectedEmail, bouncedRecord, mailboxFullRecord := email(account, "c@example.org", message.Normal),
		email(account, "d@example.org", message.Normal), email(account, "e@example.org", message.Normal)
	toBouncedAddress, rejectedEarlier := email(account, "d@example.org", message.Normal),
		email(account, "bob@example.org", message.Normal)
	rejectedEarlier.State = message.State{
		Status: message.Failed, FailedAt: recentTimePlusMillis(20),
		Error: &message.Failure{Code: "invalid_recipient", Category: "recipient"},
	}
	s.insert(t, rejectedEmail, bouncedRecord, mailboxFullRecord, toBouncedAddress, rejectedEarlier)
	rejectedEmail.State = message.State{
		Status: message.Failed, FailedAt: recentTimePlusMillis(20),
		Error: &message.Failure{Code: "invalid_recipient", Category: "recipient", ChannelCode: "550 5.1.1"},
	}
	bouncedRecord.State, mailboxFullRecord.State = sentState("d"+account), sentState("e"+account)
	s.updateStates(t, rejectedEmail, bouncedRecord, mailboxFullRecord)
	report := func(r message.Record, retryable bool) message.Report {
		return message.Report{
			Channel: message.ChannelEmail, ID: r.ID, Status: message.Undelivered, At: recentTimePlusMillis(30),
			Failure: &message.Failure{Code: message.ReasonBounce, Category: "recipient", Retryable: retryable},
		}
	}
	s.applyReports(t, report(bouncedRecord, false), report(mailboxFullRecord, true))
	checkEqual(t, "suppression list", listReasons(),
		[]string{"ann@example.org manual", "bob@example.org bounce", "c@example.org bounce", "d@example.org bounce"})
	checkStatus("pending message to the address that bounced", toBouncedAddress, message.Suppressed)
	checkStatus("pending message to the address that was rejected before the insert",
		unsuppressedEmail, message.Suppressed)
	if page, err := s.store.ListSuppressions(ctx, account, "c", 1); err != nil || len(page) != 1 ||
		page[0].Address != "c@example.org" || page[0].Account != account {
		t.Errorf("list starting at \"c\": got %+v, %v", page, err)
	}

	suppress("ann@example.org", "")
	emailAfterRemoval := email(account, "ann@example.org", message.Normal)
	s.insert(t, emailAfterRemoval)
	checkStatus("message after the address was removed", emailAfterRemoval, message.Queued)

	// A recipient of an HTTP provider can be an opaque ID, which is suppressed in any letter case.
	chatMessage := func(to string) message.Record {
		m := archiveMessage(account)
		// A recipient of an HTTP provider can be an opaque ID. The suppression list matches such
		// IDs case-insensitively.
		m.Channel, m.To = message.ChannelHTTP, to
		r := n.acceptMessage(m)
		r.Destination = "chat"
		return r
	}
	optedOut, pendingForChat, messageToFreeTextID := chatMessage("C4711"), chatMessage("C4711"),
		chatMessage("zoë's chat")
	s.insert(t, optedOut, pendingForChat, messageToFreeTextID)
	optedOut.State = message.State{Status: message.Failed, FailedAt: recentTimePlusMillis(40),
		Error: &message.Failure{Code: "opted_out", Category: "recipient", Message: message.SuppressRuleText}}
	s.updateStates(t, optedOut)
	// A webhook's invalid URL adds no entry, nor does an opt-out that the provider enforces.
	enforcedByProvider, webhook := chatMessage("C4712"), chatMessage("http://example.org/hook")
	webhook.Channel = message.ChannelWebhook
	s.insert(t, enforcedByProvider, webhook)
	enforcedByProvider.State = message.State{
		Status: message.Failed, FailedAt: recentTimePlusMillis(40),
		Error: &message.Failure{Code: "opted_out", Category: "recipient"},
	}
	webhook.State = message.State{
		Status: message.Failed, FailedAt: recentTimePlusMillis(40),
		Error: &message.Failure{Code: "invalid_recipient", Category: "recipient"},
	}
	s.updateStates(t, enforcedByProvider, webhook)
	messageToLowercaseID := chatMessage("c4711")
	s.insert(t, messageToLowercaseID)
	checkEqual(t, "suppression list", listReasons(),
		[]string{"bob@example.org bounce", "c4711 unsubscribe", "c@example.org bounce", "d@example.org bounce"})
	checkStatus("pending message to the ID that opted out", pendingForChat, message.Suppressed)
	checkStatus("new message to the ID in lowercase", messageToLowercaseID, message.Suppressed)
	checkStatus("message to a recipient that no list can hold", messageToFreeTextID, message.Queued)
}

// testSuppressionOfAnyRecipient checks that a new suppression also applies to the pending emails in
// which the address is not the first recipient. They still go to the other recipients.
func (s *storeSuite) testSuppressionOfAnyRecipient(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	const first = "first@example.org"
	withAnn := []string{first, "bob@example.org", "Ann@example.org"}
	withoutAnn := []string{first, "joann@example.org"}
	email := func(account string, parts message.ChannelFields) message.Record {
		m := archiveMessage(account)
		m.Channel, m.To, m.Parts = message.ChannelEmail, first, &parts
		r := n.acceptMessage(m)
		r.Destination = "email/example.org"
		s.insert(t, r)
		return r
	}
	recordsByStatus := map[message.Status][]message.Record{
		message.Suppressed: {
			email(account, message.ChannelFields{To: withAnn}),
			email(account, message.ChannelFields{To: withoutAnn, CC: withAnn}),
			email(account, message.ChannelFields{To: []string{}, BCC: withAnn}),
			email(account, message.ChannelFields{To: withAnn, CC: withAnn}),
		},
		message.Queued: {
			email(account, message.ChannelFields{To: withoutAnn}),
			email(s.newAccount(), message.ChannelFields{To: withAnn}),
		},
	}
	entry := message.Suppression{Account: account, Address: "ann@example.org",
		Reason: message.ReasonComplaint, CreatedAt: recentTimePlusMillis(1)}
	if err := s.store.UpdateSuppressions(t.Context(), []message.Suppression{entry}, 0); err != nil {
		t.Fatal(err)
	}
	for want, records := range recordsByStatus {
		for _, r := range records {
			s.checkRecipientStatus(t, r, entry.Address, want)
		}
	}
	s.checkOnMessageFinalCalls(t, 0, recordsByStatus[message.Suppressed]...)
}

// checkRecipientStatus checks that an email with several recipients is queued for all of them,
// except that address has the status want. Unless that is Queued, address must be a recipient.
func (s *storeSuite) checkRecipientStatus(t *testing.T, r message.Record, address string, want message.Status) {
	t.Helper()
	got, wantStatuses := map[string]message.Status{}, map[string]message.Status{}
	stored := s.get(t, r.Account, r.ID)
	for i, recipient := range stored.RecipientStates {
		got[recipient.Address] = stored.RecipientStatus(i)
	}
	for _, recipient := range r.NormalizedRecipients() {
		wantStatuses[recipient] = message.Queued
	}
	if want != message.Queued {
		wantStatuses[address] = want
	}
	checkEqual(t, "statuses of the recipients", got, wantStatuses)
}

// testSuppressionOfAnySpelling checks that a new suppression stops the pending emails in which the
// address is not written as on the suppression list, or is very long.
func (s *storeSuite) testSuppressionOfAnySpelling(t *testing.T) {
	n := s.newNode()
	for _, address := range []string{
		"ann@Bücher.example", "Änne@example.org", `"ann."@example.org`,
		"ann@" + strings.Repeat("subdomain.", 21) + "example.org",
	} {
		m := archiveMessage(s.newAccount())
		m.Channel, m.To = message.ChannelEmail, address
		asTo := n.acceptMessage(m)
		m.To, m.Parts = "bob@example.org", &message.ChannelFields{CC: []string{address}}
		asCC := n.acceptMessage(m)
		asTo.Destination, asCC.Destination = "email/example.org", "email/example.org"
		s.insert(t, asTo, asCC)
		list := []message.Suppression{{Account: m.Account, Reason: message.ReasonManual,
			Address: message.NormalizeRecipient(address), CreatedAt: recentTimePlusMillis(1)}}
		if err := s.store.UpdateSuppressions(t.Context(), list, 0); err != nil {
			t.Fatal(err)
		}
		if got := s.get(t, asTo.Account, asTo.ID).Status; got != message.Suppressed {
			t.Errorf("email to %s: got the status %v, want suppressed", address, got)
		}
		s.checkRecipientStatus(t, asCC, list[0].Address, message.Suppressed)
	}
}

// testFullSuppressionList checks the maxEntries argument of UpdateSuppressions:
//
//   - A suppression list cannot grow beyond maxEntries.
//   - A maxEntries of 0 means no limit. Forebay passes 0 when it adds entries for opt-outs and
//     provider reports.
//   - The entries of a full list can still be updated or removed.
//   - Removing an entry makes room for another.
func (s *storeSuite) testFullSuppressionList(t *testing.T) {
	ctx, account := context.Background(), s.newAccount()
	add := func(maxEntries int, want error, addresses ...string) {
		t.Helper()
		var suppressions []message.Suppression
		for _, a := range addresses {
			suppressions = append(suppressions, message.Suppression{
				Account: account, Address: a + "@example.org", Reason: message.ReasonManual,
				CreatedAt: recentTimePlusMillis(1),
			})
		}
		if err := s.store.UpdateSuppressions(ctx, suppressions, maxEntries); !errors.Is(err, want) {
			t.Errorf("add %v: %v, want %v", addresses, err, want)
		}
	}
	checkListLen := func(want int) {
		t.Helper()
		if suppressions, err := s.store.ListSuppressions(ctx, account, "", 100); err != nil ||
			len(suppressions) != want {
			t.Errorf("%d entries, %v; want %d", len(suppressions), err, want)
		}
	}
	add(3, nil, "a", "b", "c")
	add(3, message.ErrSuppressionListFull, "d")
	add(3, nil, "c")
	checkListLen(3)
	if err := s.store.UpdateSuppressions(ctx, []message.Suppression{{Account: account, Address: "a@example.org"}},
		0); err != nil {
		t.Fatal(err)
	}
	add(3, nil, "d")
	// The store must accept an empty address, which it receives when a client asks to remove an
	// invalid address.
	if err := s.store.UpdateSuppressions(ctx, []message.Suppression{{Account: account}}, 0); err != nil {
		t.Fatal(err)
	}
	add(3, message.ErrSuppressionListFull, "e", "f")
	add(0, nil, "g")
	checkListLen(4)
}

// newStop returns the entry that the reply STOP adds.
func newStop(account, phoneNumber, provider string) message.Suppression {
	return message.Suppression{Account: account, Address: phoneNumber, Scope: message.ScopeSMS,
		Provider: provider, Reason: message.ReasonUnsubscribe, CreatedAt: recentTimePlusMillis(1)}
}

// NewOptIn returns a START that has just been received, and is not a repeat.
func NewOptIn(provider, phoneNumber, account string) sink.OptIn {
	return sink.OptIn{Provider: provider, PhoneNumber: phoneNumber, Account: account,
		ReceivedAt: time.Now(), Key: rand.Text(), KeyTTL: time.Hour}
}

func (s *storeSuite) updateSuppressions(t *testing.T, entries ...message.Suppression) {
	t.Helper()
	if err := s.store.UpdateSuppressions(t.Context(), entries, 0); err != nil {
		t.Fatalf("update suppressions: %v", err)
	}
}

// testSuppressionScopes checks which pending and new messages an entry with a scope blocks. All
// messages are critical, which exempts them from the entries without a scope.
func (s *storeSuite) testSuppressionScopes(t *testing.T) {
	const ann, phone = "ann@example.org", "+4915112345678"
	n, account := s.newNode(), s.newAccount()
	ownLink := &message.ChannelFields{Headers: map[string]string{"list-unsubscribe": "<x:y>"}}
	cases := []struct {
		channel message.Channel
		to      string
		parts   *message.ChannelFields
		want    message.Status
	}{
		{message.ChannelEmail, ann, &message.ChannelFields{AddUnsubscribeLink: true}, message.Suppressed},
		{message.ChannelEmail, ann, ownLink, message.Suppressed},
		{message.ChannelEmail, ann, nil, message.Queued},
		{message.ChannelEmail, "bob@example.org", ownLink, message.Queued},
		{message.ChannelHTTP, ann, nil, message.Queued},
		{message.ChannelHTTP, phone, nil, message.Suppressed},
		{message.ChannelHTTP, phone, &message.ChannelFields{Provider: "other"}, message.Suppressed},
		{message.ChannelWhatsApp, phone, nil, message.Queued},
	}
	insertAll := func() (records []message.Record) {
		for _, c := range cases {
			r := n.acceptMessage(message.Message{Account: account, Channel: c.channel, To: c.to,
				Parts: c.parts, Priority: message.Critical, Body: "hello"})
			r.Destination = "provider"
			records = append(records, r)
		}
		s.insert(t, records...)
		return records
	}
	pending := insertAll()
	s.updateSuppressions(t, newStop(account, phone, "a"), newStop(account, phone, "b"),
		message.Suppression{Account: account, Address: phone, Reason: message.ReasonUnsubscribe},
		message.Suppression{Account: account, Address: ann, Reason: message.ReasonUnsubscribe,
			Scope: message.ScopeBulkEmail})
	for i, r := range append(pending, insertAll()...) {
		if got, c := s.get(t, account, r.ID).Status, cases[i%len(cases)]; got != c.want {
			t.Errorf("message %d: got %v, want %+v", i, got, c)
		}
	}
}

// testSuppressionListsAreSeparate checks that an account's entries block only its own messages, and
// that no other account can remove them.
func (s *storeSuite) testSuppressionListsAreSeparate(t *testing.T) {
	const ann, phone = "separate@example.org", "+4915100000002"
	n, account, neighbor := s.newNode(), s.newAccount(), s.newAccount()
	insertBoth := func(account string) []message.Record {
		records := []message.Record{
			n.acceptMessage(message.Message{Account: account, Channel: message.ChannelEmail, To: ann}),
			n.acceptMessage(message.Message{Account: account, Channel: message.ChannelHTTP, To: phone}),
		}
		for i := range records {
			records[i].Destination = "provider"
		}
		s.insert(t, records...)
		return records
	}

	pending := insertBoth(neighbor)
	s.updateSuppressions(t, newStop(account, phone, "a"),
		message.Suppression{Account: account, Address: ann, Reason: message.ReasonBounce})
	for _, r := range append(pending, insertBoth(neighbor)...) {
		checkEqual(t, "neighbor's message to "+r.To, s.get(t, neighbor, r.ID).Status, message.Queued)
	}

	s.setSuppression(t, neighbor, ann, "")
	s.setSuppression(t, neighbor, phone, "")
	for _, r := range insertBoth(account) {
		checkEqual(t, "own message to "+r.To, s.get(t, account, r.ID).Status, message.Suppressed)
	}
}

// testEntriesOfOneAddress checks that the entries of an address are listed, counted and lifted one
// by one, and removed by scope or together.
func (s *storeSuite) testEntriesOfOneAddress(t *testing.T) {
	const phone, longerPhone = "+4915100000001", "+49151000000012"
	ctx, account, neighbor := t.Context(), s.newAccount(), s.newAccount()
	// check reads the list in pages of one entry, and finds its size by filling it.
	check := func(account string, want ...string) {
		t.Helper()
		var got []string
		for cursor := ""; len(got) <= len(want); {
			page, err := s.store.ListSuppressions(ctx, account, cursor, 2)
			if err != nil {
				t.Fatal(err)
			}
			if len(page) > 0 {
				got = append(got, page[0].Cursor()+" "+page[0].Reason)
			}
			if len(page) < 2 {
				break
			}
			cursor = page[1].Cursor()
		}
		checkEqual(t, "suppression list", got, want)
		extra := []message.Suppression{newStop(account, "+4930123456", "")}
		err := s.store.UpdateSuppressions(ctx, extra, len(want))
		if !errors.Is(err, message.ErrSuppressionListFull) {
			t.Errorf("add to a full list: %v", err)
		}
		if err := s.store.UpdateSuppressions(ctx, extra, len(want)+1); err != nil {
			t.Errorf("add to a list with room for one entry: %v", err)
		}
		s.updateSuppressions(t, message.Suppression{Account: account, Address: extra[0].Address})
	}
	lift := func(provider string) {
		t.Helper()
		if err := s.store.LiftStop(ctx, NewOptIn(provider, phone, "")); err != nil {
			t.Fatal(err)
		}
	}
	fromAPI := newStop(account, phone, "")
	s.updateSuppressions(t, newStop(account, phone, "b"), newStop(account, phone, "a"), fromAPI,
		newStop(account, longerPhone, "a"), newStop(neighbor, phone, "a"), newStop(neighbor, phone, "ab"),
		message.Suppression{Account: account, Address: phone, Reason: message.ReasonUnsubscribe})
	fromAPI.Reason = message.ReasonManual
	s.updateSuppressions(t, fromAPI)
	s.updateSuppressions(t, newStop(account, phone, ""), newStop(account, phone, "a")) // no change
	check(account, phone+" unsubscribe", phone+",sms manual", phone+",sms,a unsubscribe",
		phone+",sms,b unsubscribe", longerPhone+",sms,a unsubscribe")

	accounts, err := s.store.ListSuppressionAccounts(ctx)
	if err != nil || !slices.Contains(accounts, account) || !slices.Contains(accounts, neighbor) {
		t.Errorf("accounts with a list: got %v, %v", accounts, err)
	}

	if err := s.store.LiftStop(ctx, NewOptIn("a", phone, account)); err != nil {
		t.Fatal(err)
	}
	check(account, phone+" unsubscribe", phone+",sms manual", phone+",sms,b unsubscribe",
		longerPhone+",sms,a unsubscribe")
	check(neighbor, phone+",sms,a unsubscribe", phone+",sms,ab unsubscribe")
	lift("a")
	lift("a")
	lift("unused")
	check(account, phone+" unsubscribe", phone+",sms manual", phone+",sms,b unsubscribe",
		longerPhone+",sms,a unsubscribe")
	check(neighbor, phone+",sms,ab unsubscribe")

	removeScope := func(scope message.SuppressionScope) {
		s.updateSuppressions(t,
			message.Suppression{Account: account, Address: phone, Scope: scope, OnlyScope: true})
	}
	removeScope(message.ScopeBulkEmail)
	removeScope(message.ScopeAll)
	check(account, phone+",sms manual", phone+",sms,b unsubscribe", longerPhone+",sms,a unsubscribe")
	s.setSuppression(t, account, phone, message.ReasonComplaint)
	removeScope(message.ScopeSMS)
	check(account, phone+" complaint", longerPhone+",sms,a unsubscribe")

	s.updateSuppressions(t, fromAPI, newStop(account, phone, "b"))
	s.updateSuppressions(t, message.Suppression{Account: account, Address: phone})
	lift("b")
	check(account, longerPhone+",sms,a unsubscribe")
	check(neighbor, phone+",sms,ab unsubscribe")
}

func (s *storeSuite) testStartNeverLiftsLaterStop(t *testing.T) {
	const phone = "+4915100000003"
	account, origin := s.newAccount(), time.Now().Add(-time.Hour)
	stop := func(minutes ...time.Duration) {
		entries := make([]message.Suppression, len(minutes))
		for i, minute := range minutes {
			entries[i] = newStop(account, phone, "a")
			entries[i].CreatedAt = origin.Add(minute * time.Minute)
		}
		s.updateSuppressions(t, entries...)
	}
	start := func(key string, minute time.Duration, wantEntries int) {
		t.Helper()
		optIn := NewOptIn("a", phone, "")
		optIn.Key, optIn.ReceivedAt = account+key, origin.Add(minute*time.Minute)
		liftErr := s.store.LiftStop(t.Context(), optIn)
		list, err := s.store.ListSuppressions(t.Context(), account, "", 10)
		if err = errors.Join(liftErr, err); err != nil || len(list) != wantEntries {
			t.Fatalf("after the %s START: got %v, %v; want %d entries", key, list, err, wantEntries)
		}
	}
	start("repeated", 1, 0)
	stop(2)
	start("repeated", 3, 1)
	// After an outage, nodes apply the keywords that they have received in any order.
	stop(6)
	stop(4)
	start("overtaken", 5, 1)
	start("overtaken", 7, 1)
	start("latest", 8, 0)
	stop(9, 12, 10)
	start("mid-batch", 11, 1)
	start("final", 13, 0)
}

// testListSenders checks that an account is found behind many newer messages of its own and of
// others, and no longer once its message is erased.
func (s *storeSuite) testListSenders(t *testing.T) {
	const phone = "+4915100000002"
	n := s.newNode()
	send := func(account, to, provider string, count int) message.ID {
		records := make([]message.Record, count)
		for i := range records {
			records[i] = n.acceptMessage(message.Message{Account: account, To: to,
				Channel: message.ChannelHTTP, Priority: message.Normal, Body: "hello"})
			records[i].Destination = provider
		}
		s.insert(t, records...)
		for i := range records {
			records[i].State = sentState(records[i].ID.String())
			records[i].CurrentProvider = provider
		}
		s.updateStates(t, records...)
		return records[0].ID
	}
	check := func(provider string, want ...string) {
		t.Helper()
		got, err := s.store.ListSenders(t.Context(), provider, phone)
		if err != nil {
			t.Fatal(err)
		}
		slices.Sort(got.Accounts)
		slices.Sort(want)
		checkEqual(t, "senders through "+provider, got.Accounts, want)
		checkEqual(t, "complete, although others have written to the number", got.IsComplete, false)
	}
	quiet, busy, other := s.newAccount(), s.newAccount(), s.newAccount()
	id := send(quiet, phone, "a", 1)
	send(busy, phone, "b", 1)
	send(busy, phone, "a", 1100)
	send(other, phone, "b", 1)
	send(other, phone+"1", "a", 1)
	check("a", quiet, busy)
	check("b", busy, other)
	check("c")
	if err := s.store.EraseMessages(t.Context(), []message.ID{id}); err != nil {
		t.Fatal(err)
	}
	check("a", busy)
}

// testStopOnWhatsApp checks that an entry with a provider but no scope is independent of the address's plain
// entry, and that the senders are found by their WhatsApp number.
func (s *storeSuite) testStopOnWhatsApp(t *testing.T) {
	const phone, userID = "+4915100000003", "DE.1349120865530274191"
	ctx, n, account := t.Context(), s.newNode(), s.newAccount()
	send := func(to string, priority message.Priority) message.Record {
		r := n.acceptMessage(message.Message{Account: account, To: to, Channel: message.ChannelWhatsApp,
			Priority: priority, Body: "hello"})
		r.Destination = "whatsapp"
		s.insert(t, r)
		stored, err := s.store.GetEnvelope(ctx, account, r.ID)
		checkEqual(t, "error of reading a message", err, nil)
		r.State = stored.State
		return r
	}
	checkEntries := func(want ...string) {
		t.Helper()
		found, err := s.store.FindSuppressions(ctx, []string{account, s.newAccount()}, []string{phone, phone + "1"})
		checkEqual(t, "error of finding the entries", err, nil)
		var cursors []string
		for _, entry := range found {
			cursors = append(cursors, entry.Cursor())
			page, _ := s.store.ListSuppressions(ctx, account, entry.Cursor(), 1)
			checkEqual(t, "page at "+entry.Cursor(), page, []message.Suppression{entry})
		}
		checkEqual(t, "entries", cursors, want)
	}

	for _, to := range []string{phone, userID} {
		r := send(to, message.Normal)
		r.State = sentState("7 wamid." + r.ID.String())
		s.updateStates(t, r)
		for numberID, want := range map[string][]string{"7": {account}, "77": nil} {
			senders, _ := s.store.ListSenders(ctx, numberID, message.NormalizeRecipient(to))
			checkEqual(t, "senders from "+numberID+" to "+to, senders.Accounts, want)
		}
	}

	stop := newStop(account, phone, "wa")
	stop.Scope = message.ScopeAll
	checkEqual(t, "error of STOP", s.store.UpdateSuppressions(ctx, []message.Suppression{stop}, 0), nil)
	checkEqual(t, "an offer", send(phone, message.Low).Status, message.Suppressed)
	checkEqual(t, "a login code", send(phone, message.Critical).Status, message.Queued)

	plain := []message.Suppression{{Account: account, Address: phone, Reason: message.ReasonUnsubscribe,
		CreatedAt: stop.CreatedAt}}
	checkEqual(t, "error of adding a plain entry", s.store.UpdateSuppressions(ctx, plain, 0), nil)
	checkEntries(phone, phone+",,wa")
	checkEqual(t, "error of START", s.store.LiftStop(ctx, NewOptIn("wa", phone, "")), nil)
	checkEntries(phone)
}
