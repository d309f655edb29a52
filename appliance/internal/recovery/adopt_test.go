package recovery

import (
	"strings"
	"testing"
	"time"

	"forebay/raftstate/stop"
	"forebay/sink/store/postgres"
	"forebay/wal/compat"
)

func TestAdoptionWarnsOnlyOfStopsThatTheJournalLacks(t *testing.T) {
	until := time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)
	for _, c := range []struct {
		name      string
		candidate postgres.AdoptionCandidate
		format    compat.Version
		gaps      []stop.Gap
		want      string // empty if no stop has to be repeated
	}{
		{name: "recent copy", format: compat.V5},
		{name: "unrelated database", format: compat.V5,
			candidate: postgres.AdoptionCandidate{OwnedByOtherCluster: true, PredatesJournal: true}},
		{name: "not finalized", format: compat.V4,
			want: "cancellations, opt-outs, erasures and delivery reports that the database lacks are undone"},
		{name: "copy from before the upgrade", format: compat.V5,
			candidate: postgres.AdoptionCandidate{PredatesJournal: true},
			want:      "from before the upgrade was finalized"},
		{name: "rebuilt cluster", format: compat.V5,
			candidate: postgres.AdoptionCandidate{OwnedByOtherCluster: true, HasOwnMessages: true},
			want:      "from before the rebuild"},
		{name: "dropped stops", format: compat.V5,
			gaps: []stop.Gap{{Until: until}, {Account: "acme", Until: until.Add(time.Hour)}},
			want: "for acme until 2026-11-24 13:00:00 UTC, any account until 2026-11-24 12:00:00 UTC."},
	} {
		text := describeUndoneStops(c.candidate, c.format, c.gaps)
		if !strings.Contains(text, c.want) || strings.Contains(text, "repeated") != (c.want != "") {
			t.Errorf("%s: got %q, want %q", c.name, text, c.want)
		}
	}
}
