package coalesce

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink/retry"
	"forebay/wal/message"
)

const latency = 10 * time.Millisecond

var errBadItem = errors.New("bad item")

// fixture is a Batcher on a store that treats the items "bad", "down" and "stuck" as they say.
type fixture struct {
	*Batcher[string]
	t       *testing.T
	callers sync.WaitGroup
	sizesMu sync.Mutex
	sizes   []int
}

// runFixture waits for the calls that start makes, and returns the sizes of the batches.
func runFixture(t *testing.T, options Options, start func(context.Context, *fixture)) []int {
	f := &fixture{}
	synctest.Test(t, func(t *testing.T) {
		f.t, f.Batcher = t, New(f.callStore, options)
		start(t.Context(), f)
		f.callers.Wait()
		synctest.Wait()
		if len(f.lanes) > 0 || f.room.TotalInUse() > 0 {
			t.Errorf("%d lanes and %d items are left", len(f.lanes), f.room.TotalInUse())
		}
	})
	return f.sizes
}

func (f *fixture) callStore(ctx context.Context, items []string) error {
	f.sizesMu.Lock()
	f.sizes = append(f.sizes, len(items))
	f.sizesMu.Unlock()
	switch {
	case slices.Contains(items, "bad"):
		return errBadItem
	case slices.Contains(items, "down"):
		return message.ErrUnavailable
	case slices.Contains(items, "stuck"):
		return retry.Sleep(ctx, time.Minute)
	}
	return retry.Sleep(ctx, latency)
}

// call starts a call that must return wantErr after the time want.
func (f *fixture) call(ctx context.Context, tenant, item string, want time.Duration, wantErr error) {
	f.callers.Go(func() {
		start := time.Now()
		if err := f.Do(ctx, tenant, item); !errors.Is(err, wantErr) || time.Since(start) != want {
			f.t.Errorf("%s: got %v after %v, want %v after %v", item, err, time.Since(start), wantErr, want)
		}
	})
	synctest.Wait()
}

func checkSizes(t *testing.T, got []int, want ...int) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Errorf("got batches of %v, want %v", got, want)
	}
}

func TestBadItemFailsOnlyItsCaller(t *testing.T) {
	checkSizes(t, runFixture(t, Options{}, func(ctx context.Context, f *fixture) {
		f.call(ctx, "a", "first", latency, nil)
		f.call(ctx, "a", "bad", 2*latency, errBadItem)
		f.call(ctx, "b", "good", 2*latency, nil)
		f.call(ctx, "c", "good", 2*latency, nil)
	}), 1, 3, 1, 2)
}

func TestBatchIsNotSplitDuringOutage(t *testing.T) {
	checkSizes(t, runFixture(t, Options{}, func(ctx context.Context, f *fixture) {
		f.call(ctx, "a", "first", latency, nil)
		f.call(ctx, "a", "down", latency, message.ErrUnavailable)
		f.call(ctx, "b", "down", latency, message.ErrUnavailable)
	}), 1, 2)
}

func TestBatchIsCanceledOnlyWithItsLastCaller(t *testing.T) {
	checkSizes(t, runFixture(t, Options{}, func(ctx context.Context, f *fixture) {
		giveUp := func(item string, after time.Duration) {
			ctx, cancel := context.WithTimeout(ctx, after)
			f.t.Cleanup(cancel)
			f.call(ctx, "a", item, after, context.DeadlineExceeded)
		}
		giveUp("stuck", latency)
		giveUp("before its batch", latency/2)
		giveUp("during its batch", latency*3/2)
		f.call(ctx, "b", "patient", 2*latency, nil)
	}), 1, 2)
}

func TestFloodLeavesRoomInNextBatch(t *testing.T) {
	sizes := runFixture(t, Options{}, func(ctx context.Context, f *fixture) {
		for range 2 * capacity {
			f.callers.Go(func() { _ = f.Do(ctx, "a", "flood") })
		}
		synctest.Wait()
		f.call(ctx, "b", "bystander", 2*latency, nil)
	})
	if got := slices.Max(sizes); got > capacity/2+1 {
		t.Errorf("got a batch of %d, want at most half of the capacity for the flood", got)
	}
}

func TestCallMayExceedCapacity(t *testing.T) {
	checkSizes(t, runFixture(t, Options{}, func(ctx context.Context, f *fixture) {
		_ = f.Do(ctx, "a", make([]string, 2*capacity)...)
	}), 2*capacity)
}

func TestStuckBatchesAreOvertakenUpToLimit(t *testing.T) {
	runFixture(t, Options{}, func(ctx context.Context, f *fixture) {
		for range maxRunning - 1 {
			f.call(ctx, "a", "stuck", time.Minute, nil)
			f.call(ctx, "b", "overtakes", overtakeAfter+latency, nil)
			time.Sleep(time.Second)
		}
		f.call(ctx, "a", "stuck", time.Minute, nil)
		f.call(ctx, "b", "waits", time.Minute-(maxRunning-1)*time.Second+latency, nil)
	})
}

func TestBatchesPerTenantDoNotWaitForEachOther(t *testing.T) {
	runFixture(t, Options{PerTenant: true}, func(ctx context.Context, f *fixture) {
		f.call(ctx, "a", "stuck", time.Minute, nil)
		f.call(ctx, "b", "bystander", latency, nil)
		f.call(ctx, "a", "does not overtake", time.Minute+latency, nil)
	})
}
