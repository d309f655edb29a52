package recovery

import (
	"testing"
	"testing/synctest"
	"time"

	"forebay/raftstate/fence"
	"forebay/wal/message"
)

type fixedFencer fence.State

func (f fixedFencer) State() fence.State { return fence.State(f) }

func entriesAcceptedAt(times ...time.Time) (entries []message.Entry) {
	for _, at := range times {
		entries = append(entries, message.Entry{AcceptedAt: message.ClockReading{Wall: at.UnixMilli()}})
	}
	return entries
}

func checkLostCommitsSince(t *testing.T, l *lostCommits, want time.Time) {
	t.Helper()
	if got := l.since(); !got.Equal(want) {
		t.Errorf("got lost commits since %v, want %v", got, want)
	}
}

func TestLostCommitsAreReportedUntilAnHourAfterTheLatestLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, first := &lostCommits{fencer: fixedFencer{}}, time.Now()
		checkLostCommitsSince(t, l, time.Time{})

		l.add(entriesAcceptedAt(first.Add(time.Second), first))
		time.Sleep(30 * time.Minute)
		l.add(entriesAcceptedAt(time.Now()))
		time.Sleep(time.Hour - time.Nanosecond)
		checkLostCommitsSince(t, l, first)
		time.Sleep(time.Nanosecond)
		checkLostCommitsSince(t, l, time.Time{})

		l.add(entriesAcceptedAt(time.Now()))
		checkLostCommitsSince(t, l, time.Now())
	})
}

func TestAdoptionExplainsOnlyTheLossOfEarlierMessages(t *testing.T) {
	for _, isPaused := range []bool{true, false} {
		adoptedAt := time.Now().Truncate(time.Second)
		l := &lostCommits{fencer: fixedFencer{PausedAt: adoptedAt, DeliveryPaused: isPaused}}

		l.add(entriesAcceptedAt(adoptedAt.Add(-time.Second), adoptedAt))
		checkLostCommitsSince(t, l, time.Time{})

		l.add(entriesAcceptedAt(adoptedAt.Add(time.Second)))
		checkLostCommitsSince(t, l, adoptedAt.Add(time.Second))
	}
}
