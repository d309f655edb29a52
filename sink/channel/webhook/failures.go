package webhook

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// maxTrackedDestinations is the maximum number of destinations whose failures are tracked. At this
// limit, an arbitrary destination is evicted.
const maxTrackedDestinations = 2000

// FailingDestination describes a destination for which the last request from this process failed.
type FailingDestination struct {
	Account      string
	Destination  string
	FailingSince time.Time // time of the first failed request since the last success
	LastFailedAt time.Time
	// Cause is the receiver's response, or the error if there was no response. It is shown only to
	// operators.
	Cause string
}

// FailureTracker records which destinations are failing. A single failed request is enough for a
// destination to be listed. Unlike HealthMonitor, the tracker has no effect on delivery: its data
// is only shown to operators. The zero value is ready for use.
type FailureTracker struct {
	mu                    sync.Mutex
	failuresByDestination map[[2]string]FailingDestination // keyed by {account, destination}
}

// recordResult updates the tracker's entry for r's destination with the result of a request. If err
// is nil, the entry is removed. Canceled requests are ignored.
func (t *FailureTracker) recordResult(ctx context.Context, r *message.Record, err error) {
	if t == nil || ctx.Err() == context.Canceled {
		return
	}

	destination := strings.TrimSuffix(r.Destination, ResendDestinationSuffix)
	key := [2]string{r.Account, destination}
	deliveryErr := sink.AsDeliveryError(err)

	t.mu.Lock()
	defer t.mu.Unlock()
	if deliveryErr == nil {
		delete(t.failuresByDestination, key)
		return
	}

	if t.failuresByDestination == nil {
		t.failuresByDestination = map[[2]string]FailingDestination{}
	}
	cause := deliveryErr.Text
	if deliveryErr.Cause != nil {
		cause = sink.SummarizeResponse(deliveryErr.Cause.Error())
	}

	now := time.Now().UTC()
	failingSince := cmp.Or(t.failuresByDestination[key].FailingSince, now)
	delete(t.failuresByDestination, key)
	evictIfFull(t.failuresByDestination, maxTrackedDestinations)
	t.failuresByDestination[key] = FailingDestination{
		r.Account, destination, failingSince, now, cause,
	}
}

// List returns the failing destinations, most recent failure first.
func (t *FailureTracker) List() []FailingDestination {
	t.mu.Lock()
	failures := slices.Collect(maps.Values(t.failuresByDestination))
	t.mu.Unlock()
	slices.SortFunc(failures, func(a, b FailingDestination) int { return b.LastFailedAt.Compare(a.LastFailedAt) })
	return failures
}
