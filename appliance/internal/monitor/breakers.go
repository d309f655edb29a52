package monitor

import (
	"cmp"
	"slices"

	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// maxListedBreakers caps the lists of webhook hosts and accounts in a Status. Each of them has its
// own breaker, so there may be thousands.
const maxListedBreakers = 100

// FailingAccounts summarizes the open breakers named PROVIDER:ACCOUNT, which belong to accounts
// with their own settings for a provider.
type FailingAccounts struct {
	AccountBacklog
	// OwnCredentials covers the accounts whose own token the provider rejects. Like a failing
	// webhook receiver, they concern only their owners. For the others, the provider may be
	// unreachable, or may reject the operator's token.
	OwnCredentials AccountBacklog   `json:"own_credentials"`
	Top            []FailingAccount `json:"top"` // those with the most messages first
}

// AccountBacklog counts accounts, and the messages that wait behind their breakers.
type AccountBacklog struct {
	Count             int            `json:"count"`
	MessagesByChannel map[string]int `json:"messages"`
}

func (b *AccountBacklog) add(channel string, messages int) {
	if b.MessagesByChannel == nil {
		b.MessagesByChannel = map[string]int{}
	}
	b.Count++
	b.MessagesByChannel[channel] += messages
}

// FailingAccount is an account that cannot send through a provider.
type FailingAccount struct {
	Breaker  string `json:"name"`
	Provider string `json:"provider"`
	Account  string `json:"account"`
	Messages int    `json:"messages"`
	Cause    string `json:"cause"`
}

// DeliveryQueues describes the delivery queues for Status.AddBreakers.
type DeliveryQueues interface {
	QueuedByService() map[string]int
	ChannelOf(provider string) string
	SharesToken(provider string) bool
}

// AddBreakers fills in s.Breakers and s.FailingAccounts from all breakers, which must be sorted by
// name.
func (s *Status) AddBreakers(all []breaker.Status, queues DeliveryQueues) {
	var forcedCount, hostCount int
	var accounts []breaker.Status
	for _, b := range all {
		route := sink.ParseRoute(b.Name)
		hasOwner := route.Target != ""
		isListed := !hasOwner
		switch {
		case !hasOwner:
		// Forcing a provider's breaker open forces those of all its hosts or accounts.
		case b.ForcedState == breaker.ForcedOpen && s.isForcedOpen(route.Provider):
		case b.ForcedState != "":
			forcedCount++
			isListed = forcedCount <= maxListedBreakers
		case b.State == breaker.StateClosed && len(b.OpenOnNodes) == 0:
		case route.Kind == sink.RouteEndpoint:
			hostCount++
			isListed = hostCount <= maxListedBreakers
		default:
			accounts = append(accounts, b)
		}
		if isListed {
			s.Breakers = append(s.Breakers, b)
		}
	}
	if len(accounts) > 0 {
		s.FailingAccounts = summarizeFailingAccounts(accounts, queues)
	}
}

func summarizeFailingAccounts(open []breaker.Status, queues DeliveryQueues) (f FailingAccounts) {
	queued := queues.QueuedByService()
	for _, b := range open {
		route := sink.ParseRoute(b.Name)
		provider, owner := route.Provider, route.Target
		channel, messages := queues.ChannelOf(provider), queued[b.Name]
		f.add(channel, messages)
		if b.LastFailureWasFatal && !queues.SharesToken(provider) {
			f.OwnCredentials.add(channel, messages)
		}
		f.Top = append(f.Top, FailingAccount{Breaker: b.Name, Provider: provider,
			Account: message.AccountID(owner).Name().String(), Messages: messages, Cause: b.Reason})
	}
	slices.SortStableFunc(f.Top, func(a, b FailingAccount) int {
		return cmp.Compare(b.Messages, a.Messages)
	})
	f.Top = f.Top[:min(len(f.Top), maxListedBreakers)]
	return f
}

func (s *Status) isForcedOpen(name string) bool {
	return slices.ContainsFunc(s.Breakers, func(b breaker.Status) bool {
		return b.Name == name && b.ForcedState == breaker.ForcedOpen
	})
}
