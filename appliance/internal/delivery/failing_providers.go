package delivery

import (
	"context"
	"slices"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/sink/retry"
)

// minStreakAge is how long messages must fail before the status shows it. A retry often cures a
// failure, and the failures of a batch can be known before its successes.
const minStreakAge = 10 * time.Second

// FailingProviders returns the providers at which this node has seen messages fail, with no arrival
// on any node since. Unlike an alert, that takes only one message, and is meant only for display.
// The caller must not modify the result.
func (h *ProviderHealth) FailingProviders() []roster.FailingProvider {
	if list := h.failingProviders.Load(); list != nil {
		return *list
	}
	return nil
}

// watchStreaks updates FailingProviders until ctx is canceled.
func (h *ProviderHealth) watchStreaks(ctx context.Context, nodes *admin.NodeRPC) {
	// endedAt has, by provider, this node's arrivals.FailedAt when it saw a streak end. The streak
	// thus stays ended if the node with the arrival restarts.
	endedAt := map[string]int64{}
	for retry.Sleep(ctx, healthCheckInterval) == nil {
		keys := h.listStreaksAfter(endedAt)
		local, sums := h.gather(ctx, nodes, keys)

		var list []roster.FailingProvider
		now := time.Now()
		for i, key := range keys {
			streak := sums[i].currentStreak(now.Unix())
			if len(streak) == 0 {
				endedAt[key.Provider] = local[i].FailedAt
			} else if streak.isWorthShowing(sums[i].sinceFailure(now.Unix()), now) {
				list = append(list, roster.FailingProvider{Provider: key.Provider,
					Since: time.UnixMilli(streak[0].Since).UTC(), Cause: sums[i].LastError})
			}
		}
		h.failingProviders.Store(&list)
	}
}

// listStreaksAfter returns the providers whose streak may have grown since endedAt.
func (h *ProviderHealth) listStreaksAfter(endedAt map[string]int64) (keys []arrivalKey) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for name := range h.service.cfg.Router.ActiveChannels.Load().providers {
		key := arrivalKey{Provider: name}
		if t := h.byKey[key]; t != nil && len(t.Streak) > 0 && t.FailedAt != endedAt[name] {
			keys = append(keys, key)
		}
	}
	return keys
}

// isWorthShowing reports whether a nonempty streak says that its provider is failing. A single
// message may be at fault itself, so it counts only until maxSilence after the last failure.
func (s failureStreak) isWorthShowing(secondsSinceFailure int64, now time.Time) bool {
	blamesProvider := slices.ContainsFunc(s, func(m failedMessage) bool { return m.Recipient != 0 })
	return blamesProvider && now.Sub(time.UnixMilli(s[0].Since)) >= minStreakAge &&
		(len(s) > 1 || secondsSinceFailure < maxSilence)
}
