package postgres

import (
	"slices"
	"testing"
	"time"

	"forebay/raftstate/fence"
	"forebay/sink/sinktest"
)

func testOldRemovalsLeaveAccessJournal(t *testing.T, pg *sinktest.Postgres) {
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
