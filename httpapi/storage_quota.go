package httpapi

import (
	"context"
	"net/http"

	"forebay/httpapi/problem"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// storageUnits returns the storage quota that a message uses, in units of limiter.StorageUnitBytes.
func storageUnits(m *message.Message) int64 { return bytesToStorageUnits(m.EstimatedStoreSize()) }

func bytesToStorageUnits(bytes int64) int64 {
	return (bytes + limiter.StorageUnitBytes - 1) / limiter.StorageUnitBytes
}

// acquireStorage reserves all of the given storage units, or returns a problem and reserves none.
func (req *apiRequest) acquireStorage(units int64, leave limiter.HeadroomSet) *problem.Problem {
	return rateLimitProblem(req.rateLimitPermit.AcquireStorage(context.Background(), units, leave))
}

// acquireStorageQuota reserves storage quota for the given lines of a batch request. It takes the
// lines in order and stops when the quota runs out. n is the number of lines that fit. If any lines
// do not fit, p is the error to report for them.
func (b *batchRequest) acquireStorageQuota(
	lines []*batchEntry, leave limiter.HeadroomSet,
) (n int, p *problem.Problem) {
	totalUnits := int64(0)
	for _, entry := range lines {
		totalUnits += storageUnits(&entry.message)
	}
	if p = b.req.acquireStorage(totalUnits, leave); p == nil {
		return len(lines), nil
	}
	for _, entry := range lines {
		if p = b.req.acquireStorage(storageUnits(&entry.message), leave); p != nil {
			return n, p
		}
		n++
	}
	return n, nil
}

// withStorageQuota charges the account's storage quota for data other than messages, such as an
// endpoint. It reserves the given number of bytes and then calls the callback store, which saves
// the data. If the callback fails with a client error (4xx), the bytes are refunded. After any
// other error the bytes are still charged, because the data may have been saved.
func (a *admissionController) withStorageQuota(
	req *apiRequest, bytes int, store func() error,
) (err error) {
	// The request may have no permit yet, because admitNonSubmitRequest admits requests without one
	// when the limiter is slow or unavailable. Storage quota is reserved through the permit, so ask
	// the limiter for a permit again. Otherwise this request would bypass the quota.
	if req.rateLimitPermit == nil {
		if err = a.acquireConcurrencySlot(req); err != nil {
			return err
		}
	}
	if req.rateLimitPermit == nil { // the account has no limits
		return store()
	}
	usedUnits := bytesToStorageUnits(int64(bytes))
	if p := req.acquireStorage(usedUnits, 0); p != nil {
		req.setQuotaHeaders(req.rateLimitPermit)
		return p
	}
	// Use defer, so that the reserved storage is charged or refunded even if the callback panics.
	defer func() { req.rateLimitPermit.ChargeOrRefundStorage(usedUnits) }()
	err = store()
	if err != nil && toProblem(err).Code.Status() < http.StatusInternalServerError {
		usedUnits = 0
	}
	return err
}
