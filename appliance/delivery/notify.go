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

// warn tells an account that one of its endpoints fails: once after a day, and once when it is
// switched off.
func (d *Delivery) warn(ctx context.Context, failing *endpoint.Endpoint) {
	data := httpapi.NewEndpointView(failing)
	data.URL = ""
	e := httpapi.NewStatusUpdate(httpapi.UpdateEndpointFailing, failing.Account, time.Now(), data)
	if failing.IsDisabled() {
		e.Type = httpapi.UpdateEndpointDisabled
	}
	d.tell(ctx, failing.Account, e, "endpoint", failing.ID, failing.Version)
}

// tell publishes an event in an account's feed and at its callback address. If several nodes
// publish an event with the same key, the callback address gets it once.
func (d *Delivery) tell(ctx context.Context, account string, e httpapi.StatusUpdate, key ...any) {
	d.cfg.Publish(account, e)
	owner, _ := d.cfg.Group.Access.AccountAndPlan(account)
	if owner.CallbackURL == "" {
		return
	}
	body, err := json.Marshal(e, json.Deterministic(true))
	m := &message.Message{Account: account, Channel: message.ChannelWebhook, Priority: message.High,
		IsCallback: true, Type: e.Type, To: owner.CallbackURL, Body: string(body), TTL: d.cfg.Current().Channels.Webhook.DefaultTTL,
		IdempotencyKey: "\x01" + fmt.Sprint(key...)} // no client's key begins with a control character
	m.Fingerprint[0] = 1 // the same for every body, as bodies have the time in them
	if err == nil {
		_, err = d.cfg.Append(ctx, m)
	}
	if err != nil && ctx.Err() == nil && !errors.Is(err, message.ErrIdempotencyInProgress) && !errors.Is(err, message.ErrIdempotencyMismatch) {
		d.cfg.Logger.Warn("an account could not be told of something at its callback address",
			"account", account, "event", e.Type, "err", err)
	}
}

// QuotaReached tells an account how much of a quota it has used. It does not block.
func (d *Delivery) QuotaReached(quota string, percent int64) {
	account, date, _ := strings.Cut(quota, "/")
	date, of, stored := strings.Cut(date, " ")
	data := map[string]any{"period": date, "percent": percent}
	if stored {
		data["unit"] = of
	}
	e := httpapi.NewStatusUpdate(httpapi.UpdateQuotaReached, account, time.Now(), data)
	d.behind.Go(func() { d.tell(context.Background(), account, e, quota, percent) })
}
