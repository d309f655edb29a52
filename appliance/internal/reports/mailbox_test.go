package reports

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink/channel/email"
)

// If a provider is assigned to one account, reports in that provider's bounce mailbox are trusted
// only for the accounts that send through it. All other bounce mailboxes belong to the operator and
// are trusted for every account.
func TestMailboxOfAssignedProviderIsTrustedOnlyForItsAccounts(t *testing.T) {
	listAccounts := func() []account.Account {
		return []account.Account{{ID: "poor"}, {ID: "rich"},
			{ID: "own", ProviderNames: []string{"private", "email"}}}
	}
	canSendThrough := func(account, provider string) bool {
		return provider == "email" || (account == "own" && provider == "private")
	}
	for _, c := range []struct {
		provider, account string
		wantTrusted       bool
	}{{"private", "own", true}, {"private", "rich", false}, {"private", "poor", false},
		{"fast", "rich", true}, {"fast", "own", true}, {"email", "poor", true}, {"email", "own", true}} {
		trusted := mailboxAccountFilter(c.provider, listAccounts, canSendThrough)(c.account)
		if trusted != c.wantTrusted {
			t.Errorf("mailbox of provider %s, account %s: got trusted = %v", c.provider, c.account, trusted)
		}
	}
}

func TestOnlyLeaderKeepsMailboxConnection(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		mailbox := fakes.NewIMAPServer(t)
		channel, err := email.New(email.Config{Resolver: fakes.Resolver(t), TLSConfig: mailbox.ClientTLSConfig(),
			Settings: email.Settings{From: "a@example.org", IMAPAddress: mailbox.Address,
				Username: fakes.SMTPUser, Password: fakes.SMTPPassword}})
		if err != nil {
			t.Fatal(err)
		}
		defer channel.Close()
		h := newUnconfiguredHandler(Config{Cluster: &raftstate.Node{}, Channels: plainTokens{}})
		h.providers.Store(&providerSet{emailChannels: map[string]*email.Channel{"email": channel}})

		var isLeader atomic.Bool
		var poller sync.WaitGroup
		defer poller.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		poller.Go(func() { _ = h.pollMailboxes(ctx, isLeader.Load) })

		for step, want := range []int32{0, 1, 0, 1} {
			isLeader.Store(want == 1)
			time.Sleep(time.Minute)
			if got := mailbox.OpenConnections.Load(); got != want {
				t.Errorf("step %d: %d connections are open, want %d", step, got, want)
			}
		}
	})
}
