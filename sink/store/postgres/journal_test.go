package postgres

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/fence"
)

func testOldRemovalsLeaveAccessJournal(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	longAgo := time.Now().Add(-removalRetention - time.Hour)
	err := f.RecordAccessChanges(t.Context(), []fence.AccessChange{
		{Kind: fence.KindEndpoint, Object: "old-change", Version: 1, At: longAgo},
		{Kind: fence.KindEndpoint, Object: "old-removal", Removed: true, At: longAgo},
		{Kind: fence.KindEndpoint, Object: "recent-removal", Removed: true, At: time.Now()},
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range [][]string{
		{"old-change", "old-removal", "recent-removal"},
		{"old-change", "recent-removal"},
	} {
		var got []string
		err := f.VisitAccessJournal(t.Context(), func(page []fence.AccessChange) {
			for _, c := range page {
				got = append(got, c.Object)
			}
		})
		if err != nil || !slices.Equal(got, want) {
			t.Errorf("the journal has %v, error %v; want %v", got, err, want)
		}
	}
}

// An account's removals displace only that account's oldest removals of the same kind.
func TestAccessJournalLimitsRemovalsPerAccount(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f, start := newFixture(t, nil), time.Now()
		unaffected := []fence.AccessChange{
			{Kind: fence.KindEndpoint, Object: "live", Account: "a", At: start},
			{Kind: fence.KindKey, Object: "leaked", Account: "a", Removed: true, At: start},
			{Kind: fence.KindEndpoint, Object: "neighbor", Account: "b", Removed: true, At: start},
		}
		var removals []fence.AccessChange
		for i := range fence.MaxRemovalsPerAccount + 2 {
			removals = append(removals, fence.AccessChange{Kind: fence.KindEndpoint, Account: "a",
				Object: fmt.Sprint(i), Removed: true, At: start.Add(time.Duration(i+1) * time.Second)})
		}
		for _, changes := range [][]fence.AccessChange{unaffected, removals} {
			if err := f.RecordAccessChanges(t.Context(), changes); err != nil {
				t.Fatal(err)
			}
		}
		kept := map[string]bool{}
		err := f.VisitAccessJournal(t.Context(), func(page []fence.AccessChange) {
			for _, c := range page {
				kept[c.Object] = true
			}
		})
		want := fence.MaxRemovalsPerAccount + len(unaffected)
		if err != nil || len(kept) != want || kept["0"] || kept["1"] {
			t.Errorf("got %d entries and error %v, want %d without the two oldest removals", len(kept), err, want)
		}
	})
}

// An import can give a deleted account's endpoint to the account's successor. A node that writes
// the earlier deletion late must not undo that.
func TestAccessJournalFollowsEndpointToNextGeneration(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		f, now := newFixture(t, nil), time.Now()
		deleted := fence.AccessChange{Kind: fence.KindEndpoint, Object: "e", Account: "a", Removed: true, At: now}
		imported := fence.AccessChange{Kind: fence.KindEndpoint, Object: "e", Account: "a~2", At: now.Add(time.Second)}
		for _, c := range []fence.AccessChange{deleted, imported, deleted} {
			if err := f.RecordAccessChanges(t.Context(), []fence.AccessChange{c}); err != nil {
				t.Fatal(err)
			}
		}
		got, err := f.FindAccessChanges(t.Context(), []string{f.clusterID}, []string{"e"})
		if err != nil || len(got) != 1 || got[0].Account != "a~2" || got[0].Removed {
			t.Errorf("got %+v, %v; want %+v", got, err, imported)
		}
	})
}
