package reports

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/raftstate/limiter"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// keyword is the SMS reply STOP or START. Providers repeat their requests, and nodes apply them
// late after an outage. In doubt, the person stays opted out: every STOP applies, but a START
// applies only once, and only to the STOPs that were received before it.
type keyword struct {
	sender     keywordSender
	isStop     bool
	receivedAt time.Time
	key        string        // the same for each repeat
	keyTTL     time.Duration // of a START; see sink.OptIn
}

// newKeyword returns a keyword that shares no memory with its request, which it may outlive.
func newKeyword(reply *incomingReply, isStop bool, receivedAt time.Time) keyword {
	owner := strings.Clone(string(reply.owner))
	sender := keywordSender{strings.Clone(reply.provider), strings.Clone(reply.From), owner}
	return keyword{sender: sender, isStop: isStop, receivedAt: receivedAt,
		key: hashText(reply.key() + owner)}
}

// suppression returns the entry that a STOP adds to an account's list.
func (k keyword) suppression(account string) message.Suppression {
	return message.Suppression{Account: account, Address: k.sender.phoneNumber,
		Scope: message.ScopeSMS, Provider: k.sender.provider, Reason: message.ReasonUnsubscribe,
		CreatedAt: k.receivedAt}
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

	// Vonage repeats a request for 24 hours, and Twilio for 15 seconds.
	optInKeyTTL, overQuotaOptInKeyTTL = 48 * time.Hour, time.Minute
	optInKeyBytes                     = 250 // in PostgreSQL
)

// reserveOptInKey returns for how long the store may keep the key of a START. The owner of a number
// can invent any number of them, so they count toward its storage quota.
func (h *Handler) reserveOptInKey(ctx context.Context, owner string) (ttl time.Duration) {
	if owner != "" {
		settle, decision := h.cfg.Limiter.ReserveReplyStorage(ctx, owner, optInKeyBytes)
		if decision.Reason == limiter.ReasonStorageQuota {
			return overQuotaOptInKeyTTL
		}
		settle(true)
	}
	return optInKeyTTL
}

// keywordRetries holds the keywords for which the store has failed, because most database failovers
// take longer than Twilio's retries. It also holds the STOPs whose requests found no room to wait.
// The zero value is ready to use.
type keywordRetries struct {
	mu sync.Mutex
	// byOwner has each sender's keywords, oldest first. No map or slice in it is empty.
	byOwner map[string]map[keywordSender][]keyword
	count   int
	// An account can send keywords to its own URL, and must not take the room of others.
	countByOwner map[string]int
}

func (r *keywordRetries) has(sender keywordSender) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.byOwner[sender.owner][sender] != nil
}

// add does nothing for a repeat, or if there is no room. There is always room for the STOP that
// follows a waiting START.
func (r *keywordRetries) add(k keyword) {
	r.mu.Lock()
	defer r.mu.Unlock()
	owner, earlier := k.sender.owner, r.byOwner[k.sender.owner][k.sender]
	revokesStart := k.isStop && len(earlier) > 0 && !earlier[len(earlier)-1].isStop
	hasRoom := r.count < maxKeywordRetries &&
		(owner == "" || r.countByOwner[owner] < maxKeywordRetriesPerOwner)
	isSame := func(other keyword) bool { return other.key == k.key && other.isStop == k.isStop }
	if (!hasRoom && !revokesStart) || slices.ContainsFunc(earlier, isSame) {
		return
	}
	if r.count == 0 {
		r.byOwner, r.countByOwner = map[string]map[keywordSender][]keyword{}, map[string]int{}
	}
	if r.byOwner[owner] == nil {
		r.byOwner[owner] = map[keywordSender][]keyword{}
	}
	r.byOwner[owner][k.sender] = append(earlier, k)
	r.count++
	r.countByOwner[owner]++
}

// nextRound returns one keyword for each owner: the oldest of any of its senders.
func (r *keywordRetries) nextRound() (round []keyword) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, bySender := range r.byOwner {
		for _, keywords := range bySender {
			round = append(round, keywords[0])
			break
		}
	}
	return round
}

func (r *keywordRetries) removeOldest(sender keywordSender) {
	r.mu.Lock()
	defer r.mu.Unlock()
	bySender := r.byOwner[sender.owner]
	bySender[sender] = bySender[sender][1:]
	if len(bySender[sender]) == 0 {
		delete(bySender, sender)
	}
	if len(bySender) == 0 {
		delete(r.byOwner, sender.owner)
	}
	r.count--
	r.countByOwner[sender.owner]--
}

// receiveKeyword is like applyKeyword, but this node keeps trying after an error.
func (h *Handler) receiveKeyword(ctx context.Context, k keyword) (err error) {
	if h.keywordRetries.has(k.sender) {
		err = fmt.Errorf("apply the person's earlier keywords: %w", message.ErrUnavailable)
	} else {
		err = h.applyKeywordInTurn(ctx, k)
	}
	if err != nil {
		h.keywordRetries.add(k)
	}
	return err
}

func (h *Handler) applyKeywordInTurn(ctx context.Context, k keyword) error {
	if owner := k.sender.owner; owner != "" {
		if k.isStop {
			stop := &ownStop{entry: k.suppression(owner)}
			if err := h.ownStops.Do(ctx, owner, stop); err != nil || stop.isStored {
				return err
			}
		}
		if err := h.keywordSlots.Acquire(ctx, owner, 1); err != nil {
			return fmt.Errorf("wait for keyword slot: %w", err)
		}
		defer h.keywordSlots.Release(owner, 1)
	}
	return h.applyKeyword(ctx, k)
}

// ownStop is a STOP at an account's own number.
type ownStop struct {
	entry    message.Suppression
	isStored bool
}

// storeOwnStops stores one account's STOPs in one transaction, so that those of a campaign do not
// pile up. If they do not all fit in the account's list, it leaves them to applyKeyword.
func (h *Handler) storeOwnStops(ctx context.Context, stops []*ownStop) error {
	owner := stops[0].entry.Account
	if err := h.keywordSlots.Acquire(ctx, owner, 1); err != nil {
		return fmt.Errorf("wait for keyword slot: %w", err)
	}
	defer h.keywordSlots.Release(owner, 1)
	_, plan := h.cfg.Cluster.Access.AccountAndPlan(owner)
	if plan == nil { // the account has been deleted
		return nil
	}
	entries := make([]message.Suppression, len(stops))
	for i, stop := range stops {
		entries[i] = stop.entry
	}
	err := h.cfg.Store.UpdateSuppressions(ctx, entries, plan.MaxSuppressions())
	if err != nil && !errors.Is(err, message.ErrSuppressionListFull) {
		return fmt.Errorf("apply STOP: %w", err)
	}
	for _, stop := range stops {
		stop.isStored = err == nil
	}
	return nil
}

// RetryKeywords applies the keywords for which the store has failed, until ctx is canceled.
// Owners take turns, because each can invent a backlog.
func (h *Handler) RetryKeywords(ctx context.Context) error {
	return retry.RunPeriodically(ctx, 0, keywordRetryInterval, func() {
		for hasProgressed := true; hasProgressed; {
			hasProgressed = false
			for _, k := range h.keywordRetries.nextRound() {
				if err := h.applyKeyword(ctx, k); err == nil {
					h.keywordRetries.removeOldest(k.sender)
					hasProgressed = true
				} else if errors.Is(err, message.ErrUnavailable) || ctx.Err() != nil {
					return
				}
			}
		}
	})
}

// applyKeyword applies the SMS reply STOP or START that a person has sent to a provider. STOP
// blocks the SMS of the number's owner, or else of every account that has sent to the person through
// that provider. START removes the entries that STOP has added. The number is in E.164 format.
// After an error, repeating the call completes the change.
func (h *Handler) applyKeyword(ctx context.Context, k keyword) error {
	sender := k.sender
	provider, phoneNumber := sender.provider, sender.phoneNumber
	if !k.isStop {
		err := h.cfg.Store.LiftStop(ctx, sink.OptIn{Provider: provider, PhoneNumber: phoneNumber,
			Account: sender.owner, ReceivedAt: k.receivedAt, Key: k.key, KeyTTL: k.keyTTL})
		if err != nil {
			return fmt.Errorf("apply START: %w", err)
		}
		return nil
	}

	stop := func(account string, maxEntries int) error {
		entries := []message.Suppression{k.suppression(account)}
		if maxEntries == 0 {
			return h.writes.stops.Do(ctx, account, entries...)
		}
		return h.cfg.Store.UpdateSuppressions(ctx, entries, maxEntries)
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
// A message that does not name its provider counts if its account can use the provider. The search
// for those comes first, so that a message whose outcome is recorded meanwhile is found by one of
// the two.
func (h *Handler) findSenders(ctx context.Context, sender keywordSender) ([]string, error) {
	provider, phoneNumber := sender.provider, sender.phoneNumber
	recent, listErr := h.findRecentMessages(ctx, sender)
	accounts, err := h.cfg.Store.ListSenders(ctx, provider, phoneNumber)
	for i := range recent {
		r := &recent[i]
		if r.CurrentProvider == "" && mayHaveArrived(&r.State) &&
			h.cfg.Channels.CanSendThrough(r.Account, provider) {
			accounts = append(accounts, r.Account)
		}
	}

	if sender.owner != "" {
		accounts = slices.DeleteFunc(accounts, func(a string) bool { return a != sender.owner })
	}
	slices.Sort(accounts)
	return slices.Compact(accounts), errors.Join(listErr, err)
}

// findRecentMessages returns the newest SMS to a person, and those that this node is sending. After
// an error, it returns those that it has found.
//
// It reads only one page. The embedded store has no index of recipients, so reading all pages would
// scan the whole store for each STOP. A campaign is sent oldest first, however, and the page may end
// long before the messages in flight. The dispatcher has those until their outcomes are recorded.
func (h *Handler) findRecentMessages(
	ctx context.Context, sender keywordSender,
) (recent []message.Record, firstErr error) {
	isIncomplete := false
	for _, channel := range []message.Channel{message.ChannelSMS, message.ChannelHTTP} {
		page, err := h.cfg.Store.List(ctx, message.Query{Account: sender.owner,
			To: sender.phoneNumber, Channel: channel, Mode: message.LiveOnly, OmitContent: true,
			Limit: 1000})
		recent = append(recent, page.Records...)
		firstErr = cmp.Or(firstErr, err)
		isIncomplete = isIncomplete || !page.Next.IsZero()
	}
	if !isIncomplete {
		return recent, firstErr
	}

	for _, r := range h.cfg.Dispatcher.CachedMessagesTo(sender.phoneNumber) {
		if r.Channel.Transport() == message.ChannelHTTP {
			recent = append(recent, r)
		}
	}
	return recent, firstErr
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
