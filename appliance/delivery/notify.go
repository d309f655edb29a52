package delivery

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/httpapi"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// notifyEndpointFailing notifies an account that one of its endpoints is failing. It is called once
// after a day of failures, and once more when the endpoint is disabled.
func (s *Service) notifyEndpointFailing(ctx context.Context, failingEndpoint *endpoint.Endpoint) {
	data := httpapi.NewEndpointView(failingEndpoint)
	update := httpapi.NewStatusUpdate(httpapi.UpdateTypeEndpointFailing, failingEndpoint.Account, time.Now(), data)
	if failingEndpoint.IsDisabled() {
		update.Type = httpapi.UpdateTypeEndpointDisabled
	}
	s.notifyAccount(ctx, failingEndpoint.Account, update, "endpoint", failingEndpoint.ID, failingEndpoint.Version)
}

// notifyAccount publishes a status update to an account's stream and posts it to the callback URL
// of the account or its platform. If several nodes send an update with the same dedupKey, the
// callback is delivered only once.
func (s *Service) notifyAccount(ctx context.Context, account string, update httpapi.StatusUpdate, dedupKey ...any) {
	s.cfg.PublishStatusUpdate(account, update)
	recipient := s.defaultCallbackRecipient(account)
	if recipient == "" {
		return
	}
	body, err := json.Marshal(update, json.Deterministic(true))
	m := &message.Message{Account: account, Channel: message.ChannelWebhook, Priority: message.High,
		IsCallback: true, Type: update.Type, To: recipient, Body: string(body), TTL: s.cfg.Settings.RunningConfig().Channels.Webhook.DefaultTTL,
		// The prefix avoids collisions with clients' idempotency keys, which never start with a
		// control character.
		IdempotencyKey: "\x01" + fmt.Sprint(dedupKey...)}
	// Use a constant fingerprint instead of a hash of the body. Other nodes may send the same
	// notification with a different timestamp, and those messages must still count as duplicates.
	m.Fingerprint[0] = 1
	if err == nil {
		_, err = s.cfg.AppendToWAL(ctx, m)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrIdempotencyInProgress) && !errors.Is(err, message.ErrIdempotencyMismatch) {
		s.cfg.Logger.Warn("cannot queue a notification for the account's callback URL",
			"account", account, "event", update.Type, "err", err)
	}
}

// NotifyQuotaReached notifies an account that the account has used the given percentage of a quota.
// quotaKey has the form "ACCOUNT/PERIOD" or "ACCOUNT/PERIOD UNIT". NotifyQuotaReached
// does not block.
func (s *Service) NotifyQuotaReached(quotaKey string, percent int64) {
	account, period, _ := strings.Cut(quotaKey, "/")
	period, resource, hasResource := strings.Cut(period, " ")
	data := map[string]any{"period": period, "percent": percent}
	if hasResource {
		data["unit"] = resource
	}
	update := httpapi.NewStatusUpdate(httpapi.UpdateTypeQuotaReached, account, time.Now(), data)
	s.backgroundTasks.Go(func() { s.notifyAccount(context.Background(), account, update, quotaKey, percent) })
}
