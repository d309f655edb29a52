package sinktest

import (
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

func (s *storeSuite) stopPositions(t *testing.T) sink.StopPositions {
	t.Helper()
	positions, err := s.store.StopPositions(t.Context())
	if err != nil {
		t.Fatalf("read stop positions: %v", err)
	}
	return positions
}

// follow applies the steps at the store's position, and checks that the position moves.
func (s *storeSuite) follow(t *testing.T, steps ...sink.ListStep) {
	t.Helper()
	want := s.stopPositions(t)
	if err := s.store.AdvanceLists(t.Context(), want.Lists, want.Lists+10, steps); err != nil {
		t.Fatalf("advance lists: %v", err)
	}
	want.Lists += 10
	checkEqual(t, "stop positions", s.stopPositions(t), want)
}

// checkList checks an account's entries, given as cursor and reason, and the store's count of them.
func (s *storeSuite) checkList(t *testing.T, account string, want ...string) {
	t.Helper()
	entries, err := s.store.ListSuppressions(t.Context(), account, "", 5000)
	if err != nil {
		t.Fatalf("list suppressions: %v", err)
	}
	var got []string
	for _, entry := range entries {
		got = append(got, entry.Cursor()+" "+entry.Reason)
	}
	checkEqual(t, "suppression list", got, want)

	if count, err := s.store.CountSuppressions(t.Context(), account); err != nil || count != len(want) {
		t.Errorf("got a count of %d, %v; want %d", count, err, len(want))
	}
}

func advanceLists(ctx context.Context, store sink.Store, steps ...sink.ListStep) error {
	from, err := store.StopPositions(ctx)
	if err != nil {
		return err
	}
	return store.AdvanceLists(ctx, from.Lists, from.Lists+1, steps)
}

func entryStep(entries ...message.Suppression) sink.ListStep { return sink.ListStep{Entries: entries} }

// changeStep adds an entry, or removes the address if reason is empty.
func changeStep(account, address, reason string) sink.ListStep {
	return entryStep(message.Suppression{
		Account: account, Address: address, Reason: reason, CreatedAt: recentTimePlusMillis(1)})
}

func startStep(provider, phoneNumber, account string) sink.ListStep {
	return sink.ListStep{OptIn: new(NewOptIn(provider, phoneNumber, account))}
}

// testStopPositionsAreCompareAndSet needs a store that has followed no stop.
func (s *storeSuite) testStopPositionsAreCompareAndSet(t *testing.T) {
	ctx, account, initial := t.Context(), s.newAccount(), s.stopPositions(t)
	checkEqual(t, "server", initial.ServerID, s.store.Health().ServerID)
	check := func(err error, lists, messages uint64) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		checkEqual(t, "stop positions", s.stopPositions(t),
			sink.StopPositions{Lists: lists, Messages: messages, ServerID: initial.ServerID})
	}
	add := func(from, to uint64, address string) error {
		steps := []sink.ListStep{changeStep(account, address, message.ReasonManual)}
		return s.store.AdvanceLists(ctx, from, to, steps)
	}

	s.checkList(t, account)
	check(add(3, 9, "ahead"), 0, 0)
	check(s.store.AdvanceMessages(ctx, sink.StopPositions{Messages: 3, ServerID: initial.ServerID}, 9), 0, 0)
	check(s.store.AdvanceMessages(ctx, sink.StopPositions{ServerID: "other"}, 9), 0, 0)
	check(add(0, 5, "first"), 5, 0)
	check(add(0, 9, "behind"), 5, 0)
	check(add(6, 9, "ahead"), 5, 0)
	check(s.store.AdvanceMessages(ctx, initial, 4), 5, 4)
	check(s.store.AdvanceMessages(ctx, initial, 9), 5, 4)
	check(s.store.AdvanceLists(ctx, 5, 7, nil), 7, 4)
	s.checkList(t, account, "first manual")

	var wg sync.WaitGroup
	for to := range uint64(4) {
		wg.Go(func() {
			if err := add(7, 10+to, fmt.Sprint("racer", 10+to)); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	s.checkList(t, account, "first manual", fmt.Sprintf("racer%d manual", s.stopPositions(t).Lists))
}

func (s *storeSuite) testListStepsApplyInOrder(t *testing.T) {
	const lifted, renewed, owned = "+4915100000011", "+4915100000012", "+4915100000013"
	a, b := s.newAccount(), s.newAccount()
	s.follow(t,
		changeStep(a, "removed", message.ReasonManual), changeStep(a, "added", ""),
		changeStep(a, "removed", ""), changeStep(a, "added", message.ReasonManual),
		changeStep(b, "changed", message.ReasonManual), changeStep(b, "changed", message.ReasonComplaint),
		changeStep(b, "changed", message.ReasonBounce), sink.ListStep{},
		entryStep(newStop(a, lifted, "p"), newStop(b, lifted, "p")), startStep("p", lifted, ""),
		startStep("p", renewed, ""), entryStep(newStop(a, renewed, "p")),
		entryStep(newStop(a, owned, "p"), newStop(b, owned, "p")), startStep("p", owned, a))

	s.checkList(t, a, renewed+",sms,p unsubscribe", "added manual")
	s.checkList(t, b, owned+",sms,p unsubscribe", "changed complaint")
}

// testRepeatedStartLiftsNothing tells a provider's repeat of a START from a replay of the journal.
func (s *storeSuite) testRepeatedStartLiftsNothing(t *testing.T) {
	const phone = "+4915100000014"
	account := s.newAccount()
	stop, start := entryStep(newStop(account, phone, "p")), startStep("p", phone, "")
	for range 2 {
		s.follow(t, stop, start)
		s.checkList(t, account)
	}

	repeat := *start.OptIn
	repeat.ReceivedAt = repeat.ReceivedAt.Add(time.Minute)
	s.follow(t, stop, sink.ListStep{OptIn: &repeat})
	if err := s.store.LiftStop(t.Context(), repeat); err != nil {
		t.Fatal(err)
	}
	s.checkList(t, account, phone+",sms,p unsubscribe")
}

func (s *storeSuite) testReplayedEntriesChangeNothing(t *testing.T) {
	account := s.newAccount()
	entries := []message.Suppression{newStop(account, "+4915100000015", "p")}
	for _, reason := range message.SuppressionReasons {
		entries = append(entries, changeStep(account, reason, reason).Entries...)
	}
	s.updateSuppressions(t, entries...)
	before, err := s.store.ListSuppressions(t.Context(), account, "", 10)
	if err != nil || len(before) != len(entries) {
		t.Fatalf("got %v, %v; want %d entries", before, err, len(entries))
	}

	s.follow(t, entryStep(entries...), entryStep(entries...))

	after, _ := s.store.ListSuppressions(t.Context(), account, "", 10)
	checkEqual(t, "entries after a replay", after, before)
	var want []string
	for _, entry := range before {
		want = append(want, entry.Cursor()+" "+entry.Reason)
	}
	s.checkList(t, account, want...)
}

// testLargestAdvanceIsAtomic reads the list while the steps are applied. The first and the last step
// add to it, so that a reader must see both entries or neither.
func (s *storeSuite) testLargestAdvanceIsAtomic(t *testing.T) {
	watched, other := s.newAccount(), s.newAccount()
	steps := []sink.ListStep{changeStep(watched, "first", message.ReasonManual)}
	var want []string
	for i := range 1998 {
		stop := newStop(other, fmt.Sprintf("+49152%08d", i), "p")
		steps, want = append(steps, entryStep(stop)), append(want, stop.Cursor()+" unsubscribe")
	}
	steps = append(steps, changeStep(watched, "last", message.ReasonManual))

	var wg sync.WaitGroup
	wg.Go(func() {
		for range 50 {
			entries, err := s.store.ListSuppressions(t.Context(), watched, "", 10)
			if err != nil || len(entries) == 1 {
				t.Errorf("during the advance: got %v, %v", entries, err)
			}
		}
	})
	s.follow(t, steps...)
	wg.Wait()

	s.checkList(t, watched, "first manual", "last manual")
	s.checkList(t, other, want...)
}

func (s *storeSuite) testUnstorableStepIsSkipped(t *testing.T) {
	const phone = "+4915100000016"
	account := s.newAccount()
	var huge strings.Builder // of random text, which no index can compress
	for huge.Len() < 70_000 {
		huge.WriteString(rand.Text())
	}
	badStart := startStep("p", phone, "")
	badStart.OptIn.Key = huge.String()

	s.follow(t, entryStep(newStop(account, phone, "p")), badStart,
		changeStep(account, "removed", message.ReasonManual),
		entryStep(newStop(account, "nul\x00", ""), newStop(account, "kept", ""), newStop(account, huge.String(), "")),
		entryStep(newStop(account, phone, "\xff")), changeStep("nul\x00", "any", ""),
		changeStep(account, "removed", ""))

	s.checkList(t, account, phone+",sms,p unsubscribe", "kept,sms unsubscribe")
	if err := s.store.SuppressPending(t.Context(), account, []string{"nul\x00", huge.String()}); err != nil {
		t.Errorf("suppress the messages to the skipped addresses: %v", err)
	}
}

func (s *storeSuite) testSuppressPendingUsesResultingList(t *testing.T) {
	const stopped, restarted, unnamed = "+4915100000017", "+4915100000018", "+4915100000019"
	n, account, neighbor := s.newNode(), s.newAccount(), s.newAccount()
	sms := func(account, to string, delay time.Duration) message.Record {
		r := n.acceptMessage(message.Message{Account: account, To: to, Channel: message.ChannelHTTP,
			Priority: message.Normal, Body: "hello"})
		r.Destination = "p"
		if delay > 0 {
			r.SendAt = r.AcceptedAt().Add(delay)
		}
		return r
	}
	records := []message.Record{sms(account, stopped, 0), sms(account, stopped, 24*time.Hour),
		sms(account, restarted, 0), sms(account, unnamed, 0), sms(neighbor, stopped, 0)}
	s.insert(t, records...)
	checkStatuses := func(want ...message.Status) {
		t.Helper()
		for i, r := range records {
			checkEqual(t, fmt.Sprint("status of message ", i), s.get(t, r.Account, r.ID).Status, want[i])
		}
	}

	s.follow(t, entryStep(newStop(account, stopped, "p"), newStop(account, restarted, "p"),
		newStop(account, unnamed, "p"), newStop(neighbor, stopped, "p")), startStep("p", restarted, ""))
	checkStatuses(message.Queued, message.Scheduled, message.Queued, message.Queued, message.Queued)

	for _, addresses := range [][]string{nil, {stopped, restarted, stopped}, {stopped}} {
		if err := s.store.SuppressPending(t.Context(), account, addresses); err != nil {
			t.Fatal(err)
		}
	}
	checkStatuses(message.Suppressed, message.Scheduled, message.Queued, message.Queued, message.Queued)
	s.checkOnMessageFinalCalls(t, 1, records[0])
}
