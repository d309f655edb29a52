package delivery

import (
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/sink/channel/simulated"
	"forebay/wal/message"
)

// A message may name its provider, but only a provider that is assigned to the message's account.
// If the message names no provider, Forebay uses the first of these that is set: the account's
// provider, the plan's provider, the channel's default provider.
func TestProviderSelection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		rateLimiting := raftstate.RateLimitSettings{Window: account.Duration(time.Minute)}
		rateLimiting.Plans = map[string]account.Plan{
			"plain":   {RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1, Channels: []string{"email"}},
			"premium": {RequestsPerMinute: 1, Burst: 1, MaxConcurrent: 1, Providers: []string{"fast"}},
		}
		ctx, cluster := t.Context(), rafttest.Start(t, rateLimiting)
		for id, assignment := range map[string]struct {
			plan      string
			providers []string
		}{"poor": {plan: "plain"}, "rich": {plan: "premium"}, "own": {"premium", []string{"private"}}} {
			if _, err := cluster.Access.UpdateAccount(ctx, account.UpdateAccount{
				ID:            message.AccountID(id),
				FieldChanges:  account.FieldChanges{Plan: &assignment.plan, Providers: &assignment.providers},
				WebhookSecret: secret.GenerateSigningSecret(),
			}); err != nil {
				t.Fatal(err)
			}
		}
		router := &Router{cfg: RouterConfig{Cluster: cluster}}
		channels := &ChannelSet{enabledByName: map[string]sink.Channel{}, providers: map[string]config.Provider{}}
		for _, name := range []string{"email", "fast", "private"} {
			channels.enabledByName[name], channels.providers[name] = simulated.Channel{},
				config.Provider{Channel: "email"}
		}
		router.ActiveChannels.Store(channels)
		for _, c := range []struct {
			account, requestedProvider, provider string
			allowed                              bool
		}{
			{"poor", "", "email", true}, {"rich", "", "fast", true}, {"own", "", "private", true},
			{"own", "private", "private", true}, {"own", "fast", "fast", false}, {"poor", "private", "private", false},
		} {
			m := &message.Message{
				Account: c.account, Channel: message.ChannelEmail, To: "a@example.org",
				Parts: &message.ChannelFields{Provider: c.requestedProvider},
			}
			if provider := sink.ParseRoute(router.Destination(m)).Service; provider != c.provider ||
				router.HasProvider(m) != c.allowed {
				t.Errorf("account %s requesting provider %q: got provider %s, allowed = %v",
					c.account, c.requestedProvider, provider, router.HasProvider(m))
			}
		}
		failure := router.ValidateMessage(&message.Record{
			Message: message.Message{Account: "poor", Channel: message.ChannelWhatsApp},
		})
		if failure == nil || failure.Code != "channel_not_in_plan" {
			t.Errorf("channel that is not in the plan: got %+v, want channel_not_in_plan", failure)
		}
	})
}
