package reports

import (
	"context"
	"slices"
	"testing"
	"time"

	"forebay/raftstate/limiter"
)

// storageQuota is a Limiter with one storage quota for all accounts.
type storageQuota struct {
	Limiter
	bytesLeft int64
}

func (q *storageQuota) ReserveReplyStorage(
	_ context.Context, _ string, bytes int64,
) (func(bool), limiter.Decision) {
	if bytes > q.bytesLeft {
		return nil, limiter.Decision{Reason: limiter.ReasonStorageQuota}
	}
	return func(isStored bool) {
		if isStored {
			q.bytesLeft -= bytes
		}
	}, limiter.Decision{}
}

func TestInventedStartsAreKeptOnlyBrieflyBeyondTheStorageQuota(t *testing.T) {
	h := Handler{cfg: Config{Limiter: &storageQuota{bytesLeft: optInKeyBytes}}}
	var got []time.Duration
	for _, owner := range []string{"eve", "eve", ""} {
		got = append(got, h.reserveOptInKey(t.Context(), owner))
	}
	want := []time.Duration{optInKeyTTL, overQuotaOptInKeyTTL, optInKeyTTL}
	if !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
