package reports

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"forebay/sink/retry"
	"forebay/wal/message"
)

// keywordRetries holds the latest keyword of each person for whom the store has failed. Twilio
// repeats a reply for only 15 seconds, which is less than most database failovers take. The zero
// value is ready to use.
type keywordRetries struct {
	mu      sync.Mutex
	pending map[keywordSender]*bool // whether it is STOP; each keyword has its own pointer
	// countByOwner counts the entries of pending. An account can send keywords to its own URL, and
	// must not take the room of others.
	countByOwner map[string]int
}

// keywordSender is a person who writes to a provider. If owner is set, the person writes to that
// account's own number, and the keyword concerns no other account.
type keywordSender struct{ provider, phoneNumber, owner string }

const (
	keywordRetryInterval      = time.Second
	maxKeywordRetries         = 100_000
	maxKeywordRetriesPerOwner = 1000
	// maxConcurrentOwnKeywords limits the keywords at accounts' own numbers that use the store at
	// the same time. An account can invent keywords, but no rate limit may reject one.
	maxConcurrentOwnKeywords = 4
)

// receiveKeyword is like applyKeyword, but this node keeps trying after an error.
func (h *Handler) receiveKeyword(ctx context.Context, sender keywordSender, isStop bool) error {
	err := h.applyKeywordInTurn(ctx, sender, isStop)
	r := &h.keywordRetries
	r.mu.Lock()
	defer r.mu.Unlock()
	hasRoom := len(r.pending) < maxKeywordRetries &&
		(sender.owner == "" || r.countByOwner[sender.owner] < maxKeywordRetriesPerOwner)
	switch {
	// An earlier keyword may be being retried, so this one is applied again after it.
	case r.pending[sender] != nil:
		r.pending[sender] = &isStop
	case err != nil && hasRoom:
		if len(r.pending) == 0 {
			r.pending, r.countByOwner = map[keywordSender]*bool{}, map[string]int{}
		}
		r.pending[sender] = &isStop
		r.countByOwner[sender.owner]++
	}
	return err
}

func (h *Handler) applyKeywordInTurn(ctx context.Context, sender keywordSender, isStop bool) error {
	if sender.owner != "" {
		if err := h.keywordSlots.Acquire(ctx, sender.owner, 1); err != nil {
			return fmt.Errorf("wait for keyword slot: %w", err)
		}
		defer h.keywordSlots.Release(sender.owner, 1)
	}
	return h.applyKeyword(ctx, sender, isStop)
}

// RetryKeywords applies the keywords for which the store has failed, until ctx is canceled.
func (h *Handler) RetryKeywords(ctx context.Context) error {
	r := &h.keywordRetries
	return retry.RunPeriodically(ctx, 0, keywordRetryInterval, func() {
		r.mu.Lock()
		pending := maps.Clone(r.pending)
		r.mu.Unlock()
		for sender, isStop := range pending {
			if h.applyKeyword(ctx, sender, *isStop) != nil {
				return
			}
			r.mu.Lock()
			if r.pending[sender] == isStop {
				delete(r.pending, sender)
				r.countByOwner[sender.owner]--
			}
			r.mu.Unlock()
		}
	})
}

// applyKeyword applies the SMS reply STOP or START that a person has sent to a provider. STOP
// blocks the SMS of the number's owner, or else of every account that has sent to the person through
// that provider. START removes the entries that STOP has added. The number is in E.164 format.
// After an error, repeating the call completes the change.
func (h *Handler) applyKeyword(ctx context.Context, sender keywordSender, isStop bool) error {
	provider, phoneNumber := sender.provider, sender.phoneNumber
	if !isStop {
		if err := h.cfg.Store.LiftStop(ctx, provider, phoneNumber, sender.owner); err != nil {
			return fmt.Errorf("apply START: %w", err)
		}
		return nil
	}
	stop := func(account string, maxEntries int) error {
		return h.cfg.Store.UpdateSuppressions(ctx, []message.Suppression{{
			Account: account, Address: phoneNumber, Scope: message.ScopeSMS, Provider: provider,
			Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}}, maxEntries)
	}
	// The owner can invent replies, so beyond its plan's limit it must have sent to the person.
	if sender.owner != "" {
		_, plan := h.cfg.Cluster.Access.AccountAndPlan(sender.owner)
		if plan == nil { // the account has been deleted
			return nil
		}
		if err := stop(sender.owner, plan.MaxSuppressions()); err == nil {
			return nil
		} else if !errors.Is(err, message.ErrSuppressionListFull) {
			return fmt.Errorf("apply STOP: %w", err)
		}
	}
	accounts, err := h.findSenders(ctx, sender)
	// Each account has its own transaction, which also suppresses its pending messages. A failure
	// then does not undo the entries of other accounts.
	for _, account := range accounts {
		err = errors.Join(err, stop(account, 0))
	}
	if err != nil {
		return fmt.Errorf("apply STOP: %w", err)
	}
	return nil
}

// findSenders returns the accounts that may have sent to a phone number through a provider. After
// an error, it returns those that it has found.
//
// No index finds a message that does not name its provider. One page of the newest messages is
// searched for such messages, and each counts if its account can use the provider. That search comes
// first, so that a message whose outcome is recorded meanwhile is found by one of the two.
func (h *Handler) findSenders(ctx context.Context, sender keywordSender) ([]string, error) {
	provider, phoneNumber := sender.provider, sender.phoneNumber
	newest, listErr := h.cfg.Store.List(ctx, message.Query{Account: sender.owner, To: phoneNumber,
		Channel: message.ChannelHTTP, Mode: message.LiveOnly, OmitContent: true, Limit: 1000})
	accounts, err := h.cfg.Store.ListSenders(ctx, provider, phoneNumber)
	if sender.owner != "" {
		accounts = slices.DeleteFunc(accounts, func(a string) bool { return a != sender.owner })
	}
	for i := range newest.Records {
		r := &newest.Records[i]
		if r.CurrentProvider == "" && mayHaveArrived(&r.State) &&
			h.cfg.Channels.CanSendThrough(r.Account, provider) {
			accounts = append(accounts, r.Account)
		}
	}
	slices.Sort(accounts)
	return slices.Compact(accounts), errors.Join(listErr, err)
}

// mayHaveArrived reports whether a person may have received a message that names no provider.
// Either it was sent at format version 1, or its outcome was not recorded. After a crash, such a
// message can expire or be canceled without another attempt. A canceled reminder does not count,
// because nearly all are canceled before they are due.
func mayHaveArrived(s *message.State) bool {
	switch {
	case !s.SentAt.IsZero(), s.MaybeSent, s.Status == message.Expired:
		return true
	case s.Status == message.Canceled:
		return s.ScheduledAt.IsZero()
	}
	return s.Status.IsPending() && s.StatusAt(time.Now()) != message.Scheduled
}
