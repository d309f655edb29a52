package stops

import (
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/stop"
	"forebay/wal/message"
)

func TestStopBlocksTheAccountsThatSentThroughTheProvider(t *testing.T) {
	withAndWithoutJournal(t, func(t *testing.T, f *fixture) {
		var accounts []string
		insert := func(account string, isTest bool, state message.State) {
			r := f.newSMS(account, phone)
			r.Test, r.State = isTest, state
			f.insert(r)
			accounts = append(accounts, account)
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
			if k := keyword(step.provider, phone, ""); step.isStop {
				f.must(f.Stop(t.Context(), k))
			} else {
				f.must(f.start(k))
			}
			if got := f.listed(slices.Compact(slices.Clone(accounts))...); got != step.want {
				t.Errorf("%+v: got %v", step, got)
			}
		}
	})
}

// The owner of a number can invent keywords in anybody's name.
func TestKeywordAtOwnNumberChangesNoOtherAccountsList(t *testing.T) {
	withAndWithoutJournal(t, func(t *testing.T, f *fixture) {
		f.greet("ann", phone)
		f.greet("eve", phone)
		f.must(f.Stop(t.Context(), keyword("n", phone, "eve")))
		f.checkListed("[eve:n]")

		f.must(f.Stop(t.Context(), keyword("n", phone, "ann")))
		f.must(f.start(keyword("n", phone, "eve")))
		f.checkListed("[ann:n]")
	})
}

func TestOwnStopsExceedThePlansLimitOnlyForRecipients(t *testing.T) {
	for _, isDown := range []bool{false, true} {
		withAndWithoutJournal(t, func(t *testing.T, f *fixture) {
			f.greet("eve", phone)
			var entries []message.Suppression
			for i := range maxSuppressions - 5 {
				entries = append(entries, message.Suppression{Account: "eve", Address: fmt.Sprint("+1202555", 1000+i),
					Reason: message.ReasonManual, CreatedAt: time.Now()})
			}
			f.must(f.store.UpdateSuppressions(t.Context(), entries, 0))

			f.store.isDown.Store(isDown)
			for i := range 10 {
				_ = f.Stop(t.Context(), keyword("n", "+49151000000"+strconv.Itoa(10+i), "eve"))
			}
			_ = f.Stop(t.Context(), keyword("n", phone, "eve"))
			f.store.isDown.Store(false)
			time.Sleep(2 * time.Second)

			list, err := f.store.ListSuppressions(t.Context(), "eve", "", 2*maxSuppressions)
			if err != nil || len(list) != maxSuppressions+1 || list[maxSuppressions].Address != phone {
				t.Errorf("store down = %v: got %d entries and %v, want a full list and the recipient",
					isDown, len(list), err)
			}
		})
	}
}

func TestStopDuringAnOutageTakesEffectAfterward(t *testing.T) {
	withAndWithoutJournal(t, func(t *testing.T, f *fixture) {
		f.greet("ann", phone)
		f.store.isDown.Store(true)
		if err := f.Stop(t.Context(), keyword("n", phone, "")); (err == nil) != f.hasJournal {
			t.Errorf("got %v, want success only if the STOP is recorded", err)
		}
		time.Sleep(time.Hour)

		f.store.isDown.Store(false)
		time.Sleep(2 * time.Second)
		f.checkListed("[ann:n]")
	})
}

func TestStartEndsAStopThatStillWaitsForTheStore(t *testing.T) {
	withAndWithoutJournal(t, func(t *testing.T, f *fixture) {
		f.greet("ann", phone)
		time.Sleep(time.Second / 2) // between two retries
		f.store.isDown.Store(true)
		_ = f.Stop(t.Context(), keyword("n", phone, ""))
		f.store.isDown.Store(false)

		f.must(f.start(keyword("n", phone, "")))
		time.Sleep(time.Minute)
		f.checkListed("[]")
	})
}

func TestOpenStopCoversAnAccountThatIsAboutToSend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.store.isDown.Store(true)
		f.must(f.Stop(t.Context(), keyword("n", phone, "")))
		f.store.isDown.Store(false)

		f.checkAttempt(f.newSMS("eve", phone), message.Queued) // eve cannot use the provider
		f.checkAttempt(f.newSMS("ann", phone), message.Suppressed)
		f.checkListed("[ann:n]")

		f.must(f.start(keyword("n", phone, "")))
		f.checkAttempt(f.newSMS("ann", phone), message.Queued)
		f.checkListed("[]")
	})
}

func TestInventedKeywordsDelayNoOtherAccount(t *testing.T) {
	withAndWithoutJournal(t, func(t *testing.T, f *fixture) {
		f.store.writeDelay.Store(int64(100 * time.Millisecond))
		var flood sync.WaitGroup
		defer flood.Wait()
		for i := range 1000 {
			k := keyword("n", fmt.Sprint("+4915100000", 1000+i), "eve")
			flood.Go(func() { _ = f.start(k) })
		}
		synctest.Wait()

		start := time.Now()
		f.must(f.Stop(t.Context(), keyword("n", phone, "ann")))
		if took := time.Since(start); took > time.Second {
			t.Errorf("another account's STOP took %v, want at most 1s", took)
		}
		f.checkListed("[ann:n]")
	})
}

// fillShare records cancellations of an account until there is no room for any stop.
func (f *fixture) fillShare(account string) {
	for _, count := range []int{stop.MaxEntries, 30, 1} {
		for err := error(nil); err == nil; {
			entry := stop.Stop{Account: account}
			for range count {
				entry.IDs = append(entry.IDs, message.RandomID(time.Now(), 1, message.Normal))
			}
			err = f.Record(f.t.Context(), entry)
		}
	}
}

func TestStopThatFindsItsShareFullIsRecordedLater(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.fillShare("eve")
		f.must(f.Stop(t.Context(), keyword("n", phone, "eve")))
		f.checkListed("[eve:n]")

		time.Sleep(2 * time.Minute)
		f.loseCommits()
		f.checkAttempt(f.newSMS("eve", phone), message.Suppressed)
	})
}

func TestStartIsNotAcknowledgedIfAnOpenStopWouldUndoIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, true)
		f.store.isDown.Store(true)
		f.must(f.Stop(t.Context(), keyword("n", phone, "ann")))
		f.store.isDown.Store(false)
		f.fillShare("ann")

		k := keyword("n", phone, "ann")
		if err := f.start(k); err == nil {
			t.Error("a START that cannot be recorded succeeded")
		}
		time.Sleep(2 * time.Minute)
		f.must(f.start(k))
		f.checkAttempt(f.newSMS("ann", phone), message.Queued)
	})
}
