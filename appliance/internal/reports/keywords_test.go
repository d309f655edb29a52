package reports

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate/limiter"
	"forebay/sink"
	"forebay/sink/store/embedded"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// fakeAccounts lets every account use the providers whose names it contains, such as "a" and "b"
// for the account "ab".
type fakeAccounts struct{ Channels }

func (fakeAccounts) CanSendThrough(account, provider string) bool {
	return strings.Contains(account, provider)
}

func TestStopBlocksTheAccountsThatSentThroughTheProvider(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const phone = "+4915112345678"
		store, err := embedded.Open(embedded.Config{Dir: t.TempDir(), MemTableSize: 2 << 20,
			Format: sinktest.NewestFormat()})
		if err != nil {
			t.Fatal(err)
		}
		defer store.Close()
		var accounts []string
		insert := func(account string, isTest bool, state message.State) {
			time.Sleep(time.Millisecond)
			accounts = append(accounts, account)
			r := message.Record{ID: message.RandomID(time.Now(), 1, message.Normal), State: state,
				Seq: uint64(len(accounts)), Message: message.Message{Account: account, To: phone,
					Channel: message.ChannelHTTP, Priority: message.Normal, Test: isTest}}
			if _, err := store.Insert(t.Context(), []message.Record{r}); err != nil {
				t.Fatal(err)
			}
		}
		sentThrough := func(provider string) message.State {
			return message.State{Status: message.Sent, SentAt: time.Now(), CurrentProvider: provider}
		}
		insert("ab1", false, sentThrough("a"))
		insert("ab1", false, sentThrough("b"))
		insert("ab2", false, sentThrough("b"))
		insert("ab3", false, message.State{Status: message.Failed})
		insert("ab4", true, sentThrough(""))
		insert("a5", false, sentThrough("")) // before the upgrade was finalized
		// These have no recorded outcome, but the last two were scheduled.
		insert("c6", false, message.State{Status: message.Queued})
		insert("c7", false, message.State{Status: message.Expired})
		insert("c8", false, message.State{Status: message.Canceled})
		insert("c0", false, message.State{Status: message.Canceled, ScheduledAt: time.Now()})
		insert("c9", false,
			message.State{Status: message.Scheduled, ScheduledAt: time.Now().Add(time.Hour)})

		h := newUnconfiguredHandler(Config{Store: store, Channels: fakeAccounts{}})
		for i, step := range []struct {
			provider string
			isStop   bool
			want     string
		}{
			{"a", false, "[]"},
			{"a", true, "[ab1:a a5:a]"},
			{"a", true, "[ab1:a a5:a]"},
			{"b", true, "[ab1:a ab1:b ab2:b a5:a]"},
			{"a", false, "[ab1:b ab2:b]"},
			{"b", false, "[]"},
			{"c", true, "[c6:c c7:c c8:c]"},
		} {
			k := keyword{sender: keywordSender{step.provider, phone, ""}, isStop: step.isStop,
				receivedAt: time.Now(), key: fmt.Sprint(i), keyTTL: time.Hour}
			if err := h.applyKeyword(t.Context(), k); err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, account := range slices.Compact(slices.Clone(accounts)) {
				list, err := store.ListSuppressions(t.Context(), account, "", 10)
				if err != nil {
					t.Fatal(err)
				}
				for _, entry := range list {
					got = append(got, account+":"+entry.Provider)
				}
			}
			if fmt.Sprint(got) != step.want {
				t.Errorf("%+v: got %v", step, got)
			}
		}
	})
}

// slowStore is a store in which START takes a second.
type slowStore struct{ sink.Store }

func (slowStore) LiftStop(context.Context, sink.OptIn) error {
	time.Sleep(time.Second)
	return nil
}

func TestInventedKeywordsUseTwoQueriesAtATimeAndDelayNobodyElse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := Handler{cfg: Config{Store: slowStore{}}}
		h.keywordSlots.SetSize(maxConcurrentOwnKeywords)
		start := time.Now()
		receive := func(owner string) {
			err := h.receiveKeyword(t.Context(), keyword{sender: keywordSender{owner: owner}})
			if err != nil {
				t.Error(err)
			}
		}
		var flood sync.WaitGroup
		for range 100 {
			flood.Go(func() { receive("eve") })
		}
		synctest.Wait()
		receive("ann")
		if got := time.Since(start); got != time.Second {
			t.Errorf("another account's keyword took %v, want 1s", got)
		}
		flood.Wait()
		if got := time.Since(start); got != 50*time.Second {
			t.Errorf("100 keywords took %v, want 50s", got)
		}
	})
}

func TestInventedKeywordsLeaveRoomForTheRetriesOfOthers(t *testing.T) {
	var r keywordRetries
	eve, ann := keywordSender{owner: "eve"}, keywordSender{owner: "ann"}
	for i := range maxKeywordRetries {
		r.add(keyword{sender: eve, key: fmt.Sprint(i)})
	}
	r.add(keyword{sender: ann})
	if got := r.count; got != maxKeywordRetriesPerOwner+1 || !r.has(ann) {
		t.Errorf("%d keywords wait, and has(ann) = %v", got, r.has(ann))
	}
	r.add(keyword{sender: eve, key: "first", isStop: true})
	r.add(keyword{sender: eve, key: "second", isStop: true})
	if extra := r.byOwner["eve"][eve][maxKeywordRetriesPerOwner:]; len(extra) != 1 {
		t.Errorf("beyond the limit: got %+v, want the STOP that revokes the last START", extra)
	}
}

func TestRetriedKeywordDoesNotWaitForAnotherOwnersBacklog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := Handler{cfg: Config{Store: slowStore{}}}
		for i := range maxKeywordRetriesPerOwner {
			h.keywordRetries.add(keyword{sender: keywordSender{"sms", fmt.Sprint(i), "eve"}})
		}
		go func() { _ = h.RetryKeywords(t.Context()) }()
		time.Sleep(10*time.Second + time.Second/2)
		ann := keywordSender{owner: "ann"}
		h.keywordRetries.add(keyword{sender: ann})
		time.Sleep(3 * time.Second)
		if h.keywordRetries.has(ann) {
			t.Error("ann's keyword still waits after the next round")
		}
		time.Sleep(maxKeywordRetriesPerOwner * time.Second)
		if left := h.keywordRetries.nextRound(); len(left) > 0 {
			t.Errorf("%+v still waits", left)
		}
	})
}

// storageQuota is a Limiter with one storage quota for all accounts.
type storageQuota struct {
	Limiter
	bytesLeft int64
}

func (q *storageQuota) ReserveReplyStorage(
	_ context.Context, _ string, bytes int64,
) (func(bool), limiter.Decision) {
	if bytes > q.bytesLeft {
		return nil, limiter.Decision{Reason: limiter.ReasonStorageQuota}
	}
	return func(isStored bool) {
		if isStored {
			q.bytesLeft -= bytes
		}
	}, limiter.Decision{}
}

func TestInventedStartsAreKeptOnlyBrieflyBeyondTheStorageQuota(t *testing.T) {
	h := Handler{cfg: Config{Limiter: &storageQuota{bytesLeft: optInKeyBytes}}}
	var got []time.Duration
	for _, owner := range []string{"eve", "eve", ""} {
		got = append(got, h.reserveOptInKey(t.Context(), owner))
	}
	want := []time.Duration{optInKeyTTL, overQuotaOptInKeyTTL, optInKeyTTL}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

// fullListStore is a store in which ann and eve have sent to every person, and every suppression
// list is full. It records the accounts whose lists are changed.
type fullListStore struct {
	sink.Store
	changedAccounts []string
}

func (*fullListStore) List(context.Context, message.Query) (message.Page, error) {
	return message.Page{}, nil
}

func (*fullListStore) ListSenders(context.Context, string, string) ([]string, error) {
	return []string{"ann", "eve"}, nil
}

func (s *fullListStore) UpdateSuppressions(_ context.Context, entries []message.Suppression, maxEntries int) error {
	if maxEntries > 0 {
		return message.ErrSuppressionListFull
	}
	s.changedAccounts = append(s.changedAccounts, entries[0].Account)
	return nil
}

func (s *fullListStore) LiftStop(_ context.Context, optIn sink.OptIn) error {
	s.changedAccounts = append(s.changedAccounts, optIn.Account)
	return nil
}

// The owner of a number can invent keywords in anybody's name.
func TestKeywordAtOwnNumberChangesNoOtherAccountsList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t, "eve")
		for _, isStop := range []bool{true, false} {
			store := &fullListStore{}
			h := newUnconfiguredHandler(Config{Store: store, Cluster: cluster})

			k := keyword{sender: keywordSender{"own", "+4915112345678", "eve"}, isStop: isStop}
			err := h.applyKeyword(t.Context(), k)
			if err != nil || !slices.Equal(store.changedAccounts, []string{"eve"}) {
				t.Errorf("STOP = %v: changed the lists of %q, error %v", isStop, store.changedAccounts, err)
			}
		}
	})
}
