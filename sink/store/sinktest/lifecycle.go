package sinktest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// updateStates writes the state of each record in batch to the store, without first reading the
// message's current state. It returns the resulting state of each message. A message that is not in
// the store gets a zero State.
func (s *storeSuite) updateStates(t testingT, batch ...message.Record) []message.State {
	t.Helper()
	changes := make([]sink.DeliveryChange, len(batch))
	for i, r := range batch {
		changes[i].State = r.State
		r.State = message.State{}
		changes[i].Delivery = &sink.Delivery{Record: r}
	}
	if err := s.store.RecordChanges(context.Background(), changes); err != nil {
		t.Fatalf("record %d states: %v", len(batch), err)
	}
	states := make([]message.State, len(batch))
	for i := range batch {
		r, err := s.store.Get(context.Background(), "", batch[i].ID)
		if err != nil && !errors.Is(err, sink.ErrNotFound) {
			t.Fatalf("get: %v", err)
		}
		states[i] = r.State
	}
	return states
}

// testUpdate checks that RecordChanges merges the new state into the stored state and leaves the
// message's content untouched. Three kinds of change must overwrite nothing: a change to an unknown
// message, a repeated change, and a change with an outdated state.
func (s *storeSuite) testUpdate(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	a, b, notInserted := n.acceptMessage(whatsAppMessage(account)), n.acceptMessage(whatsAppMessage(account)),
		n.acceptMessage(whatsAppMessage(account))
	for i, res := range s.insert(t, a, b) {
		[]*message.Record{&a, &b}[i].State = res.State
	}
	withState := func(r message.Record, state message.State) message.Record { r.State = state; return r }
	retry := message.State{Status: message.Queued, NextAttemptAt: recentTimePlusMillis(1000), HoldReason: "retry",
		Error:    &message.Failure{Code: "unavailable", Category: "provider", Retryable: true, ChannelCode: "503"},
		Attempts: []message.Attempt{{Number: 1, At: recentTimePlusMillis(1), Outcome: "transient"}}}
	want := a.State.Merge(message.State{Status: message.Sending}).Merge(retry)
	s.updateStates(t, withState(a, message.State{Status: message.Sending}))
	checkEqual(t, "states", s.updateStates(t, withState(a, retry), withState(notInserted, retry)),
		[]message.State{want, {}})
	checkEqual(t, "record", s.get(t, account, a.ID), withState(a, want))
	checkEqual(t, "untouched record", s.get(t, account, b.ID), b)

	done := sentState("wamid." + account)
	done.Attempts = append(slices.Clone(retry.Attempts), done.Attempts...)
	want = want.Merge(done)
	for range 2 {
		checkEqual(t, "states",
			s.updateStates(t, withState(a, done), withState(b, message.State{Status: message.Canceled})),
			[]message.State{want, b.Merge(message.State{Status: message.Canceled})})
	}
	checkEqual(t, "states after outdated changes",
		s.updateStates(t, withState(a, retry), withState(b, sentState("late"))),
		[]message.State{want, b.Merge(message.State{Status: message.Canceled}).Merge(sentState("late"))})
	checkEqual(t, "record", s.get(t, account, a.ID), withState(a, want))
	page, err := s.store.List(context.Background(), message.Query{Account: account, Status: message.Sent, Limit: 10})
	if err != nil {
		t.Fatalf("list: %v", err)
	}
	checkEqual(t, "page of sent messages",
		page, message.Page{Records: []message.Record{withState(a, want)}})
	counts, err := s.store.CountInSequenceRange(context.Background(), n.id, 1, 3)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	checkEqual(t, "counts", counts, sink.MessageCounts{Stored: 2, Final: 1})
}

// testErase checks that erasing a message leaves only a tombstone that holds the message's sequence
// number. No other field may remain. Erasure must not change other messages, the usage counts, or
// the counts used to verify sequence numbers.
func (s *storeSuite) testErase(t *testing.T) {
	n, account, otherAccount := s.newNode(), s.newAccount(), s.newAccount()
	var records []message.Record
	for i := range 30 {
		m := whatsAppMessage([]string{account, otherAccount}[i%2])
		m.To, m.ClientRef, m.Metadata = fmt.Sprintf("A%s%d@example.org", account[len("account-"):], i%3),
			"ref "+account, []message.MetadataPair{{Key: "k", Value: "v"}}
		if i%3 > 0 {
			m.Parts = &message.ChannelFields{CC: []string{m.To[:1] + "@example.org"}, BCC: []string{"Copy-" + m.To}}
		}
		if i%5 == 0 {
			m.IdempotencyKey = fmt.Sprint("key ", i)
		}
		records = append(records, n.acceptMessage(m))
	}
	s.insert(t, records...)
	for i := range records {
		records[i].State = sentState(fmt.Sprint("wamid.", account, i))
		if i%4 == 0 {
			records[i].State = message.State{
				Status: message.Failed, FailedAt: recentTimePlusMillis(1),
				Error: &message.Failure{Code: "c", Message: "no " + records[i].To},
			}
		}
	}
	for i, state := range s.updateStates(t, records...) {
		records[i].State = state
	}
	readUsage := func() (counts []message.UsageCount) {
		counts, err := s.store.Usage(context.Background(), message.UsageQuery{
			Account: account, From: time.Now().Add(-72 * time.Hour), To: time.Now().Add(24 * time.Hour),
		})
		if err != nil {
			t.Fatal(err)
		}
		return counts
	}
	usageBefore, to := readUsage(), records[0].To
	var ids []message.ID
	for i := range records {
		if records[i].To == to {
			ids, records[i] = append(ids, records[i].ID), records[i].Tombstone()
		}
	}
	for range 2 { // erasing is idempotent
		if err := s.store.EraseMessages(context.Background(),
			append(ids, n.acceptMessage(whatsAppMessage(account)).ID)); err != nil {
			t.Fatalf("erase: %v", err)
		}
	}
	s.applyReports(t, message.Report{
		Channel: message.ChannelWhatsApp, ProviderID: fmt.Sprint("wamid.", account, 3), Status: message.Read,
		At: recentTimePlusMillis(2),
	})
	for _, want := range records {
		checkEqual(t, "record", s.get(t, "", want.ID), want)
	}
	for _, q := range []message.Query{
		{Account: account}, {ClientRef: "ref " + account}, {To: strings.ToLower(to)},
		{To: "copy-" + records[1].To, MatchCCAndBCC: true},
		{To: "copy-" + records[2].To, MatchCCAndBCC: true, Account: otherAccount},
		{Status: message.Failed, Account: account}, {Status: message.Sent, Account: account},
	} {
		q.Limit = 1000
		page := listFullPage(t, s.store, q)
		want := slices.DeleteFunc(slices.Clone(records), func(r message.Record) bool { return !q.Matches(&r) })
		sortNewestFirst(want)
		checkEqual(t, fmt.Sprintf("records matching %+v", q), page.Records, want)
	}
	checkEqual(t, "usage", readUsage(), usageBefore)
	if missingSeqs, err := s.store.MissingSequences(context.Background(), n.id, 1, 30, 10); err != nil ||
		len(missingSeqs) > 0 {
		t.Errorf("missing: %v, %v", missingSeqs, err)
	}
	counts, err := s.store.CountInSequenceRange(context.Background(), n.id, 1, 30)
	checkEqual(t, "counts",
		counts, sink.MessageCounts{
			Stored: 30,
			Final:  uint64(len(slices.DeleteFunc(records, func(r message.Record) bool { return !r.IsFinal() }))),
		})
	if err != nil {
		t.Error(err)
	}
}

// testUsage checks that message counts are grouped by three things: the UTC day of acceptance, the
// channel and the current status.
func (s *storeSuite) testUsage(t *testing.T) {
	n, account, otherAccount := s.newNode(), s.newAccount(), s.newAccount()
	midnight := time.Now().UTC().Truncate(24 * time.Hour)
	n.clockMillis = uint64(midnight.Add(-24*time.Hour - time.Second).UnixMilli())
	var records []message.Record
	for i := range 60 {
		m := whatsAppMessage([]string{account, account, otherAccount}[i%3])
		if i%4 == 0 {
			m = archiveMessage(m.Account)
		}
		m.Test, m.IsCallback = i%7 == 0, i%5 == 2
		records = append(records, n.acceptMessage(m))
		n.advanceClock(50 * time.Millisecond)
		if i == 40 {
			n.advanceClock(23*time.Hour + 59*time.Minute + 57*time.Second)
		}
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	for _, r := range records[:10] {
		// Read the record back, to check that the store preserves IsCallback.
		checkEqual(t, "record", s.get(t, r.Account, r.ID), r)
	}
	sentRecords := slices.Clone(records[10:30])
	for i := range sentRecords {
		sentRecords[i].State = sentState("")
		if i%3 == 0 {
			sentRecords[i].State = message.State{Status: message.Failed, FailedAt: recentTimePlusMillis(1)}
		}
	}
	for i, state := range s.updateStates(t, sentRecords...) {
		records[10+i].State = state
	}
	for _, q := range []message.UsageQuery{{From: midnight.Add(-72 * time.Hour), To: midnight.Add(24 * time.Hour)},
		{From: midnight.Add(-24 * time.Hour), To: midnight},
		{From: midnight.Add(24 * time.Hour), To: midnight.Add(48 * time.Hour)}} {
		for _, q.Account = range []string{account, otherAccount, "nobody"} {
			got, err := s.store.Usage(context.Background(), q)
			if err != nil {
				t.Fatalf("usage: %v", err)
			}
			checkEqual(t, fmt.Sprintf("usage %+v", q), got, expectedUsage(records, q))
		}
	}
}

// expectedUsage is a reference implementation of Store.Usage.
func expectedUsage(records []message.Record, q message.UsageQuery) []message.UsageCount {
	counts := make(map[message.UsageCount]uint64)
	for _, r := range records {
		if at := r.AcceptedAt(); r.Account == q.Account && !r.Test && !r.IsCallback && !at.Before(q.From) &&
			at.Before(q.To) {
			counts[message.UsageCount{Day: at.Truncate(24 * time.Hour), Channel: r.Channel, Status: r.Status}]++
		}
	}
	var usageCounts []message.UsageCount
	for c, n := range counts {
		c.Count = n
		usageCounts = append(usageCounts, c)
	}
	slices.SortFunc(usageCounts, func(a, b message.UsageCount) int {
		return cmp.Or(a.Day.Compare(b.Day), cmp.Compare(a.Channel, b.Channel), cmp.Compare(a.Status, b.Status))
	})
	return usageCounts
}

// testLifecycleModel applies the same random sequence of inserts, updates and reports to the store
// and to lifecycleModel. It checks that their states agree and that no invalid status transition
// occurs.
func (s *storeSuite) testLifecycleModel(t *testing.T) {
	testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
		n, account := s.newNode(), s.newAccount()
		model := &lifecycleModel{}
		var records []message.Record
		for range 4 {
			records = append(records, n.acceptMessage(whatsAppMessage(account)))
		}
		recordGen := rapid.SampledFrom(records)
		providerIDGen := rapid.SampledFrom([]string{"", account + "p", account + "q"})
		for range rapid.IntRange(1, 12).Draw(t, "steps") {
			recordsBefore := slices.Clone(model.records)
			switch rapid.IntRange(0, 2).Draw(t, "step") {
			case 0:
				r := recordGen.Draw(t, "insert")
				got := s.insert(t, r)[0]
				want, added := model.insert(r)
				if (got.Outcome == sink.InsertStored) != added || got.State.Status != want.Status {
					t.Fatalf("insert: got outcome %v and status %v, want status %v and new %v",
						got.Outcome, got.State.Status, want.Status, added)
				}
			case 1:
				r := recordGen.Draw(t, "update")
				r.State = genState().Draw(t, "state")
				r.ProviderID = providerIDGen.Draw(t, "provider id")
				if slices.ContainsFunc(recordsBefore, func(b message.Record) bool {
					return b.ID != r.ID && b.ProviderID == r.ProviderID
				}) {
					// Another message already has this provider ID. Clear the ID, because a real
					// provider never gives two messages the same ID.
					r.ProviderID = ""
				}
				got := s.updateStates(t, r)[0]
				want := model.mergeState(r)
				got.StoredAt, want.StoredAt = time.Time{}, time.Time{}
				checkEqual(t, "update", got, want)
			case 2:
				r := message.Report{Channel: message.ChannelWhatsApp, ProviderID: providerIDGen.Draw(t, "provider id"),
					At: recentTimePlusMillis(rapid.Int64Range(1, 9).Draw(t, "at")),
					Status: rapid.SampledFrom([]message.Status{
						message.Sent, message.Delivered, message.Read, message.Undelivered,
					}).Draw(t, "status")}
				if id := recordGen.Draw(t, "reported message").ID; model.findByID(id) != nil &&
					rapid.Bool().Draw(t, "by message ID") {
					// Make the report identify the message by message ID instead of provider ID. Do
					// this only for stored messages, because a provider cannot report on a message
					// that was never stored and sent.
					r.ProviderID, r.ID = "", id
				}
				s.applyReports(t, r)
				for _, want := range model.applyReport(r) {
					got := s.get(t, account, want.ID)
					got.StoredAt, want.StoredAt = time.Time{}, time.Time{}
					checkEqual(t, "record changed by the report", got, want)
				}
			}
			for _, b := range recordsBefore {
				current := s.get(t, account, b.ID)
				// A sent message returns to the queue if its provider reports a temporary failure.
				isRequeued := b.AwaitsDeliveryReport() && current.Status == message.Queued
				if current.Status != b.Status && !b.Status.CanEventuallyBecome(current.Status) && !isRequeued {
					t.Fatalf("invalid status transition from %v to %v", b.Status, current.Status)
				}
			}
		}
		for _, want := range model.records {
			got := s.get(t, account, want.ID)
			got.StoredAt, want.StoredAt = time.Time{}, time.Time{}
			checkEqual(t, "final record", got, want)
		}
	})
}

// lifecycleModel is a reference implementation of how a store tracks message states. It also holds
// the reports that do not match any message yet.
type lifecycleModel struct {
	records      []message.Record
	earlyReports []message.Report
}

// find returns the first record for which match is true, or nil.
func (m *lifecycleModel) find(match func(*message.Record) bool) *message.Record {
	for i := range m.records {
		if match(&m.records[i]) {
			return &m.records[i]
		}
	}
	return nil
}

func (m *lifecycleModel) findByID(id message.ID) *message.Record {
	return m.find(func(r *message.Record) bool { return r.ID == id })
}

// insert adds r unless it already exists, and returns the stored record.
func (m *lifecycleModel) insert(r message.Record) (storedRecord message.Record, added bool) {
	if existingRecord := m.findByID(r.ID); existingRecord != nil {
		return *existingRecord, false
	}
	if r.Status == message.Accepted {
		r.Status = message.Queued
	}
	m.records = append(m.records, r)
	return r, true
}

// mergeState merges r's state into the stored message and returns the result, or a zero State if
// the message does not exist.
func (m *lifecycleModel) mergeState(r message.Record) message.State {
	storedRecord := m.findByID(r.ID)
	if storedRecord == nil {
		return message.State{}
	}
	storedRecord.State = storedRecord.Merge(r.State)
	m.applyEarlyReports(storedRecord)
	return storedRecord.State
}

// applyReport merges a delivery report into the message that the report refers to. If no message
// matches, the report is saved for later. The result contains the message if the message's state
// changed.
func (m *lifecycleModel) applyReport(report message.Report) (changedRecords []message.Record) {
	r := m.find(func(r *message.Record) bool { return r.Channel == report.Channel && r.ID == report.ID })
	if r == nil && report.ProviderID != "" {
		r = m.find(func(r *message.Record) bool {
			return r.Channel == report.Channel && r.ProviderID == report.ProviderID
		})
	}
	if r == nil {
		m.earlyReports = append(m.earlyReports, report)
		return nil
	}
	if mergedState := r.MergeReport(report.ToPartialState(), time.Now()); !mergedState.Equivalent(&r.State) {
		r.State = mergedState
		changedRecords = append(changedRecords, *r)
	}
	return changedRecords
}

// applyEarlyReports merges into r the delivery reports that arrived before r's provider ID was
// recorded.
func (m *lifecycleModel) applyEarlyReports(r *message.Record) {
	providerID := r.ProviderID
	if providerID == "" {
		return
	}
	slices.SortStableFunc(m.earlyReports, func(a, b message.Report) int {
		return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.Status, b.Status))
	})
	m.earlyReports = slices.DeleteFunc(m.earlyReports, func(e message.Report) bool {
		if e.Channel != r.Channel || e.ProviderID != providerID {
			return false
		}
		r.State = r.MergeReport(e.ToPartialState(), time.Now())
		return true
	})
}

// testFindByProviderID checks that a message can be found by its provider ID, but only on its own
// channel.
func (s *storeSuite) testFindByProviderID(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	r, otherRecord := n.acceptMessage(whatsAppMessage(account)), n.acceptMessage(whatsAppMessage(account))
	s.insert(t, r, otherRecord)
	providerID := strings.Repeat("long", 100) + account
	r.State, otherRecord.State = sentState(providerID), sentState(providerID+"2")
	r.State = s.updateStates(t, r, otherRecord)[0]
	r = r.Envelope()
	for c, want := range map[message.Channel][]message.Record{message.ChannelWhatsApp: {r}, message.ChannelEmail: nil} {
		got, err := s.store.FindByProviderID(t.Context(), c, "unknown ID", providerID)
		if err != nil {
			t.Fatal(err)
		}
		checkEqual(t, c.String(), got, want)
	}
}
