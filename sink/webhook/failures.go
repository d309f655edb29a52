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

const maxFailures = 2000 // destinations; beyond that, each new one takes the place of any other

// Failure says that the last call of this process to a destination has failed.
type Failure struct {
	Account     string
	Destination string
	Since       time.Time // the first call that has failed, without a success since
	At          time.Time // the last one
	Cause       string    // the answer, or why there was none; for operators only
}

// Failures has the destinations that fail, from their first failed call on. Unlike Health it
// decides nothing: it is what operators are shown. The zero value is ready for use.
type Failures struct {
	mu  sync.Mutex
	all map[[2]string]Failure // by account and destination
}

// note takes in how a call has ended.
func (f *Failures) note(ctx context.Context, r *message.Record, err error) {
	if f == nil || ctx.Err() == context.Canceled {
		return
	}
	key := [2]string{r.Account, r.Destination}
	fault := sink.AsDeliveryError(err)
	f.mu.Lock()
	defer f.mu.Unlock()
	if fault == nil {
		delete(f.all, key)
		return
	}
	if f.all == nil {
		f.all = map[[2]string]Failure{}
	}
	cause := fault.Text
	if fault.Cause != nil {
		cause = sink.Summarize(fault.Cause.Error())
	}
	now := time.Now().UTC()
	since := cmp.Or(f.all[key].Since, now)
	delete(f.all, key)
	makeRoom(f.all, maxFailures)
	f.all[key] = Failure{r.Account, r.Destination, since, now, cause}
}

// All returns the failures, the latest first.
func (f *Failures) All() []Failure {
	f.mu.Lock()
	all := slices.Collect(maps.Values(f.all))
	f.mu.Unlock()
	slices.SortFunc(all, func(a, b Failure) int { return b.At.Compare(a.At) })
	return all
}
