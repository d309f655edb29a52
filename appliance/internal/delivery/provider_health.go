package delivery

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	healthCheckInterval = 2 * time.Second // also how long a check waits for other nodes
	// maxNumbersPerCheck bounds what nodes exchange. Each check picks other numbers at random.
	maxNumbersPerCheck = 64
	// An account is told of a failure once it has lasted for failingCallbackDelay, because the
	// failures of a batch can be known before its successes. An open circuit breaker is not in
	// doubt.
	failingCallbackDelay = 30 * time.Second
	// A number that fails within flappingPeriod of its recovery stays failing for as long.
	flappingPeriod = 10 * time.Minute

	routeReadArrivals = "NODE /providers/arrivals"
)

// ProviderHealth applies the rule in arrivals.go to each provider, for the operator's alert, and to
// each account's own number, for its state and its callbacks.
//
// A message counts under its own provider, whichever provider sends it. A fallback gets the
// messages that have already failed elsewhere, so their fate says little about it.
//
// Each node counts the changes that it writes to the store, with at most maxSlots counts for each
// provider, and for each account that has used it in the last day. When a node sees enough
// failures, it asks the other nodes for their counts, and judges the sum. A node that
// does not respond counts as having no messages.
//
// The state of an account's number is replicated. Every node that counts its messages sends a
// callback when the state changes, and the account gets one of them.
type ProviderHealth struct {
	service          *Service
	failures         atomic.Pointer[map[string]dispatch.ProviderFailure] // see failureOf
	failingProviders atomic.Pointer[[]roster.FailingProvider]

	mu    sync.Mutex
	byKey map[arrivalKey]*trackedArrivals
}

// arrivalKey names a set of messages. Without IsOwnNumber, it covers those that concern the
// operator: all of them, or one account's part.
type arrivalKey struct {
	Provider    string `json:"provider"`
	Account     string `json:"account,omitzero"`
	IsOwnNumber bool   `json:"own,omitzero"`
}

type trackedArrivals struct {
	arrivals
	revision string // of the settings of an own number

	// Only Run uses these fields.
	failingSince time.Time // when this node found that the rule holds
	announcedAt  time.Time // identifies the last change of which this node has told the account
}

func (h *ProviderHealth) settingsOf(key arrivalKey) (own account.ProviderSettings) {
	if key.IsOwnNumber {
		own = h.service.cfg.Cluster.Access.ProviderSettings(message.AccountID(key.Account), key.Provider)
	}
	return own
}

// trackLocked returns the counts for key. Those of an own number start over with new settings.
func (h *ProviderHealth) trackLocked(key arrivalKey) *trackedArrivals {
	t := h.byKey[key]
	if revision := h.settingsOf(key).Revision; t == nil || t.revision != revision {
		t = &trackedArrivals{revision: revision}
		key.Provider, key.Account = strings.Clone(key.Provider), strings.Clone(key.Account)
		h.byKey[key] = t
	}
	return t
}

var outageCodes = []string{"channel_unavailable", "channel_timeout", "outcome_unknown"}

// keysOf returns the sets to which a message of an account belongs. If accounts have their own
// tokens, their trouble concerns the operator only if the provider is unavailable.
func (h *ProviderHealth) keysOf(provider, id string, mayBeOutage bool) (keys []arrivalKey) {
	isOwnNumber := h.service.cfg.Router.ActiveChannels.Load().isPerAccount(provider)
	if isOwnNumber {
		keys = append(keys, arrivalKey{provider, id, true})
	}
	if !isOwnNumber || mayBeOutage || h.service.SharesToken(provider) {
		keys = append(keys, arrivalKey{provider, id, false}, arrivalKey{Provider: provider})
	}
	return keys
}

// Record implements sink.StoreListener.OnArrivalChanges.
func (h *ProviderHealth) Record(changes []sink.ArrivalChange) {
	rt, now := h.service.cfg.Router, time.Now()
	for _, change := range changes {
		r := change.Record
		if rt.IsAccountSuspended(r.Account) { // its messages expire because nothing is sent
			continue
		}
		h.service.recordAcceptance(change)
		provider := rt.providerFor(&r.Message)
		keysOf := func(a sink.Arrival) []arrivalKey {
			if !a.HasArrived && !a.HasFailed {
				return nil
			}
			return h.keysOf(provider, r.Account,
				a.HasArrived || (a.Error != nil && slices.Contains(outageCodes, a.Error.Code)))
		}
		oldKeys, newKeys := keysOf(change.Before), keysOf(change.After)
		h.mu.Lock()
		for _, key := range oldKeys {
			if !slices.Contains(newKeys, key) {
				h.recordLocked(key, change.Before, sink.Arrival{}, now)
			}
		}
		for _, key := range newKeys {
			if slices.Contains(oldKeys, key) {
				h.recordLocked(key, change.Before, change.After, now)
			} else {
				h.recordLocked(key, sink.Arrival{}, change.After, now)
			}
		}
		all := arrivalKey{Provider: provider}
		if change.After.HasFailed && slices.Contains(newKeys, all) {
			if m, counts := newFailedMessage(r, change.Before.HasFailed); counts {
				t := h.trackLocked(all)
				t.Streak = t.Streak.with(m)
			}
		}
		h.mu.Unlock()
	}
}

func (h *ProviderHealth) recordLocked(key arrivalKey, before, after sink.Arrival, now time.Time) {
	if before.HasArrived && cmp.Or(before.SentAt, now).Before(h.settingsOf(key).UpdatedAt) {
		return // the message was sent with other settings
	}
	h.trackLocked(key).record(before, after, now)
}

// read returns a copy of this node's counts for each key.
func (h *ProviderHealth) read(keys []arrivalKey) []arrivals {
	h.mu.Lock()
	defer h.mu.Unlock()
	counts, now := make([]arrivals, len(keys)), time.Now().Unix()
	for i, key := range keys {
		counts[i] = h.trackLocked(key).plus(1, arrivals{}, now)
	}
	return counts
}

// gather returns this node's counts for each key, and those of the cluster.
func (h *ProviderHealth) gather(
	ctx context.Context, nodes *admin.NodeRPC, keys []arrivalKey,
) (local, sums []arrivals) {
	if len(keys) == 0 {
		return nil, nil
	}
	local = h.read(keys)
	sums = slices.Clone(local)
	ctx, cancel := context.WithTimeout(ctx, healthCheckInterval)
	defer cancel()
	req := admin.NodeRequest{Route: routeReadArrivals, Body: keys}
	admin.CallOtherNodes(ctx, nodes, req, func(counts []arrivals, _ error) {
		for i := range min(len(counts), len(keys)) {
			sums[i] = sums[i].plus(1, counts[i], time.Now().Unix())
		}
	})
	return local, sums
}

// failureOf returns the zero value unless the provider is failing.
func (h *ProviderHealth) failureOf(provider string) (failure dispatch.ProviderFailure) {
	if failures := h.failures.Load(); failures != nil {
		failure = (*failures)[provider]
	}
	return failure
}

// Run applies the rule until ctx is canceled. It always returns nil.
func (h *ProviderHealth) Run(ctx context.Context, nodes *admin.NodeRPC) error {
	var streaks sync.WaitGroup
	defer streaks.Wait()
	streaks.Go(func() { h.watchStreaks(ctx, nodes) })

	for retry.Sleep(ctx, healthCheckInterval) == nil {
		waiting, rejectsOperator := h.countWaiting()
		providers, numbers := h.findSuspects(waiting)
		h.checkProviders(ctx, nodes, providers, rejectsOperator)
		_, sums := h.gather(ctx, nodes, numbers)
		// Without a quorum, the numbers must not hold up the next check of the providers.
		writeCtx, cancel := context.WithTimeout(ctx, healthCheckInterval)
		for i := 0; i < len(numbers) && writeCtx.Err() == nil; i++ {
			h.checkNumber(writeCtx, numbers[i], sums[i])
		}
		cancel()
	}
	return nil
}

// countWaiting returns this node's values for arrivals.Waiting, with an entry for every open
// breaker of an account. It also returns the providers that reject the token which accounts share.
func (h *ProviderHealth) countWaiting() (
	waiting map[arrivalKey]int, rejectsOperator map[string]bool,
) {
	s := h.service
	waiting, rejectsOperator = map[arrivalKey]int{}, map[string]bool{}
	ready := s.latestBacklogCounts.Load().readyBySender
	for sender, ownProvider := range s.Dispatcher.ThrottledSenders() {
		for _, key := range h.keysOf(ownProvider, sender.Account, false) {
			waiting[key] += ready[sender]
		}
	}
	for _, b := range s.cfg.Cluster.Breakers.NotableStatuses() {
		route := sink.ParseRoute(b.Name)
		if route.Kind != sink.RouteOwnAccount || b.ForcedState != "" {
			continue
		}
		count := ready[dispatch.Sender{Provider: route.Provider, Account: route.Target}]
		if b.LastFailureWasFatal && s.SharesToken(route.Provider) && count > 0 {
			// No account can fix that, so one waiting message is enough.
			rejectsOperator[route.Provider], count = true, max(count, minExcessFailures)
		}
		for _, key := range h.keysOf(route.Provider, route.Target, !b.LastFailureWasFatal) {
			waiting[key] += count
		}
	}
	return waiting, rejectsOperator
}

// findSuspects returns the providers and the own numbers whose state may have changed, as far as
// this node can tell. It also updates the counts with waiting, forgets those that are too old,
// and announces the changes that other nodes have made.
func (h *ProviderHealth) findSuspects(
	waiting map[arrivalKey]int,
) (providers, numbers []arrivalKey) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for key := range waiting {
		h.trackLocked(key)
	}

	now, worst := time.Now().Unix(), map[string]*arrivals{}
	for key, t := range h.byKey {
		count, isHeld := waiting[key]
		t.Waiting, t.Worst = count, ""

		latest := t.latest(minLatestMessages, false, now)
		isFresh := t.hasFailedWithin(latestPeriod, now)
		isSuspect := !t.failingSince.IsZero() || (isFresh && latest.haveMostlyFailed()) ||
			(len(t.Streak) > 0 && t.sinceFailure(now) <= latestPeriod)

		switch {
		case key.Account == "" && isSuspect:
			b := h.service.channelBacklog(key.Provider)
			t.hasBacklog = b.ReadyCount+b.DeferredCount > b.ScheduledCount
			providers = append(providers, key)
		case !isHeld && now-t.FailedAt/1000 >= arrivalHistory &&
			!t.hasSlot(arrivalHistory, now, func(arrivalSlot) bool { return true }):
			delete(h.byKey, key)
		case key.IsOwnNumber:
			own := h.settingsOf(key)
			h.announce(key, t, own)
			if own.Health.IsFailing() {
				isSuspect = t.hasRecovered(now)
			}
			if (isSuspect || (isHeld && own.Health.ErrorCode != codeChannelAuth)) &&
				len(numbers) < maxNumbersPerCheck {
				numbers = append(numbers, key)
			}
		case key.Account != "" && t.hasFailedWithin(activePeriod, now):
			excess := latest.failed - latest.accepted
			if !isFresh { // an account that is failing now comes first, but not for a stray failure
				excess = min(excess, minFailedRecipients)
			}
			worst[key.Provider] = cmp.Or(worst[key.Provider], &arrivals{})
			worst[key.Provider].nominate(key.Account, excess)
		}
	}

	for provider, nominee := range worst {
		t := h.trackLocked(arrivalKey{Provider: provider})
		t.Worst, t.WorstExcess = nominee.Worst, nominee.WorstExcess
	}

	return providers, numbers
}

// updateFailing sets the failingSince of key to match the result of the rule.
func (h *ProviderHealth) updateFailing(
	key arrivalKey, rule func(wasFailing bool) bool,
) *trackedArrivals {
	h.mu.Lock()
	t := h.trackLocked(key)
	h.mu.Unlock()
	if rule(!t.failingSince.IsZero()) {
		t.failingSince = cmp.Or(t.failingSince, time.Now())
	} else {
		t.failingSince = time.Time{}
	}
	return t
}

func (h *ProviderHealth) checkProviders(
	ctx context.Context, nodes *admin.NodeRPC, providers []arrivalKey,
	rejectsOperator map[string]bool,
) {
	// The first round only finds the worst accounts. In the second, each node counts the provider
	// and that account at the same instant.
	keys := slices.Clone(providers)
	_, sums := h.gather(ctx, nodes, providers)
	for i, key := range providers {
		keys = append(keys, arrivalKey{Provider: key.Provider, Account: sums[i].Worst})
	}
	local, sums := h.gather(ctx, nodes, keys)

	failures, now := map[string]dispatch.ProviderFailure{}, time.Now().Unix()
	for i, key := range providers {
		worst, old := len(providers)+i, h.failureOf(key.Provider)
		isShared := !h.service.cfg.Router.ActiveChannels.Load().isPerAccount(key.Provider)
		h.updateFailing(key, func(wasFailing bool) bool {
			isFailing, isGeneral := providerArrivals{sums[i], sums[worst]}.judge(
				providerArrivals{local[i], local[worst]}, isShared || rejectsOperator[key.Provider],
				wasFailing, old.Text != "" && old.Account == "", now)
			if isGeneral {
				failures[key.Provider] = dispatch.ProviderFailure{Text: sums[i].describe(now)}
			} else if isFailing && isShared { // an account with its own number is told itself
				failures[key.Provider] = dispatch.ProviderFailure{Text: sums[worst].describe(now),
					Account: message.AccountID(keys[worst].Account).Name().String()}
			}
			return isFailing
		})
	}

	h.failures.Store(&failures)
}

// checkNumber changes the state of an account's own number if necessary.
func (h *ProviderHealth) checkNumber(ctx context.Context, key arrivalKey, sum arrivals) {
	cluster, providers := h.service.cfg.Cluster, h.service.cfg.Router.AccountProviders()
	id, own := message.AccountID(key.Account), h.settingsOf(key)
	now := time.Now().UTC().Truncate(time.Millisecond)

	status := cluster.Breakers.Status(account.ProviderService(key.Provider, id))
	isOpen := isOpenOnAnyNode(&status) && status.ForcedState == ""
	t := h.updateFailing(key, func(wasFailing bool) bool {
		return isOpen || sum.isFailing(wasFailing || own.Health.IsFailing(), now.Unix())
	})

	old, next := own.Health, account.ProviderHealth{ChangedAt: now}
	switch {
	case !own.IsSet():
		return
	// An account that has been told to wait is told again if it must act.
	case isOpen && (!old.IsFailing() ||
		(status.LastFailureWasFatal && old.ErrorCode != codeChannelAuth)):
		err := providers.newView(key.Provider, own, status).Error
		next.ErrorCode, next.ErrorMessage = err.Code, err.Message
	case old.IsFailing():
		if isOpen || !sum.hasRecovered(now.Unix()) ||
			(old.IsFlapping && now.Sub(old.ChangedAt) < flappingPeriod) {
			return
		}
	case t.failingSince.IsZero() || now.Sub(t.failingSince) < failingCallbackDelay:
		return
	default:
		next.ErrorCode, next.ErrorMessage = "messages_rejected", sum.describe(now.Unix())
	}

	next.IsFlapping = now.Sub(old.ChangedAt) < flappingPeriod
	err := cluster.Access.SetProviderHealth(ctx, account.SetProviderHealth{
		Account: id, Provider: key.Provider, Revision: own.Revision, Health: next})
	if err != nil {
		h.service.cfg.Logger.Debug("cannot record the state of an account's number",
			"account", id.Name().String(), "provider", key.Provider, "err", err)
		return
	}

	h.announce(key, t, h.settingsOf(key))
}

// announce tells an account of a recent change of its number's state, whichever node has made it.
// It does not block.
func (h *ProviderHealth) announce(
	key arrivalKey, t *trackedArrivals, own account.ProviderSettings,
) {
	if at := own.Health.ChangedAt; !at.Equal(t.announcedAt) && time.Since(at) < flappingPeriod {
		t.announcedAt = at
		h.service.cfg.Router.AccountProviders().notify(
			message.AccountID(key.Account), key.Provider, own, at.Format(time.RFC3339Nano))
	}
}
