package httpapi

import (
	"context"
	"net/http"

	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// units returns how much of its plan's bytes a message uses.
func units(m *message.Message) int64 { return unitsOf(m.EstimatedStoreSize()) }

func unitsOf(bytes int64) int64 {
	return (bytes + limiter.StorageUnitBytes - 1) / limiter.StorageUnitBytes
}

// room takes from the plan what the lines need in the store. If that is too much, it returns for
// how many of them there is room.
func (b *batch) room(lines []*line) (n int, p *problem.Problem) {
	together := int64(0)
	for _, l := range lines {
		together += units(&l.message)
	}
	if p = limited(b.x.pass.AcquireStorage(context.Background(), together)); p == nil {
		return len(lines), nil
	}
	for _, l := range lines {
		if p = limited(b.x.pass.AcquireStorage(context.Background(), units(&l.message))); p != nil {
			return n, p
		}
		n++
	}
	return n, nil
}

// storing has a request that sends no message store something of that many bytes. They count if it
// was stored, or may have been.
func (a *admission) storing(x *exchange, bytes int, store func() error) (err error) {
	// ask lets questions in if it gets no answer in time. Whoever stores something must wait for
	// it.
	if x.pass == nil {
		if err = a.enter(x); err != nil {
			return err
		}
	}
	if x.pass == nil { // there are no limits
		return store()
	}
	used := unitsOf(int64(bytes))
	if p := limited(x.pass.AcquireStorage(context.Background(), used)); p != nil {
		x.quota(x.pass)
		return p
	}
	defer func() { x.pass.SettleStorage(used) }() // also after a panic
	err = store()
	if err != nil && problemOf(err).Code.Status() < http.StatusInternalServerError {
		used = 0
	}
	return err
}
