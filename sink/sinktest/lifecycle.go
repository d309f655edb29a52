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

	"forebay/appliance/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// update records states as somebody does who does not know how the messages stand, and
// returns what they have become; zero means the message is not there.
func (s *suite) update(t tb, batch ...message.Record) []message.State {
	t.Helper()
	changes := make([]sink.Change, len(batch))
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

// testUpdate: states are merged; what is not there is named; a repeat and an
// older state change nothing; the message itself is untouched.
func (s *suite) testUpdate(t *testing.T) {
	n, account := s.node(), s.account()
	a, b, unknown := n.accept(mail(account)), n.accept(mail(account)), n.accept(mail(account))
	for i, res := range s.insert(t, a, b) {
		[]*message.Record{&a, &b}[i].State = res.State
	}
	up := func(r message.Record, state message.State) message.Record { r.State = state; return r }
	retry := message.State{Status: message.Queued, NextAttemptAt: at(1000), HoldReason: "retry",
		Error:    &message.Failure{Code: "unavailable", Category: "provider", Retryable: true, ChannelCode: "503"},
		Attempts: []message.Attempt{{Number: 1, At: at(1), Outcome: "transient"}}}
	want := a.State.Merge(message.State{Status: message.Sending}).Merge(retry)
	s.update(t, up(a, message.State{Status: message.Sending}))
	equal(t, "states", s.update(t, up(a, retry), up(unknown, retry)), []message.State{want, {}})
	equal(t, "record", s.get(t, account, a.ID), up(a, want))
	equal(t, "record beside", s.get(t, account, b.ID), b)

	done := sentState("wamid." + account)
	done.Attempts = append(slices.Clone(retry.Attempts), done.Attempts...)
	want = want.Merge(done)
	for range 2 {
		equal(t, "states", s.update(t, up(a, done), up(b, message.State{Status: message.Canceled})),
			[]message.State{want, b.Merge(message.State{Status: message.Canceled})})
	}
	equal(t, "an older state", s.update(t, up(a, retry), up(b, sentState("late"))), []message.State{want, b.Merge(message.State{Status: message.Canceled}).Merge(sentState("late"))})
	equal(t, "record", s.get(t, account, a.ID), up(a, want))
	page, err := s.store.List(context.Background(), message.Query{Account: account, Status: message.Sent, Limit: 10})
	if err != nil {
		t.Fatalf("list: %v", err)
	}
	equal(t, "page of the sent", page, message.Page{Records: []message.Record{up(a, want)}})
	tally, err := s.store.CountInRange(context.Background(), n.number, 1, 3)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	equal(t, "tally", tally, sink.MessageCounts{Stored: 2, Final: 1})
}

// testErase: of what is erased only the number is left, whatever there was of it, and nothing else
// changes.
func (s *suite) testErase(t *testing.T) {
	n, account, other := s.node(), s.account(), s.account()
	var all []message.Record
	for i := range 30 {
		m := mail([]string{account, other}[i%2])
		m.To, m.ClientRef, m.Metadata = fmt.Sprintf("A%s%d@example.org", account[len("account-"):], i%3), "ref "+account, []message.MetadataPair{{Key: "k", Value: "v"}}
		if i%3 > 0 {
			m.Parts = &message.Parts{CC: []string{m.To[:1] + "@example.org"}, BCC: []string{"Copy-" + m.To}}
		}
		if i%5 == 0 {
			m.IdempotencyKey = fmt.Sprint("key ", i)
		}
		all = append(all, n.accept(m))
	}
	s.insert(t, all...)
	for i := range all {
		all[i].State = sentState(fmt.Sprint("wamid.", account, i))
		if i%4 == 0 {
			all[i].State = message.State{Status: message.Failed, FailedAt: at(1), Error: &message.Failure{Code: "c", Message: "no " + all[i].To}}
		}
	}
	for i, state := range s.update(t, all...) {
		all[i].State = state
	}
	usage := func() (counts []message.UsageCount) {
		counts, err := s.store.Usage(context.Background(), message.UsageQuery{Account: account, From: time.Now().Add(-72 * time.Hour), To: time.Now().Add(24 * time.Hour)})
		if err != nil {
			t.Fatal(err)
		}
		return counts
	}
	before, to := usage(), all[0].To
	var ids []message.ID
	for i := range all {
		if all[i].To == to {
			ids, all[i] = append(ids, all[i].ID), all[i].Tombstone()
		}
	}
	for range 2 { // again: nothing more
		if err := s.store.Erase(context.Background(), append(ids, n.accept(mail(account)).ID)); err != nil {
			t.Fatalf("erase: %v", err)
		}
	}
	s.report(t, message.Report{Channel: message.ChannelWhatsApp, ProviderID: fmt.Sprint("wamid.", account, 3), Status: message.Read, At: at(2)})
	for _, want := range all {
		equal(t, "record", s.get(t, "", want.ID), want)
	}
	for _, q := range []message.Query{{Account: account}, {ClientRef: "ref " + account}, {To: strings.ToLower(to)}, {To: "copy-" + all[1].To, Copied: true}, {To: "copy-" + all[2].To, Copied: true, Account: other}, {Status: message.Failed, Account: account}, {Status: message.Sent, Account: account}} {
		q.Limit = 1000
		page := wholePage(t, s.store, q)
		want := slices.DeleteFunc(slices.Clone(all), func(r message.Record) bool { return !q.Matches(&r) })
		newestFirst(want)
		equal(t, fmt.Sprintf("those that %+v selects", q), page.Records, want)
	}
	equal(t, "usage", usage(), before)
	if missing, err := s.store.MissingSequences(context.Background(), n.number, 1, 30, 10); err != nil || len(missing) > 0 {
		t.Errorf("missing: %v, %v", missing, err)
	}
	tally, err := s.store.CountInRange(context.Background(), n.number, 1, 30)
	equal(t, "tally", tally, sink.MessageCounts{Stored: 30, Final: uint64(len(slices.DeleteFunc(all, func(r message.Record) bool { return !r.IsFinal() })))})
	if err != nil {
		t.Error(err)
	}
}

// testUsage: messages count on their day (UTC), by what has become of them.
func (s *suite) testUsage(t *testing.T) {
	n, account, other := s.node(), s.account(), s.account()
	midnight := time.Now().UTC().Truncate(24 * time.Hour)
	n.ms = uint64(midnight.Add(-24*time.Hour - time.Second).UnixMilli())
	var records []message.Record
	for i := range 60 {
		m := mail([]string{account, account, other}[i%3])
		if i%4 == 0 {
			m = plain(m.Account)
		}
		m.Test, m.IsCallback = i%7 == 0, i%5 == 2
		records = append(records, n.accept(m))
		n.wait(50 * time.Millisecond)
		if i == 40 {
			n.wait(23*time.Hour + 59*time.Minute + 57*time.Second)
		}
	}
	for i, res := range s.insert(t, records...) {
		records[i].State = res.State
	}
	for _, r := range records[:10] {
		equal(t, "record", s.get(t, r.Account, r.ID), r) // also: whether it is a callback
	}
	sent := slices.Clone(records[10:30])
	for i := range sent {
		sent[i].State = sentState("")
		if i%3 == 0 {
			sent[i].State = message.State{Status: message.Failed, FailedAt: at(1)}
		}
	}
	for i, state := range s.update(t, sent...) {
		records[10+i].State = state
	}
	for _, q := range []message.UsageQuery{{From: midnight.Add(-72 * time.Hour), To: midnight.Add(24 * time.Hour)},
		{From: midnight.Add(-24 * time.Hour), To: midnight}, {From: midnight.Add(24 * time.Hour), To: midnight.Add(48 * time.Hour)}} {
		for _, q.Account = range []string{account, other, "nobody"} {
			got, err := s.store.Usage(context.Background(), q)
			if err != nil {
				t.Fatalf("usage: %v", err)
			}
			equal(t, fmt.Sprintf("usage %+v", q), got, usageOf(records, q))
		}
	}
}

// usageOf counts the obvious way.
func usageOf(records []message.Record, q message.UsageQuery) []message.UsageCount {
	counts := make(map[message.UsageCount]uint64)
	for _, r := range records {
		if at := r.AcceptedAt(); r.Account == q.Account && !r.Test && !r.IsCallback && !at.Before(q.From) && at.Before(q.To) {
			counts[message.UsageCount{Day: at.Truncate(24 * time.Hour), Channel: r.Channel, Status: r.Status}]++
		}
	}
	var list []message.UsageCount
	for c, n := range counts {
		c.Count = n
		list = append(list, c)
	}
	slices.SortFunc(list, func(a, b message.UsageCount) int {
		return cmp.Or(a.Day.Compare(b.Day), cmp.Compare(a.Channel, b.Channel), cmp.Compare(a.Status, b.Status))
	})
	return list
}

// testLifeModel drives the store and a model of it with the same updates and reports, in
// any order, and wants the same of both; and no transition that is forbidden.
func (s *suite) testLifeModel(t *testing.T) {
	rapid.Check(sim.TB(t), func(t *rapid.T) {
		n, account := s.node(), s.account()
		model := &lifeModel{}
		var all []message.Record
		for range 4 {
			all = append(all, n.accept(mail(account)))
		}
		some := rapid.SampledFrom(all)
		provider := rapid.SampledFrom([]string{"", account + "p", account + "q"})
		for range rapid.IntRange(1, 12).Draw(t, "steps") {
			before := slices.Clone(model.records)
			switch rapid.IntRange(0, 2).Draw(t, "step") {
			case 0:
				r := some.Draw(t, "insert")
				got := s.insert(t, r)[0]
				want, added := model.insert(r)
				if (got.Outcome == sink.InsertNew) != added || got.State.Status != want.Status {
					t.Fatalf("insert: %v %v, want %v, new: %v", got.Outcome, got.State.Status, want.Status, added)
				}
			case 1:
				r := some.Draw(t, "update")
				r.State = progress().Draw(t, "state")
				r.ProviderID = provider.Draw(t, "provider id")
				if slices.ContainsFunc(before, func(b message.Record) bool { return b.ID != r.ID && b.ProviderID == r.ProviderID }) {
					r.ProviderID = "" // two messages with one are no provider's doing
				}
				got := s.update(t, r)[0]
				want := model.record(r)
				got.StoredAt, want.StoredAt = time.Time{}, time.Time{}
				equal(t, "update", got, want)
			case 2:
				r := message.Report{Channel: message.ChannelWhatsApp, ProviderID: provider.Draw(t, "provider id"), At: at(rapid.Int64Range(1, 9).Draw(t, "at")),
					Status: rapid.SampledFrom([]message.Status{message.Sent, message.Delivered, message.Read, message.Undelivered}).Draw(t, "status")}
				if of := some.Draw(t, "of").ID; model.byID(of) != nil && rapid.Bool().Draw(t, "names ours") {
					r.ProviderID, r.ID = "", of // which is stored before it is sent
				}
				s.report(t, r)
				for _, w := range model.report(r) {
					g := s.get(t, account, w.ID)
					g.StoredAt, w.StoredAt = time.Time{}, time.Time{}
					equal(t, "changed", g, w)
				}
			}
			for _, b := range before {
				if now := s.get(t, account, b.ID); now.Status != b.Status && !b.Status.CanReach(now.Status) {
					t.Fatalf("%v became %v", b.Status, now.Status)
				}
			}
		}
		for _, want := range model.records {
			got := s.get(t, account, want.ID)
			got.StoredAt, want.StoredAt = time.Time{}, time.Time{}
			equal(t, "record at the end", got, want)
		}
	})
}

// lifeModel is the obvious way to keep the states of messages: a slice, and the reports of
// what is not known yet beside it.
type lifeModel struct {
	records []message.Record
	early   []message.Report
}

// find returns a message that is there, or nil.
func (m *lifeModel) find(is func(*message.Record) bool) *message.Record {
	for i := range m.records {
		if is(&m.records[i]) {
			return &m.records[i]
		}
	}
	return nil
}

func (m *lifeModel) byID(id message.ID) *message.Record {
	return m.find(func(r *message.Record) bool { return r.ID == id })
}

// insert adds a message that is not there, and returns how it stands now.
func (m *lifeModel) insert(r message.Record) (now message.Record, added bool) {
	if known := m.byID(r.ID); known != nil {
		return *known, false
	}
	if r.Status == message.Accepted {
		r.Status = message.Queued
	}
	m.records = append(m.records, r)
	return r, true
}

// record merges a state, and returns what the message's has become; zero means it is not there.
func (m *lifeModel) record(r message.Record) message.State {
	known := m.byID(r.ID)
	if known == nil {
		return message.State{}
	}
	known.State = known.Merge(r.State)
	m.hear(known)
	return known.State
}

// report merges a report or keeps it, and returns the message if that changed it.
func (m *lifeModel) report(report message.Report) (changed []message.Record) {
	r := m.find(func(r *message.Record) bool { return r.Channel == report.Channel && r.ID == report.ID })
	if r == nil && report.ProviderID != "" {
		r = m.find(func(r *message.Record) bool { return r.Channel == report.Channel && r.ProviderID == report.ProviderID })
	}
	if r == nil {
		m.early = append(m.early, report)
		return nil
	}
	if merged := r.MergeReport(report.State(), time.Now()); !merged.Equivalent(&r.State) {
		r.State = merged
		changed = append(changed, *r)
	}
	return changed
}

// hear merges the reports that came before the provider's id of a message.
func (m *lifeModel) hear(r *message.Record) {
	provider := r.ProviderID
	if provider == "" {
		return
	}
	slices.SortStableFunc(m.early, func(a, b message.Report) int { return cmp.Or(a.At.Compare(b.At), cmp.Compare(a.Status, b.Status)) })
	m.early = slices.DeleteFunc(m.early, func(e message.Report) bool {
		if e.Channel != r.Channel || e.ProviderID != provider {
			return false
		}
		r.State = r.MergeReport(e.State(), time.Now())
		return true
	})
}

// testNamed: a message is found by what its provider calls it, on its channel alone.
func (s *suite) testNamed(t *testing.T) {
	n, account := s.node(), s.account()
	r, other := n.accept(mail(account)), n.accept(mail(account))
	s.insert(t, r, other)
	name := strings.Repeat("long", 100) + account
	r.State, other.State = sentState(name), sentState(name+"2")
	r.State = s.update(t, r, other)[0]
	for c, want := range map[message.Channel][]message.Record{message.ChannelWhatsApp: {r}, message.ChannelEmail: nil} {
		got, err := s.store.FindByProviderID(t.Context(), c, "nobody's", name)
		if err != nil {
			t.Fatal(err)
		}
		equal(t, c.String(), got, want)
	}
}
