package pace

import (
	"fmt"
	"testing"
	"time"

	"forebay/sink"
)

// TestRejectionTrackingUsesBoundedMemory checks that the memory for tracking rejections stays
// bounded when every rejected message has a new recipient and a new domain.
func TestRejectionTrackingUsesBoundedMemory(t *testing.T) {
	history, limiter, now := newResponseHistory(time.Now()), newLimiter(&rateLimitPolicy, nil), time.Now()
	rejection := &sink.DeliveryError{Classification: sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure}}
	for i := range maxResponseHistoryEntries {
		now = now.Add(100 * time.Millisecond)
		r := &Request{Account: "a", Route: sink.ParseRoute(fmt.Sprint("email/", i))}
		r.Recipient = fmt.Sprint(i)
		history.recordRejection(r, nil, rejection, now)
		limiter.recordRejectedRequest(r, now)
	}
	// The limiter keeps the token bucket of a recipient or a destination for at most 70 s. The loop
	// above sends ten messages per second, so at most 700 recipient buckets and 700 destination
	// buckets can remain.
	if scopeCount, bucketCount := len(history.scopes), len(limiter.buckets); scopeCount > maxResponseHistoryEntries+2 ||
		bucketCount > 2*700+2 {
		t.Errorf("the history has %d scopes, and the limiter %d buckets", scopeCount, bucketCount)
	}
	other := &Request{Account: "b", Route: sink.ParseRoute("email/new.example")}
	history.recordAccepted(other, nil, true, now)
	for range minRejectionsForOutage {
		history.recordRejection(other, nil, rejection, now)
	}
	if s := history.scopes[limitScope{kind: scopeAccount, account: "b"}]; s == nil || !history.inOutage(other) {
		t.Error("a full history does not notice another account's outage")
	}
	now = now.Add(rejectionHistoryTTL + time.Minute)
	history.recordAccepted(&Request{Account: "a", Route: sink.ParseRoute("email/0")}, nil, true, now)
	limiter.recordAcceptedRequest(&Request{Account: "a", Route: sink.ParseRoute("email/0"), Recipient: "0"}, now)
	if scopeCount, bucketCount := len(history.scopes), len(limiter.buckets); scopeCount > 0 || bucketCount > 0 {
		t.Errorf("%d scopes and %d buckets are left long after the last rejection", scopeCount, bucketCount)
	}
}
