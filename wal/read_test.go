package wal

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"forebay/wal/message"
)

// TestFindByPayloadSkipsDrainedMessages checks that the search finds every matching message
// that has not reached the store yet. This includes both queued messages and messages that are
// being drained. The search must not find messages that have already been drained.
func TestFindByPayloadSkipsDrainedMessages(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		var want []message.ID
		for i := range 800 {
			m := testMessage(i)
			m.Priority, m.ClientRef = message.Priority(i%message.NumPriorities), "other"
			if i%5 == 0 {
				m.ClientRef = "looked-for"
			}
			if id := mustAppend(t, l, m).ID; i%5 == 0 {
				want = append(want, id)
			}
		}
		inFlight, err := l.NextBatch(backgroundCtx(), 40, 0)
		if err != nil || len(inFlight) != 40 {
			t.Fatalf("NextBatch returned %d messages, want 40: %v", len(inFlight), err)
		}
		if err := errors.Join(l.Complete(backgroundCtx(), inFlight[:10]),
			l.putState(backgroundCtx(), inFlight[10].ID, []byte("state"))); err != nil {
			t.Fatal(err)
		}
		want = slices.DeleteFunc(want, func(id message.ID) bool {
			return slices.ContainsFunc(inFlight[:10], func(e message.Entry) bool { return e.ID == id })
		})
		match := func(payload []byte) bool { return bytes.Contains(payload, []byte("looked-for")) }
		got, err := l.FindByPayload(backgroundCtx(), match)
		if err != nil {
			t.Fatal(err)
		}
		compareIDs := func(x, y message.ID) int { return bytes.Compare(x[:], y[:]) }
		slices.SortFunc(got, compareIDs)
		slices.SortFunc(want, compareIDs)
		if !slices.Equal(got, want) {
			t.Errorf("found %d messages, want %d", len(got), len(want))
		}
		canceledCtx, cancel := context.WithCancel(backgroundCtx())
		cancel()
		if _, err := l.FindByPayload(canceledCtx, match); err == nil {
			t.Error("FindByPayload succeeded with a canceled context")
		}
	})
}
