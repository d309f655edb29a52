package delivery

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/simulated"
	"forebay/wal/message"
)

// TestAnAccountHasItsSenders: a message goes by the sender that it names, else by the account's,
// else by its plan's, else by the channel's own; and an account may name only what is its own.
func TestAnAccountHasItsSenders(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		limiting := raftstate.RateLimiting{Window: account.Duration(time.Minute)}
		limiting.Plans = map[string]account.Plan{
			"plain":   {RequestsPerMinute: 1, Burst: 1, Concurrent: 1, Channels: []string{"email"}},
			"premium": {RequestsPerMinute: 1, Burst: 1, Concurrent: 1, Providers: []string{"fast"}},
		}
		group, err := raftstate.Open(raftstate.Config{NodeID: 1, Dir: t.TempDir(), Fatal: func(err error) { t.Error(err) }, Settings: raftstate.Settings{RateLimiting: limiting}})
		if err != nil {
			t.Fatal(err)
		}
		ctx, stop := context.WithCancel(t.Context())
		ran := make(chan error, 1)
		go func() { ran <- group.Run(ctx) }()
		defer func() {
			stop()
			if err := <-ran; err != nil {
				t.Error(err)
			}
			if err := group.Close(); err != nil {
				t.Error(err)
			}
		}()
		if err := group.WaitReady(ctx); err != nil {
			t.Fatal(err)
		}
		for id, of := range map[string]struct{ plan, senders string }{"poor": {plan: "plain"}, "rich": {plan: "premium"}, "own": {"premium", "private"}} {
			if _, err := group.Access.UpdateAccount(ctx, account.UpdateAccount{ID: message.AccountID(id), Changes: account.Changes{Plan: &of.plan, Providers: &of.senders}, WebhookSecret: message.GenerateWebhookSecret()}); err != nil {
				t.Fatal(err)
			}
		}
		d := &Service{cfg: Config{Cluster: group, CurrentConfig: func() config.Config { return config.Config{} }}}
		now := &ChannelSet{enabled: map[string]sink.Channel{}, providers: map[string]config.Provider{}}
		for _, name := range []string{"email", "fast", "private"} {
			now.enabled[name], now.providers[name] = simulated.Channel{}, config.Provider{Channel: "email"}
		}
		d.ActiveChannels.Store(now)
		for _, c := range []struct {
			account, named, by string
			may                bool
		}{
			{"poor", "", "email", true}, {"rich", "", "fast", true}, {"own", "", "private", true},
			{"own", "private", "private", true}, {"own", "fast", "fast", false}, {"poor", "private", "private", false},
		} {
			m := &message.Message{Account: c.account, Channel: message.ChannelEmail, To: "a@example.org", Parts: &message.Parts{Provider: c.named}}
			if by := sink.ServiceOf(d.Destination(m)); by != c.by || d.IsProviderAllowed(m) != c.may {
				t.Errorf("%s, who names %q, sends by %s, and may: %v", c.account, c.named, by, d.IsProviderAllowed(m))
			}
		}
		// What comes back to an account's own sender speaks for that account; all other mailboxes are
		// the operator's.
		for _, c := range []struct {
			sender, account string
			speaks          bool
		}{{"private", "own", true}, {"private", "rich", false}, {"private", "poor", false},
			{"fast", "rich", true}, {"fast", "own", true}, {"email", "poor", true}, {"email", "own", true}} {
			if speaks := (ReportHandler{Service: d}).mailboxTrustFunc(c.sender)(c.account); speaks != c.speaks {
				t.Errorf("the mailbox of %s speaks for %s: %v", c.sender, c.account, speaks)
			}
		}
		refused := d.ValidateMessage(&message.Record{Message: message.Message{Account: "poor", Channel: message.ChannelWhatsApp}})
		if refused == nil || refused.Code != "channel_not_in_plan" {
			t.Errorf("a channel that the plan does not have: %+v", refused)
		}
	})
}
