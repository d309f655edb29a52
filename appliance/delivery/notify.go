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

// notifyEndpointFailing tells an account that one of its endpoints fails: once after a day, and once when it is
// switched off.
func (s *Service) notifyEndpointFailing(ctx context.Context, failing *endpoint.Endpoint) {
	data := httpapi.NewEndpointView(failing)
	data.URL = ""
	update := httpapi.NewStatusUpdate(httpapi.UpdateEndpointFailing, failing.Account, time.Now(), data)
	if failing.IsDisabled() {
		update.Type = httpapi.UpdateEndpointDisabled
	}
	s.notifyAccount(ctx, failing.Account, update, "endpoint", failing.ID, failing.Version)
}

// notifyAccount publishes an event in an account's feed and at its callback address. If several nodes
// publish an event with the same key, the callback address gets it once.
func (s *Service) notifyAccount(ctx context.Context, account string, update httpapi.StatusUpdate, dedupKey ...any) {
	s.cfg.PublishStatusUpdate(account, update)
	acct, _ := s.cfg.Cluster.Access.AccountAndPlan(account)
	if acct.CallbackURL == "" {
		return
	}
	body, err := json.Marshal(update, json.Deterministic(true))
	m := &message.Message{Account: account, Channel: message.ChannelWebhook, Priority: message.High,
		IsCallback: true, Type: update.Type, To: acct.CallbackURL, Body: string(body), TTL: s.cfg.CurrentConfig().Channels.Webhook.DefaultTTL,
		IdempotencyKey: "\x01" + fmt.Sprint(dedupKey...)} // no client's key begins with a control character
	m.Fingerprint[0] = 1 // the same for every body, as bodies have the time in them
	if err == nil {
		_, err = s.cfg.AppendToWAL(ctx, m)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrIdempotencyInProgress) && !errors.Is(err, message.ErrIdempotencyMismatch) {
		s.cfg.Logger.Warn("an account could not be told of something at its callback address",
			"account", account, "event", update.Type, "err", err)
	}
}

// NotifyQuotaReached tells an account how much of a quota it has used. It does not block.
func (s *Service) NotifyQuotaReached(quota string, percent int64) {
	account, period, _ := strings.Cut(quota, "/")
	period, resource, hasResource := strings.Cut(period, " ")
	data := map[string]any{"period": period, "percent": percent}
	if hasResource {
		data["unit"] = resource
	}
	update := httpapi.NewStatusUpdate(httpapi.UpdateQuotaReached, account, time.Now(), data)
	s.background.Go(func() { s.notifyAccount(context.Background(), account, update, quota, percent) })
}
