package webhook

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

const maxTrackedFailures = 2000 // destinations; beyond that, each new one takes the place of any other

// Failure says that the last call of this process to a destination has failed.
type Failure struct {
	Account      string
	Destination  string
	FailingSince time.Time // the first call that has failed, without a success since
	LastFailedAt time.Time // the last one
	Cause        string    // the answer, or why there was none; for operators only
}

// FailureTracker has the destinations that fail, from their first failed call on. Unlike Health it
// decides nothing: it is what operators are shown. The zero value is ready for use.
type FailureTracker struct {
	mu            sync.Mutex
	byDestination map[[2]string]Failure // by account and destination
}

// record takes in how a call has ended.
func (t *FailureTracker) record(ctx context.Context, r *message.Record, err error) {
	if t == nil || ctx.Err() == context.Canceled {
		return
	}
	key := [2]string{r.Account, r.Destination}
	deliveryErr := sink.AsDeliveryError(err)
	t.mu.Lock()
	defer t.mu.Unlock()
	if deliveryErr == nil {
		delete(t.byDestination, key)
		return
	}
	if t.byDestination == nil {
		t.byDestination = map[[2]string]Failure{}
	}
	cause := deliveryErr.Text
	if deliveryErr.Cause != nil {
		cause = sink.Summarize(deliveryErr.Cause.Error())
	}
	now := time.Now().UTC()
	since := cmp.Or(t.byDestination[key].FailingSince, now)
	delete(t.byDestination, key)
	evictIfFull(t.byDestination, maxTrackedFailures)
	t.byDestination[key] = Failure{r.Account, r.Destination, since, now, cause}
}

// List returns the failures, the latest first.
func (t *FailureTracker) List() []Failure {
	t.mu.Lock()
	failures := slices.Collect(maps.Values(t.byDestination))
	t.mu.Unlock()
	slices.SortFunc(failures, func(a, b Failure) int { return b.LastFailedAt.Compare(a.LastFailedAt) })
	return failures
}
