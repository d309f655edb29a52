package stops

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/httpapi/admin"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
	"forebay/raftstate/stop"
	"forebay/sink"
	"forebay/sink/store/embedded"
	"forebay/sink/store/sinktest"
	"forebay/wal/compat"
	"forebay/wal/message"
)

const (
	phone           = "+4915112345678"
	maxSuppressions = 1000 // of the plan
)

// testStore is an embedded store that can be down, slow, or replaced by an empty one.
type testStore struct {
	sink.Store
	isDown     atomic.Bool
	writeDelay atomic.Int64
	serverID   string
}

func (s *testStore) Health() sink.Health {
	return sink.Health{Up: !s.isDown.Load(), ServerID: s.serverID}
}

func (s *testStore) do(query func() error) error {
	if s.isDown.Load() {
		return &sink.UnavailableError{Err: errors.New("down")}
	}
	return query()
}

func (s *testStore) write(query func() error) error {
	time.Sleep(time.Duration(s.writeDelay.Load()))
	return s.do(query)
}

func (s *testStore) StopPositions(ctx context.Context) (p sink.StopPositions, err error) {
	err = s.do(func() error { p, err = s.Store.StopPositions(ctx); return err })
	p.ServerID = s.serverID
	return p, err
}

func (s *testStore) AdvanceMessages(ctx context.Context, from sink.StopPositions, to uint64) error {
	from.ServerID = ""
	return s.write(func() error { return s.Store.AdvanceMessages(ctx, from, to) })
}

func (s *testStore) AdvanceLists(ctx context.Context, from, to uint64, steps []sink.ListStep) error {
	return s.write(func() error { return s.Store.AdvanceLists(ctx, from, to, steps) })
}

func (s *testStore) UpdateSuppressions(ctx context.Context, entries []message.Suppression, limit int) error {
	return s.write(func() error { return s.Store.UpdateSuppressions(ctx, entries, limit) })
}

func (s *testStore) LiftStop(ctx context.Context, optIn sink.OptIn) error {
	return s.write(func() error { return s.Store.LiftStop(ctx, optIn) })
}

func (s *testStore) ListSenders(ctx context.Context, provider, number string) (senders sink.Senders, err error) {
	err = s.do(func() error { senders, err = s.Store.ListSenders(ctx, provider, number); return err })
	return senders, err
}

func (s *testStore) CountSuppressions(ctx context.Context, account string) (count int, err error) {
	err = s.do(func() error { count, err = s.Store.CountSuppressions(ctx, account); return err })
	return count, err
}

// fixture is a node with the accounts ann and eve. It lets every account use the providers whose
// names it contains, such as "a" and "b" for the account "ab".
type fixture struct {
	*Service
	t              *testing.T
	store          *testStore
	hasJournal     bool
	waitingReports message.ReportCounts

	mu       sync.Mutex
	lastID   message.ID
	seq      uint64
	swept    []string // the accounts of the cancellations that have been finished
	sweepErr map[string]error
}

func (*fixture) CanSendThrough(account, provider string) bool {
	return strings.Contains(account, provider)
}
func (*fixture) CachedMessagesTo(string) []message.Record { return nil }
func (*fixture) Members() []roster.Member                 { return nil }

func (*fixture) Call(context.Context, uint16, []byte) ([]byte, error) {
	return nil, errors.ErrUnsupported
}

func (f *fixture) LastAcceptedID() message.ID { return f.lastID }

func (f *fixture) CountReports() message.ReportCounts { return f.waitingReports }

func (f *fixture) CanSendFromNumber(string, string) bool { return false }

func (f *fixture) ProviderOptOut(*message.Record) message.Suppression { return message.Suppression{} }

func (f *fixture) ProvidersBefore(*message.Record) []string { return nil }

func (f *fixture) FinishErasure(ctx context.Context, s *stop.Stop) error {
	return f.FinishCancellation(ctx, s)
}

func (f *fixture) FinishCancellation(_ context.Context, s *stop.Stop) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.sweepErr[s.Account] == nil {
		f.swept = append(f.swept, s.Account)
	}
	return f.sweepErr[s.Account]
}

// newFixture returns a node whose upgrade is finalized only if hasJournal is set.
func newFixture(t *testing.T, hasJournal bool) *fixture {
	supported := compat.Supported()
	if !hasJournal {
		supported.Newest = compat.V4
	}
	format := compat.NewTracker(supported)
	plan := account.Plan{RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1}
	cluster := rafttest.Start(t, raftstate.RateLimitSettings{Window: account.Duration(time.Minute),
		Plans: map[string]account.Plan{"basic": plan}},
		func(c *raftstate.Config) { c.Format = format })
	for _, id := range []message.AccountID{"ann", "eve"} {
		rafttest.UpdateAccount(t, cluster, id, account.FieldChanges{Plan: new("basic")})
	}

	f := &fixture{t: t, store: &testStore{Store: openStore(t), serverID: "first"}, hasJournal: hasJournal}
	f.Service = New(Config{Node: 1, Cluster: cluster, Nodes: &admin.NodeRPC{LocalID: 1, Peers: f}, Store: f.store,
		Format: format, WAL: f, Channels: f, Dispatcher: f, Logger: slog.New(slog.DiscardHandler)})

	var loops sync.WaitGroup
	loops.Go(func() { _ = f.Run(t.Context()) })
	loops.Go(func() { _ = f.RunSweeps(t.Context(), f, f) })
	t.Cleanup(loops.Wait)
	synctest.Wait()
	return f
}

func openStore(t *testing.T) sink.Store {
	store, err := embedded.Open(embedded.Config{Dir: t.TempDir(), MemTableSize: 2 << 20,
		Format: sinktest.NewestFormat()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	return store
}

func withAndWithoutJournal(t *testing.T, test func(*testing.T, *fixture)) {
	for name, hasJournal := range map[string]bool{"finalized": true, "not finalized": false} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, newFixture(t, hasJournal)) })
		})
	}
}

// loseCommits replaces the store by an empty one.
func (f *fixture) loseCommits() {
	store := openStore(f.t)
	synctest.Wait()
	f.store.Store, f.store.serverID = store, f.store.serverID+"+"
}

func (f *fixture) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) newSMS(account, to string) message.Record {
	time.Sleep(time.Millisecond)
	f.lastID, f.seq = message.RandomID(time.Now(), 1, message.Normal), f.seq+1
	return message.Record{ID: f.lastID, Seq: f.seq, State: message.State{Status: message.Queued},
		Message: message.Message{Account: account, To: to, Channel: message.ChannelHTTP, Priority: message.Normal}}
}

func (f *fixture) insert(r message.Record) {
	f.t.Helper()
	_, err := f.store.Insert(f.t.Context(), []message.Record{r})
	f.must(err)
}

// greet stores an SMS that was sent through the provider "n".
func (f *fixture) greet(account, to string) {
	r := f.newSMS(account, to)
	r.State = message.State{Status: message.Sent, SentAt: time.Now(), CurrentProvider: "n"}
	f.insert(r)
}

func keyword(provider, from, owner string) stop.Keyword {
	time.Sleep(time.Millisecond)
	return stop.Keyword{Sender: stop.Sender{Provider: provider, PhoneNumber: from},
		Owner: owner, ReceivedAt: time.Now()}
}

func (f *fixture) start(k stop.Keyword) error {
	return f.Start(f.t.Context(), k, fmt.Sprint(k), time.Hour)
}

// listed returns the accounts' entries as account:provider.
func (f *fixture) listed(accounts ...string) string {
	var entries []string
	for _, account := range accounts {
		list, err := f.store.ListSuppressions(f.t.Context(), account, "", 10)
		f.must(err)
		for _, entry := range list {
			entries = append(entries, account+":"+entry.Provider)
		}
	}
	return fmt.Sprint(entries)
}

func (f *fixture) checkListed(want string) {
	f.t.Helper()
	if got := f.listed("ann", "eve"); got != want {
		f.t.Errorf("the lists have %s, want %s", got, want)
	}
}

func (f *fixture) checkAttempt(r message.Record, want message.Status) {
	f.t.Helper()
	if state, err := f.BeforeAttempt(f.t.Context(), &r); err != nil || state.Status != want {
		f.t.Errorf("before an attempt of %s: got %s and %v, want %s", r.Account, state.Status, err, want)
	}
}

func (f *fixture) checkInsert(r message.Record, want message.Status) {
	f.t.Helper()
	records := []message.Record{r}
	if f.BeforeInsert(records); records[0].Status != want {
		f.t.Errorf("before an insert of %s: got %s, want %s", r.Account, records[0].Status, want)
	}
}

func TestAttemptWaitsUntilTheListsHaveAStopThatWasLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.greet("ann", phone)
		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		r := f.newSMS("ann", phone)

		f.loseCommits()
		f.store.isDown.Store(true)
		if _, err := f.BeforeAttempt(t.Context(), &r); !errors.Is(err, message.ErrUnavailable) {
			t.Errorf("without the store: got %v, want ErrUnavailable", err)
		}
		f.checkAttempt(f.newSMS("ann", "+4915100000000"), message.Queued) // needs no query

		f.store.isDown.Store(false)
		f.checkAttempt(r, message.Suppressed)
		f.checkAttempt(f.newSMS("eve", phone), message.Queued)
	})
}

func TestStopFindsAPendingSMSBehindAPageOfWhatsAppMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		records := []message.Record{f.newSMS("ann", phone)}
		for range 1000 {
			r := f.newSMS("eve", phone)
			r.Channel = message.ChannelWhatsApp
			records = append(records, r)
		}
		_, err := f.Insert(t.Context(), records)
		f.must(err)

		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		f.must(f.Stop(t.Context(), keyword("v", phone, ""))) // eve may use it, but has sent no SMS
		f.checkListed("[ann:n]")
	})
}

// The fixture's store takes inserts even while it is down, like one that has returned just then.
func TestInsertWaitsUntilTheListsHaveAStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.greet("ann", phone)
		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		f.store.isDown.Store(true)
		f.must(f.start(keyword("n", phone, "")))
		records := []message.Record{f.newSMS("ann", phone)}

		results, err := f.Insert(t.Context(), records)
		if down, ok := errors.AsType[*sink.UnavailableError](err); !ok || down.OutcomeUnknown {
			t.Fatalf("without the lists: got %+v and %v, want an insert that certainly failed", results, err)
		}
		_, err = f.Insert(t.Context(), []message.Record{f.newSMS("ann", "+4915100000000")})
		f.must(err)

		f.store.isDown.Store(false)
		results, err = f.Insert(t.Context(), records)
		if f.must(err); !results[0].State.Status.IsPending() {
			t.Errorf("got %s, want a pending message", results[0].State.Status)
		}
	})
}

func TestAwaitLiftsWaitsForAStartButNotForStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.greet("ann", phone)
		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		f.store.isDown.Store(true)
		f.must(f.AwaitLifts(t.Context())) // needs no query

		f.must(f.start(keyword("n", phone, "")))
		if err := f.AwaitLifts(t.Context()); !errors.Is(err, message.ErrUnavailable) {
			t.Errorf("without the store: got %v, want ErrUnavailable", err)
		}
		f.store.isDown.Store(false)
		f.must(f.AwaitLifts(t.Context()))
		f.checkListed("[]")

		f.store.writeDelay.Store(int64(time.Minute))
		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		start := time.Now()
		if f.must(f.AwaitLifts(t.Context())); time.Since(start) > 0 {
			t.Errorf("waited %v for a later STOP", time.Since(start))
		}
		f.store.writeDelay.Store(0)
		time.Sleep(time.Minute)
	})
}

func TestInsertDoesNotWaitForLaterStopsOfOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.greet("ann", phone)
		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		f.store.writeDelay.Store(int64(time.Minute))
		f.must(f.UpdateList(t.Context(), []message.Suppression{
			{Account: "eve", Address: "+4915100000000", Reason: message.ReasonUnsubscribe},
		}))

		records, start := []message.Record{f.newSMS("ann", phone)}, time.Now()
		results, err := f.Insert(t.Context(), records)
		if f.must(err); time.Since(start) > 0 || results[0].State.Status != message.Suppressed {
			t.Errorf("got %s after %v, want suppressed at once", results[0].State.Status, time.Since(start))
		}
		f.store.writeDelay.Store(0)
		time.Sleep(time.Minute)
	})
}

func TestCampaignIsLeftToItsRequestAndThenCanceled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		earlier, other := f.newSMS("ann", phone), f.newSMS("eve", phone)
		f.must(f.Record(t.Context(), f.NewCutoff(t.Context(), "ann", "", 0)))
		later := f.newSMS("ann", phone)

		if _, err := f.BeforeAttempt(t.Context(), &earlier); err == nil || !f.IsBeingCanceled(&earlier) {
			t.Errorf("at first: got %v, want the message to wait", err)
		}
		f.checkInsert(earlier, message.Queued)

		time.Sleep(requestTime)
		f.checkAttempt(earlier, message.Canceled)
		f.checkInsert(earlier, message.Canceled)
		for _, r := range []message.Record{later, other} {
			f.checkAttempt(r, message.Queued)
			f.checkInsert(r, message.Queued)
		}
	})
}

func TestErasedMessageIsInsertedAsATombstone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		records := []message.Record{f.newSMS("ann", phone)}
		f.must(f.Record(t.Context(), stop.Stop{IDs: []message.ID{records[0].ID}, Erases: true}))

		f.checkAttempt(records[0], message.Canceled)
		if f.BeforeInsert(records); records[0].To != "" || records[0].Seq != 1 {
			t.Errorf("got %+v, want a tombstone", records[0])
		}
	})
}

func TestSweepPassesAStuckAccountAndIsRepeatedAfterLostCommits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		check := func(when, wantSwept string, isPassed bool) {
			t.Helper()
			synctest.Wait()
			p, err := f.store.StopPositions(t.Context())
			f.must(err)
			if got := fmt.Sprint(f.swept); got != wantSwept || (p.Messages == p.Lists) != isPassed {
				t.Errorf("%s: swept %s up to %+v, want %s and passed = %v", when, got, p, wantSwept, isPassed)
			}
		}

		f.sweepErr = map[string]error{"eve": errors.New("in flight")}
		for _, account := range []string{"eve", "ann"} {
			f.must(f.Record(t.Context(), stop.Stop{Account: account, IDs: []message.ID{f.newSMS(account, phone).ID}}))
		}
		time.Sleep(sweepDelay)
		check("at first", "[]", false)
		time.Sleep(time.Minute)
		check("while eve is stuck", "[ann]", false)

		f.sweepErr = nil
		time.Sleep(2 * time.Second)
		check("afterward", "[ann eve]", true)

		f.swept = nil
		f.loseCommits()
		time.Sleep(3 * time.Second)
		check("during the repair", "[eve ann]", false)
		time.Sleep(repairTime)
		check("after the repair", "[eve ann eve ann]", true)
	})
}

func TestSweepLeavesACampaignToAClientThatRepeatsItsRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		for range 20 {
			f.must(f.Record(t.Context(), f.NewCutoff(t.Context(), "ann", "sale", message.LiveOnly)))
			time.Sleep(5 * time.Second)
		}
		synctest.Wait()
		if len(f.swept) > 0 {
			t.Errorf("swept %d times during the requests", len(f.swept))
		}

		time.Sleep(sweepDelay)
		synctest.Wait()
		if len(f.swept) != 1 {
			t.Errorf("swept %d times afterward, want once", len(f.swept))
		}
	})
}
