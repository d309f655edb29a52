package erasure

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/httpapi"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/stop"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// fakeStops fails with err until a time, and then records the stops.
type fakeStops struct {
	Stops
	err        error
	failsUntil time.Time
	recorded   []stop.Stop
}

func (f *fakeStops) Record(_ context.Context, entry stop.Stop) error {
	if time.Now().Before(f.failsUntil) {
		return f.err
	}
	f.recorded = append(f.recorded, entry)
	return nil
}

func TestErasureWaitsForRoomInJournalButNotForQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		err, wantErr       error
		failsFor, wantTook time.Duration
	}{
		"full for a while": {httpapi.ErrTooManyStops, nil, time.Minute, time.Minute},
		"full for long":    {httpapi.ErrTooManyStops, httpapi.ErrTooManyStops, time.Hour, fullJournalTimeout},
		"no quorum":        {stop.ErrNotRecorded, nil, time.Hour, 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				eraser := New(Config{Stops: &fakeStops{err: c.err, failsUntil: start.Add(c.failsFor)}})
				err := eraser.recordErasure(t.Context(), make([]message.Record, 1))
				if !errors.Is(err, c.wantErr) || time.Since(start) != c.wantTook {
					t.Errorf("got %v after %v, want %v after %v", err, time.Since(start), c.wantErr, c.wantTook)
				}
			})
		})
	}
}

func TestErasureWithoutQuorumFailsOnlyIfRaftKeepsTheAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const optedOut, other = "+4915112345678", "+4915100000000"
		cluster := rafttest.Start(t, raftstate.RateLimitSettings{Window: account.Duration(time.Minute)},
			func(c *raftstate.Config) { c.Format = compat.NewTracker(compat.Supported()) })
		entry := stop.ListChange{Account: "ann", Address: optedOut, Reason: message.ReasonUnsubscribe}
		optOut := stop.Stop{Account: "ann", Nonce: 1, At: time.Now(), Entries: []stop.ListChange{entry}}
		if _, err := cluster.Stops.Add(t.Context(), stop.Add{Stops: []stop.Stop{optOut}}); err != nil {
			t.Fatal(err)
		}

		noQuorum := &fakeStops{err: stop.ErrNotRecorded, failsUntil: time.Now().Add(time.Hour)}
		eraser := New(Config{Cluster: cluster, Stops: noQuorum})
		for address, want := range map[string]error{optedOut: stop.ErrNotRecorded, other: nil} {
			if err := eraser.recordForget(t.Context(), &stop.Forget{Address: address}); !errors.Is(err, want) {
				t.Errorf("%s: got %v, want %v", address, err, want)
			}
		}
	})
}

func TestErasureSplitsIDsAmongStops(t *testing.T) {
	journal := &fakeStops{}
	records := make([]message.Record, stop.MaxEntries+1)
	if err := New(Config{Stops: journal}).recordErasure(t.Context(), records); err != nil {
		t.Fatal(err)
	}

	var sizes []int
	for _, s := range journal.recorded {
		if s.Erases {
			sizes = append(sizes, len(s.IDs))
		}
	}
	if want := []int{stop.MaxEntries, 1}; !slices.Equal(sizes, want) {
		t.Errorf("got erasing stops with %v IDs, want %v", sizes, want)
	}
}
