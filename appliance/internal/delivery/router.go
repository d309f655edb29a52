package delivery

import (
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/raftstate"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/sink/channel/webhook"
	"forebay/sink/outbound"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// RouterConfig configures a Router. Network and the fields after Logger are optional.
type RouterConfig struct {
	Node     uint16       // this node's ID
	Version  string       // the Forebay version, for the User-Agent header
	Network  sink.Network // nil means the operating system's network
	Cluster  *raftstate.Node
	Format   *compat.Tracker
	Settings config.Source
	Notifier *Notifier
	Pauses   EndpointPauses
	Spool    *email.Spool
	Logger   *slog.Logger

	// IsDevMode makes capture stand in for any provider that is not configured.
	IsDevMode          bool
	OnSimulatedAttempt func(m *message.Message, errorCode string) // see appliance.Options
}

// EndpointPauses reports whether the deliveries to an endpoint must wait after a restore.
type EndpointPauses interface {
	IsEndpointPaused(id string) bool
}

// Router holds the channels, and decides where a message goes and whether it may go there. It reads
// only the configuration and the replicated state.
type Router struct {
	EndpointHealth *webhook.HealthMonitor
	ActiveChannels atomic.Pointer[ChannelSet]

	cfg             RouterConfig
	resolver        *outbound.Resolver
	connections     outbound.ConnectionPool // of all HTTP channels
	webhookFailures webhook.FailureTracker
	reportWatch     reportWatch
	reportSilences  reportSilences
	backgroundTasks sync.WaitGroup // the goroutines that close replaced channels
}

// NewRouter builds the channels from the current configuration. The caller must call Close.
func NewRouter(cfg RouterConfig) *Router {
	rt := &Router{cfg: cfg, resolver: &outbound.Resolver{Network: cfg.Network}}
	rt.EndpointHealth = webhook.NewHealthMonitor(cfg.Logger)
	rt.EndpointHealth.Endpoints = cfg.Cluster.Endpoints
	rt.EndpointHealth.WarnEndpointOwner = cfg.Notifier.notifyEndpointFailing
	rt.ActiveChannels.Store(&ChannelSet{})
	rt.connections.SetLimit(cfg.Settings.RunningConfig().Delivery.Slots)
	rt.swapChannelSet(rt.buildChannelSet(cfg.Settings.RunningConfig()))
	return rt
}

// NewCallback returns the callback message that reports r's status to r's account. It returns nil
// in any of these cases:
//   - There is no callback URL. Test messages use neither the account's URL nor the platform's.
//   - The record r is itself a callback, or is a test event.
//   - The status of r is still "accepted".
func (rt *Router) NewCallback(r *message.Record) *message.Record {
	return rt.newCallback(r,
		func() httpapi.StatusUpdate { return httpapi.NewMessageStatusUpdate(r, time.Now()) })
}

// NewCallbackWith is like NewCallback, for any other update about r.
func (rt *Router) NewCallbackWith(r *message.Record, update httpapi.StatusUpdate) *message.Record {
	return rt.newCallback(r, func() httpapi.StatusUpdate { return update })
}

func (rt *Router) newCallback(
	r *message.Record, newUpdate func() httpapi.StatusUpdate,
) *message.Record {
	callbackURL := r.CallbackURL
	if callbackURL == "" && !r.Test {
		callbackURL = defaultCallbackRecipient(rt.cfg.Cluster.Access, r.Account)
	}
	if callbackURL == "" || r.IsCallback || r.IsTestEvent || r.Status == message.Accepted {
		return nil
	}
	update := newUpdate()
	body, err := json.Marshal(update, json.Deterministic(true))
	if err != nil {
		rt.cfg.Logger.Error("cannot encode callback; skipping it", "id", r.ID, "err", err)
		return nil
	}
	callback := &message.Record{Message: message.Message{Account: r.Account, Channel: message.ChannelWebhook,
		Priority: r.Priority, IsCallback: true, Test: r.Test, Type: update.Type, To: callbackURL,
		ClientRef: r.ID.String(), // lets clients find a message's callbacks
		Body:      string(body), TTL: rt.cfg.Settings.RunningConfig().Channels.Webhook.DefaultTTL,
		TraceParent: r.TraceParent, RequestID: r.RequestID}}
	if len(r.RecipientStates) > 0 { // the body may have addresses that are part of r's content
		callback.ContentExpiresAt = r.ContentExpiresAt
	}
	callback.Destination = rt.Destination(&callback.Message)
	return callback
}

// ValidateMessage returns the reason why an accepted message can never be sent, or nil if there is
// no such reason. The account's plan must include the channel, and the channel must consider the
// message valid.
//
// Messages of a suspended account pass this validation and then wait in the store; see
// IsAccountSuspended.
func (rt *Router) ValidateMessage(r *message.Record) *message.Failure {
	if r.IsCallback {
		return nil
	}
	_, plan := rt.cfg.Cluster.Access.AccountAndPlan(r.Account)
	if plan != nil && !plan.AllowsChannelOf(&r.Message) {
		return channelNotInPlan(r.Channel)
	}
	if rt.IsSMSOutsidePlan(&r.Message) {
		return channelNotInPlan(message.ChannelSMS)
	}
	if r.IsEvent() {
		return nil
	}
	// The API refuses such an email, but the setting may have been removed since.
	if r.Parts != nil && r.Parts.AddUnsubscribeLink && rt.cfg.Settings.RunningConfig().HTTP.PublicURL == "" {
		return &message.Failure{Code: "no_public_url", Category: "channel",
			Message: errNoPublicURL.Error()}
	}
	if channel := rt.validatingChannel(&r.Message); channel != nil {
		return channel.Validate(&r.Message)
	}
	// The channel is disabled, so it cannot validate the message. The message is not rejected; it
	// waits until the channel is enabled.
	return nil
}

func channelNotInPlan(c message.Channel) *message.Failure {
	return &message.Failure{Code: "channel_not_in_plan", Category: "account",
		Message: "the account's plan does not include the channel " + c.String()}
}
