package sinktest

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testGet checks that a message is visible to its own account and to operators, but not to other
// accounts. An operator's lookup passes "" as the account.
func (s *storeSuite) testGet(t *testing.T) {
	n, account, otherAccount := s.newNode(), s.newAccount(), s.newAccount()
	r, unstoredRecord := n.acceptMessage(archiveMessage(account)), n.acceptMessage(archiveMessage(account))
	r.State = s.insert(t, r)[0].State
	checkEqual(t, "record", s.get(t, account, r.ID), r)
	checkEqual(t, "record for an operator", s.get(t, "", r.ID), r)
	for _, c := range []struct {
		account string
		id      message.ID
	}{{otherAccount, r.ID}, {account, unstoredRecord.ID}, {"", unstoredRecord.ID}} {
		if _, err := s.store.Get(context.Background(), c.account, c.id); !errors.Is(err, sink.ErrNotFound) {
			t.Errorf("get %s of %q: error %v, want not found", c.id, c.account, err)
		}
	}
}

// testUnknownChannel checks that Get and List work for a message with an unknown channel, such as
// one that a newer version of Forebay has added.
func (s *storeSuite) testUnknownChannel(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	m := archiveMessage(account)
	m.Channel = message.Channel(len(message.Channels) + 1)
	r := n.acceptMessage(m)
	s.insert(t, r)
	page, err := s.store.List(t.Context(), message.Query{Account: account, Limit: 10})
	if err != nil || len(page.Records) != 1 {
		t.Fatalf("the list has %d messages, want 1; error %v", len(page.Records), err)
	}
	for _, got := range []message.Record{s.get(t, account, r.ID), page.Records[0]} {
		if got.Channel.String() != "unknown" || got.Body != m.Body || got.Status != message.Queued {
			t.Errorf("got %+v, want a queued message on the channel \"unknown\"", got)
		}
	}
}

// testListPages checks that pages are ordered newest first, without gaps or overlaps, even if many
// messages from several nodes have the same millisecond timestamp.
func (s *storeSuite) testListPages(t *testing.T) {
	account, neighbor := s.newAccount(), s.newAccount()
	nodes := []*fakeNode{s.newNode(), s.newNode(), s.newNode()}
	var records []message.Record
	for i := range 60 {
		n := nodes[i%3]
		n.clockMillis = nodes[0].clockMillis
		m := archiveMessage(account)
		m.Priority = message.Priority(i % message.NumPriorities)
		records = append(records, n.acceptMessage(m))
		if i%20 == 19 {
			nodes[0].advanceClock(time.Millisecond)
		}
		records = append(records, n.acceptMessage(archiveMessage(neighbor)))
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	want := slices.DeleteFunc(slices.Clone(records), func(r message.Record) bool { return r.Account != account })
	sortNewestFirst(want)
	for _, limit := range []int{1, 7, 30, 60, 1000} {
		var got []message.Record
		q := message.Query{Account: account, Limit: limit}
		for {
			page, err := s.store.List(context.Background(), q)
			if err != nil {
				t.Fatalf("list: %v", err)
			}
			got = append(got, page.Records...)
			if len(page.Records) > limit || !page.Next.IsZero() && len(page.Records) < limit || len(got) > len(want) {
				t.Fatalf("page of %d records, %d so far, next %v, with a limit of %d",
					len(page.Records), len(got), page.Next, limit)
			}
			if page.Next.IsZero() {
				break
			}
			q.Cursor = page.Next
		}
		checkEqual(t, "records of all pages", got, want)
	}
	page, err := s.store.List(context.Background(), message.Query{Account: account, Cursor: want[59].ID, Limit: 10})
	if err != nil || len(page.Records) != 0 || !page.Next.IsZero() {
		t.Errorf("page after the last record: got %d records, next %v, error %v, want an empty "+
			"page", len(page.Records), page.Next, err)
	}
}

// testListOldestFirst checks the ascending order for messages that span several seconds and that
// were inserted in overlapping batches, as happens when priorities are drained separately.
func (s *storeSuite) testListOldestFirst(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	var batches [3][]message.Record
	for i := range 60 {
		batches[i%7%3] = append(batches[i%7%3], n.acceptMessage(archiveMessage(account)))
		n.advanceClock(100 * time.Millisecond)
	}
	for _, batch := range batches {
		for i, res := range s.insert(t, batch...) {
			batch[i].State = res.State
		}
	}
	records := slices.Concat(batches[:]...)
	q := message.Query{Account: account, OldestFirst: true, Limit: 7}
	for range 9 {
		page := listFullPage(t, s.store, q)
		checkEqual(t, "page", page, expectedPage(records, q))
		q.Cursor = page.Next
	}
	checkEqual(t, "cursor after the last page", q.Cursor, message.ID{})
}

// testListFilters checks that each filter, individually and in combination, selects exactly the
// matching messages. Time bounds are compared without rounding to milliseconds.
func (s *storeSuite) testListFilters(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	var records []message.Record
	for i := range 48 {
		m := archiveMessage(account)
		m.Channel = message.Channels[i%2]
		m.To = []string{"", "+4915112345678", "+491511234567", "a@b.example"}[i%4]
		m.ClientRef = []string{"", "ref", "Ref"}[i%3]
		m.IsCallback = i%5 == 3
		if i%8 == 7 {
			m.IdempotencyKey = "same for all"
		}
		records = append(records, n.acceptMessage(m))
		n.advanceClock(time.Duration(i%3) * time.Millisecond)
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	from, to := records[10].AcceptedAt(), records[30].AcceptedAt()
	queries := []message.Query{{}, {Status: message.Stored}, {Status: message.Queued}, {Status: message.Duplicate},
		{Status: message.Failed}, {Channel: message.ChannelWhatsApp}, {Channel: message.ChannelWebhook},
		{To: "+491511234567"}, {To: "nobody"}, {ClientRef: "ref"}, {ClientRef: "re"},
		{ClientRef: "Ref", To: "a@b.example"},
		{AcceptedAfter: from}, {AcceptedBefore: to}, {AcceptedAfter: from, AcceptedBefore: to},
		{AcceptedAfter: from.Add(1), AcceptedBefore: to.Add(1)},
		{AcceptedAfter: from.Add(-1), AcceptedBefore: to.Add(-1)},
		{AcceptedAfter: to, AcceptedBefore: from}, {Cursor: records[20].ID},
		{Cursor: records[20].ID, AcceptedAfter: from, ClientRef: "ref"},
		{AcceptedBefore: from, Cursor: records[20].ID},
		{AcceptedBefore: to, Cursor: records[20].ID, Status: message.Stored},
		{Status: message.Queued, Channel: message.ChannelWhatsApp, To: "+4915112345678", ClientRef: "Ref",
			AcceptedAfter: from, AcceptedBefore: to},
		{Contains: "rE"}, {Contains: "B.exam"}, {Contains: "%"}, {Contains: "5678", NoCallbacks: true},
		{NoCallbacks: true}, {OnlyCallbacks: true},
		{Submitted: true}, {Submitted: true, Status: message.Queued},
		{Submitted: true, ClientRef: "ref", AcceptedAfter: from},
	}
	for _, q := range queries {
		q.Account = account
		for i, limit := range []int{1000, 3, 1000, 3} {
			q.Limit, q.OldestFirst = limit, i >= 2
			checkEqual(t, "page", listFullPage(t, s.store, q), expectedPage(records, q))
			if t.Failed() {
				t.Fatalf("query %+v", q)
			}
		}
	}
}

// testListWebhookFilters checks the filters by event type, webhook ID and host.
func (s *storeSuite) testListWebhookFilters(t *testing.T) {
	const endpointA, endpointB = "ep_aaaaaaaaaaaaaaaa", "ep_bbbbbbbbbbbbbbbb"
	n, account := s.newNode(), s.newAccount()
	names := map[message.ID]string{}
	add := func(name string, m message.Message) message.Record {
		m.Account, m.Priority, m.Body = account, message.Normal, "{}"
		if m.Channel == 0 {
			m.Channel = message.ChannelWebhook
		}
		n.advanceClock(time.Millisecond)
		r := n.acceptMessage(m)
		s.insert(t, r)
		names[r.ID] = name
		return r
	}
	event := add("event", message.Message{Type: "a.b"})
	add("delivery", message.Message{Type: "a.b", To: endpointA, EventID: event.ID})
	add("resend", message.Message{Type: "a.b", To: endpointB, ResendOf: event.ID})
	plain := add("plain", message.Message{Type: "a.bc", To: "https://shop.example/hook"})
	add("archive", message.Message{Channel: message.ChannelArchive, To: plain.To})
	for name, to := range map[string]string{
		"uppercase": "HTTP://Shop.Example.?a=b",
		"port":      "https://shop.example:8443",
		"suffix":    "https://shop.example.org/https://shop.example/",
		"subdomain": "https://www.shop.example/",
		"unicode":   "https://bücher.example/",
		"punycode":  "https://xn--bcher-kva.example/",
		"ipv6":      "https://[2001:db8:0::1]/",
	} {
		add(name, message.Message{To: to})
	}
	onHost := func(host string, endpointIDs ...string) message.Query {
		f, _ := message.ParseHostFilter(host)
		f.EndpointIDs = endpointIDs
		return message.Query{Host: f}
	}
	for _, c := range []struct {
		query message.Query
		want  string
	}{
		{message.Query{Type: "a.b"}, "delivery event resend"},
		{message.Query{Type: "a.b", To: endpointA}, "delivery"},
		{message.Query{Type: "A.B"}, ""},
		{message.Query{WebhookID: event.ID}, "delivery event resend"},
		{message.Query{WebhookID: event.ID, To: endpointB}, "resend"},
		{message.Query{WebhookID: plain.ID}, "plain"},
		{onHost("SHOP.example"), "plain port uppercase"},
		{onHost("shop.example:443", endpointA), "delivery plain"},
		{onHost("shop.example:8443"), "port"},
		{onHost("bücher.example"), "punycode unicode"},
		{onHost("[2001:db8::1]"), "ipv6"},
		{onHost("other.example", endpointA, endpointB), "delivery resend"},
	} {
		c.query.Account, c.query.Limit = account, 3
		page := listFullPage(t, s.store, c.query)
		var got []string
		for _, r := range page.Records {
			got = append(got, names[r.ID])
		}
		slices.Sort(got)
		if strings.Join(got, " ") != c.want || !page.Next.IsZero() {
			t.Errorf("query %+v: got %q and cursor %v, want %q", c.query, got, page.Next, c.want)
		}
	}
}

// listFullPage returns a full page of q.Limit records, even if the store needs several List calls
// to fill it. page.Next is set only if more records exist.
func listFullPage(t testingT, store sink.Store, q message.Query) (page message.Page) {
	t.Helper()
	for limit := q.Limit; ; {
		q.Limit = min(limit+1-len(page.Records), 1000)
		partialPage, err := store.List(context.Background(), q)
		if err != nil {
			t.Fatalf("list %+v: %v", q, err)
		}
		page.Records = append(page.Records, partialPage.Records...)
		if len(page.Records) > limit {
			return message.Page{Records: page.Records[:limit], Next: page.Records[limit-1].ID}
		}
		if partialPage.Next.IsZero() {
			return page
		}
		q.Cursor = partialPage.Next
	}
}

// testListSparseMatches checks that a few matches among many messages are found, and that a long
// search is split across several List calls.
func (s *storeSuite) testListSparseMatches(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	var records, matchingRecords []message.Record
	for i := range 9000 {
		m := archiveMessage(account)
		if i%4000 == 17 {
			m.To = "+4915112345678"
		}
		records = append(records, n.acceptMessage(m))
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
		if records[i].To != "" {
			matchingRecords = append(matchingRecords, records[i])
		}
	}
	q := message.Query{Account: account, To: "+4915112345678", Limit: 10}
	checkEqual(t, "page", listFullPage(t, s.store, q), expectedPage(matchingRecords, q))
	q.OldestFirst = true
	checkEqual(t, "page, oldest first", listFullPage(t, s.store, q), expectedPage(matchingRecords, q))
	q.To, q.Channel = "", message.ChannelEmail
	checkEqual(t, "page, oldest first", listFullPage(t, s.store, q), message.Page{})
	q.OldestFirst = false
	if firstPage, err := s.store.List(context.Background(), q); err != nil || firstPage.Next.IsZero() ||
		len(firstPage.Records) > 0 {
		t.Errorf("long search: got %d records, next %v, error %v, want an empty page with a "+
			"cursor", len(firstPage.Records), firstPage.Next, err)
	}
	checkEqual(t, "page", listFullPage(t, s.store, q), message.Page{})
}

// testDueScheduledMessageIsListedAsQueued checks that a scheduled message is listed with the status
// scheduled until the message is due, and with the status queued from then on.
func (s *storeSuite) testDueScheduledMessageIsListedAsQueued(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	due := time.UnixMilli(int64(n.clockMillis)).UTC().Add(time.Hour)
	var records []message.Record
	for i := range 12 {
		m := archiveMessage(account)
		m.Channel = message.ChannelEmail
		m.ClientRef = []string{"", "ref"}[i%2]
		r := n.acceptMessage(m)
		if i%3 > 0 {
			r.Status, r.ScheduledAt = message.Scheduled, due.Add(time.Duration(i/3-2)*time.Millisecond)
			r.NextAttemptAt, r.HoldReason = r.ScheduledAt, sink.HoldReasonScheduled
		}
		records = append(records, r)
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	seenQueuedCounts := map[int]bool{} // each distinct number of queued messages that a query returned
	for _, at := range []time.Time{{}, due.Add(-time.Hour), due.Add(-time.Millisecond), due, due.Add(time.Hour)} {
		for _, q := range []message.Query{
			{Status: message.Queued}, {Status: message.Scheduled}, {Status: message.Queued, ClientRef: "ref"}, {},
		} {
			q.Account, q.At, q.Limit = account, at, 1000
			got := listFullPage(t, s.store, q)
			checkEqual(t, "page", got, expectedPage(records, q))
			if t.Failed() {
				t.Fatalf("query %+v", q)
			}
			if q.Status == message.Queued && q.ClientRef == "" {
				seenQueuedCounts[len(got.Records)] = true
			}
		}
	}
	if len(seenQueuedCounts) < 3 {
		t.Errorf("the query times gave too few distinct numbers of queued messages: %v", seenQueuedCounts)
	}
}

func (s *storeSuite) testListPending(t *testing.T) {
	n, accounts := s.newNode(), []string{s.newAccount(), s.newAccount()}
	var records []message.Record
	for i := range 60 {
		m := archiveMessage(accounts[i%2])
		m.ClientRef = []string{"", "ref", "ref", "other", "ref"}[i%5]
		m.Priority = message.Priority(i / 2 % message.NumPriorities)
		if i%3 > 0 {
			m.Channel = message.ChannelEmail
		}
		r := n.acceptMessage(m)
		if i%3 > 0 {
			r.Destination = "email/example.org"
		}
		if i%3 == 2 {
			r.Status, r.ScheduledAt = message.Scheduled, r.AcceptedAt().Add(time.Hour)
			r.NextAttemptAt, r.HoldReason = r.ScheduledAt, sink.HoldReasonScheduled
		}
		records = append(records, r)
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	ids := func(page message.Page) (ids []message.ID) {
		for _, r := range page.Records {
			ids = append(ids, r.ID)
		}
		return append(ids, page.Next)
	}
	for _, q := range []message.Query{
		{Limit: 1000}, {ClientRef: "ref", Limit: 1000}, {ClientRef: "ref", Cursor: records[40].ID, Limit: 3},
	} {
		q.Account, q.Pending = accounts[0], true
		checkEqual(t, "IDs", ids(listFullPage(t, s.store, q)), ids(expectedPage(records, q)))
	}
}

// testListAllAccounts checks that a query that names no account returns the messages of all
// accounts. Operators make such queries.
func (s *storeSuite) testListAllAccounts(t *testing.T) {
	n, a, b := s.newNode(), s.newAccount(), s.newAccount()
	var records []message.Record
	for i := range 9 {
		m := archiveMessage([]string{a, b}[i%2])
		m.ClientRef, m.To = "seen by operators "+a, "recipient of "+a
		records = append(records, n.acceptMessage(m))
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	for _, limit := range []int{4, 9, 10} {
		for _, q := range []message.Query{
			{ClientRef: records[0].ClientRef},
			{ClientRef: records[0].ClientRef, Cursor: records[6].ID},
			{To: records[0].To, OldestFirst: true},
			{To: records[0].To, OldestFirst: true, Cursor: records[2].ID},
			{To: records[0].To, Channel: message.ChannelEmail}, // examines every message in vain
		} {
			q.Limit = limit
			checkEqual(t, "page", listFullPage(t, s.store, q), expectedPage(records, q))
		}
	}
}

// testListWithoutContent checks that, with Query.OmitContent, the listed records lack their content
// but have all other fields.
func (s *storeSuite) testListWithoutContent(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	m := whatsAppMessage(account)
	m.Subject, m.HTML, m.ClientRef, m.Metadata = "subject", "<p>hello</p>", "ref",
		[]message.MetadataPair{{Key: "k", Value: "v"}}
	m.Parts = &message.ChannelFields{
		Template: &message.Template{Name: "t", Language: "en", Parameters: []string{"p"}},
		CC:       []string{"c@example.org"},
	}
	r := n.acceptMessage(m)
	r.State = s.insert(t, r)[0].State
	r.Subject, r.Body, r.HTML, r.Parts, r.IsContentOmitted = "", "", "", nil, true
	got, err := s.store.List(context.Background(), message.Query{Account: account, Limit: 2, OmitContent: true})
	if err != nil || m.Body == "" {
		t.Fatalf("list: %v", err)
	}
	checkEqual(t, "records without content", got.Records, []message.Record{r})
}

// sortNewestFirst sorts records into the order that List uses.
func sortNewestFirst(records []message.Record) {
	slices.SortFunc(records, func(a, b message.Record) int { return bytes.Compare(b.ID[:], a.ID[:]) })
}

// expectedPage is a reference implementation of Store.List.
func expectedPage(records []message.Record, q message.Query) message.Page {
	var page message.Page
	for _, r := range records {
		at := r.AcceptedAt()
		status := r.Status
		if !q.At.IsZero() && status == message.Scheduled && !r.ScheduledAt.After(q.At) {
			status = message.Queued // a scheduled message that is due at q.At counts as queued
		}
		if q.Account != "" && r.Account != q.Account || q.Status != 0 && status != q.Status ||
			q.Channel != 0 && r.Channel != q.Channel || q.To != "" && r.To != q.To ||
			q.ClientRef != "" && r.ClientRef != q.ClientRef || q.Submitted && r.IsCallback ||
			q.NoCallbacks && r.IsCallback || q.OnlyCallbacks && !r.IsCallback ||
			q.Pending && !status.IsPending() ||
			q.Mode == message.LiveOnly && r.Test || q.Mode == message.TestOnly && !r.Test ||
			!strings.Contains(strings.ToLower(r.ClientRef+"\n"+r.To), strings.ToLower(q.Contains)) ||
			!q.AcceptedAfter.IsZero() && at.Before(q.AcceptedAfter) ||
			!q.AcceptedBefore.IsZero() && !at.Before(q.AcceptedBefore) ||
			!q.Cursor.IsZero() && !q.OldestFirst && bytes.Compare(r.ID[:], q.Cursor[:]) >= 0 ||
			q.OldestFirst && bytes.Compare(r.ID[:], q.Cursor[:]) <= 0 {
			continue
		}
		if q.OmitContent {
			r.Message = r.Message.WithoutContent()
		}
		page.Records = append(page.Records, r)
	}
	sortNewestFirst(page.Records)
	if q.OldestFirst {
		slices.Reverse(page.Records)
	}
	if len(page.Records) > q.Limit {
		page.Records, page.Next = page.Records[:q.Limit], page.Records[q.Limit-1].ID
	}
	return page
}

// testListByAnyToAddress checks that a search returns an email exactly once, wherever the address
// is in the email's To header, and that an erased email is no longer found.
func (s *storeSuite) testListByAnyToAddress(t *testing.T) {
	n, account, otherAccount := s.newNode(), s.newAccount(), s.newAccount()
	ann, bob := "ann@"+account+".example", "bob@example.org"
	variants := []message.ChannelFields{
		{To: []string{ann, bob}},
		{To: []string{bob, "Ann@" + account + ".example"}, CC: []string{ann}},
		{To: []string{}, BCC: []string{ann, bob}}, {To: []string{ann, ann}},
		{To: []string{bob, "jo" + ann}}, // the only variant that does not match
	}
	wantByAccount := map[string][]message.Record{}
	var ids []message.ID
	for i := range 4 * len(variants) {
		m := archiveMessage([]string{account, otherAccount}[i%2])
		m.Parts = &variants[i%len(variants)]
		m.Channel, m.To = message.ChannelEmail, m.Recipients()[0]
		r := n.acceptMessage(m)
		r.State = message.State{Status: message.Canceled}
		s.insert(t, r)
		stored := s.get(t, "", r.ID)
		checkEqual(t, "recipients", stored.Recipients(), m.Recipients())
		ids = append(ids, r.ID)
		if i%len(variants) < len(variants)-1 {
			wantByAccount[m.Account] = append(wantByAccount[m.Account], stored)
			wantByAccount[""] = append(wantByAccount[""], stored)
		}
	}
	listAll := func(q message.Query) (records []message.Record) {
		q.To, q.Limit = ann, 3
		for hasMore := true; hasMore; hasMore = !q.Cursor.IsZero() {
			page := listFullPage(t, s.store, q)
			records, q.Cursor = append(records, page.Records...), page.Next
		}
		return records
	}
	for account, want := range wantByAccount {
		sortNewestFirst(want)
		checkEqual(t, "newest first", listAll(message.Query{Account: account}), want)
		slices.Reverse(want)
		oldestFirst := message.Query{Account: account, OldestFirst: true}
		checkEqual(t, "oldest first", listAll(oldestFirst), want)
	}
	checkEqual(t, "matches as CC or BCC", len(listAll(message.Query{MatchCCAndBCC: true})), 0)
	if err := s.store.EraseMessages(t.Context(), ids); err != nil {
		t.Fatalf("erase: %v", err)
	}
	checkEqual(t, "matches after the erasure", len(listAll(message.Query{})), 0)
}

// testCountByClientRef checks that each selected message counts once, whatever the size of a step.
func (s *storeSuite) testCountByClientRef(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	var records []message.Record
	add := func(count int, change func(*message.Record)) {
		for range count {
			r := n.acceptMessage(archiveMessage(account))
			r.ClientRef = "sale"
			change(&r)
			records = append(records, r)
		}
	}
	at := time.Now().Add(time.Hour).Truncate(time.Second)
	scheduledFor := func(at time.Time) func(*message.Record) {
		return func(r *message.Record) {
			r.Channel, r.Status, r.ScheduledAt = message.ChannelEmail, message.Scheduled, at
		}
	}
	add(3, func(*message.Record) {})
	add(4, func(r *message.Record) { r.Test = true })
	add(1, func(r *message.Record) { r.IsCallback = true })
	add(1, func(r *message.Record) { r.ClientRef = "sale 2" })
	add(1, func(r *message.Record) { r.Account = s.newAccount() })
	add(2, scheduledFor(at))
	add(1, scheduledFor(at.Add(time.Second)))
	s.insert(t, records...)

	stored := message.CountKey{Channel: message.ChannelArchive, Status: message.Stored}
	queued := message.CountKey{Channel: message.ChannelEmail, Status: message.Queued}
	scheduled := message.CountKey{Channel: message.ChannelEmail, Status: message.Scheduled}
	for mode, want := range map[message.Mode]message.Counts{
		0:                {stored: 7, queued: 2, scheduled: 1},
		message.LiveOnly: {stored: 3, queued: 2, scheduled: 1},
		message.TestOnly: {stored: 4},
	} {
		for limit, wantSteps := range map[int]int{1: 12, 4: 3, 11: 2, 100: 1} {
			q := message.CountQuery{Account: account, ClientRef: "sale", Mode: mode, At: at, Limit: limit}
			got, steps := message.Counts{}, 0
			for ; steps == 0 || !q.After.IsZero(); steps++ {
				page, err := s.store.CountByClientRef(t.Context(), q)
				if err != nil {
					t.Fatal(err)
				}
				for key, count := range page.Counts {
					got[key] += count
				}
				q.After = page.Next
			}
			if !maps.Equal(got, want) || steps != wantSteps {
				t.Errorf("%+v: got %v in %d steps, want %v in %d", q, got, steps, want, wantSteps)
			}
		}
	}
}
