package httpapi

import (
	"context"
	"net/http"

	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// storageUnits returns how much of its plan's bytes a message uses.
func storageUnits(m *message.Message) int64 { return bytesToStorageUnits(m.EstimatedStoreSize()) }

func bytesToStorageUnits(bytes int64) int64 {
	return (bytes + limiter.StorageUnitBytes - 1) / limiter.StorageUnitBytes
}

// acquireStorageQuota takes from the plan what the lines need in the store. If that is too much, it returns for
// how many of them there is room.
func (b *batch) acquireStorageQuota(lines []*batchEntry) (n int, p *problem.Problem) {
	totalUnits := int64(0)
	for _, entry := range lines {
		totalUnits += storageUnits(&entry.message)
	}
	if p = rateLimitProblem(b.req.permit.AcquireStorage(context.Background(), totalUnits)); p == nil {
		return len(lines), nil
	}
	for _, entry := range lines {
		if p = rateLimitProblem(b.req.permit.AcquireStorage(context.Background(), storageUnits(&entry.message))); p != nil {
			return n, p
		}
		n++
	}
	return n, nil
}

// withStorageQuota has a request that sends no message store something of that many bytes. They count if it
// was stored, or may have been.
func (a *admission) withStorageQuota(req *apiRequest, bytes int, store func() error) (err error) {
	// ask lets questions in if it gets no answer in time. Whoever stores something must wait for
	// it.
	if req.permit == nil {
		if err = a.acquireConcurrencySlot(req); err != nil {
			return err
		}
	}
	if req.permit == nil { // there are no limits
		return store()
	}
	usedUnits := bytesToStorageUnits(int64(bytes))
	if p := rateLimitProblem(req.permit.AcquireStorage(context.Background(), usedUnits)); p != nil {
		req.setQuotaHeaders(req.permit)
		return p
	}
	defer func() { req.permit.SettleStorage(usedUnits) }() // also after a panic
	err = store()
	if err != nil && toProblem(err).Code.Status() < http.StatusInternalServerError {
		usedUnits = 0
	}
	return err
}
