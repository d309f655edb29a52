package stops

import (
	"errors"
	"slices"
	"testing"

	"forebay/raftstate/stop"
)

func TestOneAccountTakesNeitherTheRoomNorTheTurnsOfOthers(t *testing.T) {
	var b backlog
	for range maxBacklog {
		b.add(stop.Stop{Account: "eve"}, "")
	}
	for _, account := range []string{"bob", "zoe"} {
		if !b.add(stop.Stop{Account: account}, "") {
			t.Errorf("%s finds no room", account)
		}
	}

	var written []string
	b.workOff(t.Context(), func(turn []*waitingStop) error {
		if turn[0].Account == "bob" {
			return errors.New("rejected")
		}
		for _, w := range turn {
			written = append(written, w.Account)
		}
		return nil
	})
	if got := slices.Index(written, "zoe"); got != maxStopsPerTurn || len(written) != maxBacklogPerAccount+1 {
		t.Errorf("wrote %d stops, with zoe's at %d", len(written), got)
	}
	if got := b.accounts(); !slices.Equal(got, []string{"bob"}) || b.size != 1 {
		t.Errorf("%d stops of %v still wait, want bob's", b.size, got)
	}
}
