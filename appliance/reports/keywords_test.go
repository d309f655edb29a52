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

	"forebay/sink"
	"forebay/sink/embedded"
	"forebay/sink/sinktest"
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

		h := Handler{cfg: Config{Store: store, Channels: fakeAccounts{}}}
		for _, step := range []struct {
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
			if err := h.applyKeyword(t.Context(), keywordSender{step.provider, phone, ""}, step.isStop); err != nil {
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

func (slowStore) LiftStop(context.Context, string, string, string) error {
	time.Sleep(time.Second)
	return nil
}

func TestInventedKeywordsUseTwoQueriesAtATimeAndDelayNobodyElse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := Handler{cfg: Config{Store: slowStore{}}}
		h.keywordSlots.SetSize(maxConcurrentOwnKeywords)
		start := time.Now()
		receive := func(owner string) {
			err := h.receiveKeyword(t.Context(), keywordSender{owner: owner}, false)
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
