package reports

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/time/rate"

	"forebay/httpapi"
	"forebay/raftstate/limiter"
	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// A reply is stored only as the callback that carries it to its account. That callback is appended
// to the WAL like a submitted message, so replication, retention, retries and resends apply to it.
// Its idempotency key identifies the reply, and its client_ref the sender.

// replyReceiver is the provider at whose number a reply has arrived.
type replyReceiver struct {
	provider string
	channel  message.Channel
	owner    message.AccountID // the account that has the number; may be empty
	section  string            // the provider's configuration key; empty if it takes account settings
	account  string            // the provider's reply_account; may be empty
}

// incomingReply is an authenticated and valid reply.
type incomingReply struct {
	sink.Reply
	replyReceiver
}

// key identifies the reply among those of its account. It is a hash, because WhatsApp's IDs contain
// the sender's number.
func (r *incomingReply) key() string {
	return hashText(r.provider + " " + r.From + " " + cmp.Or(r.ProviderID, string(r.Original)))
}

func hashText(text string) string {
	hash := sha256.Sum256([]byte(text))
	return hex.EncodeToString(hash[:16])
}

// acceptReplies returns nil once every reply that has an account to go to is durable. After an
// error, the provider must send the replies again; those that were accepted make no second callback.
func (h *Handler) acceptReplies(ctx context.Context, replies []incomingReply) (err error) {
	quoted, findErr := h.findQuotedMessages(ctx, replies)
	var batch []pendingReply
	isInBatch := map[message.IdempotencyKey]bool{}
	for i := range replies {
		reply := &replies[i]
		if findErr != nil && reply.QuotedProviderID != "" {
			continue // the account is unknown until the store is back
		}
		callback, unassignedCause := h.newReplyCallback(reply, quoted[reply.QuotedProviderID])
		if callback == nil {
			h.replyStats.record(replyUnassigned, reply, unassignedCause)
			continue
		}
		if isInBatch[callback.ScopedIdempotencyKey()] {
			continue
		}
		isInBatch[callback.ScopedIdempotencyKey()] = true
		settle, reserveErr := h.admitReply(ctx, reply, callback)
		if reserveErr == nil {
			batch = append(batch, pendingReply{reply, callback, settle})
		} else if err = reserveErr; errors.Is(err, message.ErrUnavailable) {
			break // each further reply would wait for the cluster again
		}
	}
	return cmp.Or(h.appendReplies(ctx, batch), findErr, err)
}

// findQuotedMessages returns the messages that were replied to, by provider ID. All replies are of
// the same channel.
func (h *Handler) findQuotedMessages(
	ctx context.Context, replies []incomingReply,
) (map[string]*message.Record, error) {
	var providerIDs []string
	for i := range replies {
		if id := replies[i].QuotedProviderID; id != "" {
			providerIDs = append(providerIDs, id)
		}
	}

	quoted := map[string]*message.Record{}
	// An automatic reply can arrive before the attempt's outcome is stored, and must not go to the
	// provider's reply_account instead.
	for _, delay := range []time.Duration{0, providerIDWaitTimeout} {
		if len(providerIDs) == 0 {
			break
		}
		if err := retry.Sleep(ctx, delay); err != nil {
			return nil, err
		}

		records, err := h.cfg.Store.FindByProviderID(ctx, replies[0].channel, providerIDs...)
		if err != nil {
			return nil, err
		}
		for i := range records {
			quoted[records[i].ProviderID] = &records[i]
		}
		providerIDs = slices.DeleteFunc(providerIDs, func(id string) bool { return quoted[id] != nil })
	}
	return quoted, nil
}

// newReplyCallback returns the callback for a reply. quoted is nil if the reply quotes no known
// message. If the reply has nowhere to go, unassignedCause says what to configure.
func (h *Handler) newReplyCallback(
	reply *incomingReply, quoted *message.Record,
) (_ *message.Message, unassignedCause string) {
	access := h.cfg.Cluster.Access
	accountID := reply.owner
	if accountID != "" && quoted != nil && quoted.Account != string(accountID) {
		quoted = nil // the number's previous owner has sent it
	}

	person, quotedCallbackURL := reply.From, ""
	name, hasReplyAccount := message.ParseAccountName(reply.account)
	switch {
	case quoted != nil:
		accountID = message.AccountID(quoted.Account)
		// A person's address at WhatsApp can differ from the one that the application has sent to,
		// and by which it will ask for an erasure.
		person, quotedCallbackURL = quoted.To, quoted.CallbackURL
	case accountID != "":
	case hasReplyAccount:
		accountID = access.CurrentAccountID(name)
	case reply.section == "":
		return nil, "it quotes no known message, and no account has set its phone_number_id " +
			"with PUT /v1/providers/" + reply.provider
	default:
		return nil, "it quotes no known message; set " + reply.section +
			".reply_account to the account that should get such replies"
	}

	acct, plan := access.AccountAndPlan(string(accountID))
	if plan == nil {
		return nil, "its account " + accountID.Name().String() + " does not exist"
	}
	platform, _ := access.PlatformOf(accountID)
	to := cmp.Or(acct.CallbackRecipient(platform), quotedCallbackURL)
	if to == "" {
		return nil, fmt.Sprintf("its account has no callback URL; run `forebay account set %s "+
			"--callback-url URL`", accountID.Name())
	}

	now := time.Now()
	update := httpapi.NewStatusUpdate(httpapi.UpdateTypeReplyReceived, string(accountID),
		cmp.Or(reply.At, now), newReplyView(reply, quoted))
	// Marshal cannot fail, because the provider's object has been parsed with the same options.
	body, _ := json.Marshal(update, json.Deterministic(true), jsontext.AllowDuplicateNames(true),
		jsontext.AllowInvalidUTF8(true))

	m := &message.Message{Account: string(accountID), Channel: message.ChannelWebhook,
		Priority: message.High, IsCallback: true, Type: update.Type, To: to, Body: string(body),
		ClientRef:      message.ReplyClientRef(person),
		TTL:            h.cfg.Settings.RunningConfig().Channels.Webhook.DefaultTTL,
		IdempotencyKey: "\x01reply " + reply.key(),
		Fingerprint:    message.Fingerprint{1}} // a repeat's body can have another timestamp
	if plan.MessageTextRetention > 0 {
		m.ContentExpiresAt = now.Add(time.Duration(plan.MessageTextRetention))
	}
	return m, ""
}

func newReplyView(reply *incomingReply, quoted *message.Record) httpapi.ReplyView {
	v := httpapi.ReplyView{Channel: reply.channel.String(), Provider: reply.provider,
		ProviderID: reply.ProviderID, From: reply.From, Type: reply.Type, Text: reply.Text,
		Original: reply.Original}
	if quoted != nil {
		v.InReplyTo = httpapi.NewQuotedMessageView(quoted)
	}
	return v
}

// pendingReply is a reply for which storage quota is reserved until settle is called.
type pendingReply struct {
	reply    *incomingReply
	callback *message.Message
	settle   func(isStored bool)
}

// admitReply counts a reply against its account's rate limit for replies, and reserves the
// callback's size from the daily storage quota. The error is a problem.RateLimited if the account
// is over a limit or suspended. The repeat of an accepted reply is not counted.
func (h *Handler) admitReply(
	ctx context.Context, reply *incomingReply, callback *message.Message,
) (settle func(isStored bool), _ error) {
	if _, isRepeat := h.cfg.WAL.LookupIdempotencyKey(callback.ScopedIdempotencyKey()); isRepeat {
		return func(bool) {}, nil
	}
	reject := func(cause string, retryAfter time.Duration) error {
		name := message.AccountID(callback.Account).Name().String()
		h.replyStats.record(replyOverQuota, reply, "the account "+name+" "+cause)
		return rateLimitProblem("The reply's account "+cause+".", retryAfter)
	}
	if h.isSuspended(callback.Account) {
		return nil, reject("is suspended", suspendedRetryAfter)
	}
	if retryAfter := h.cfg.Limiter.AdmitReply(callback.Account); retryAfter > 0 {
		return nil, reject("receives replies faster than its plan allows", retryAfter)
	}
	settle, decision := h.cfg.Limiter.ReserveReplyStorage(ctx, callback.Account,
		callback.EstimatedStoreSize())
	if decision.Reason == limiter.ReasonNone {
		return settle, nil
	}
	if decision.Reason != limiter.ReasonStorageQuota {
		return nil, fmt.Errorf("reserve storage quota: %w", message.ErrUnavailable)
	}
	return nil, reject("has used up its plan's bytes_per_day, or replies have used half of it",
		decision.RetryAfter)
}

// suspendedRetryAfter is arbitrary, because nobody knows when a suspension ends.
const suspendedRetryAfter = time.Minute

func (h *Handler) appendReplies(ctx context.Context, batch []pendingReply) error {
	callbacks, receipts := make([]*message.Message, len(batch)), make([]message.Receipt, len(batch))
	for i, p := range batch {
		callbacks[i] = p.callback
	}
	// If the provider hung up and that ended the wait, a stored reply might use no quota.
	err := h.cfg.WAL.AppendBatch(context.WithoutCancel(ctx), callbacks, receipts)
	for i, r := range receipts {
		isNew := r.Err == nil && !r.IsIdempotentReplay
		batch[i].settle(isNew || errors.Is(r.Err, message.ErrCommitTimeout))
		if isNew {
			h.replyStats.record(replyAccepted, batch[i].reply, "")
		}
	}
	if errors.Is(err, message.ErrIdempotencyInProgress) { // providers do not retry after a 409
		return fmt.Errorf("append reply that is already being appended: %w", message.ErrUnavailable)
	}
	return err
}

// replyOutcome is a value of the label "outcome" of the metric forebay_replies_total.
type replyOutcome string

const (
	replyAccepted   replyOutcome = "accepted"
	replyUnassigned replyOutcome = "unassigned" // discarded, because it has nowhere to go
	replyOverQuota  replyOutcome = "over_quota" // its account is over a limit, or suspended
)

// replyStats counts valid replies, and logs why one is not passed on. Requests that are forged or
// unreadable are counted by reportStatsTracker.
type replyStats struct {
	logger      *slog.Logger
	counter     *prometheus.CounterVec
	logLimiters map[replyOutcome]*rate.Limiter // not modified after construction
}

func newReplyStats(logger *slog.Logger, registerer prometheus.Registerer) *replyStats {
	s := &replyStats{logger: logger, logLimiters: map[replyOutcome]*rate.Limiter{},
		counter: promauto.With(registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "forebay_replies_total",
			Help: "Replies from recipients, by outcome.",
		}, []string{"outcome"})}
	for _, outcome := range []replyOutcome{replyAccepted, replyUnassigned, replyOverQuota} {
		s.counter.WithLabelValues(string(outcome)) // exports the series with the value 0
		s.logLimiters[outcome] = rate.NewLimiter(rate.Every(reportLogInterval), 1)
	}
	return s
}

func (s *replyStats) record(outcome replyOutcome, reply *incomingReply, cause string) {
	s.counter.WithLabelValues(string(outcome)).Inc()
	if outcome != replyAccepted && s.logLimiters[outcome].Allow() {
		s.logger.Warn("cannot pass on a reply", "provider", reply.provider, "outcome", outcome,
			"cause", cause)
	}
}
