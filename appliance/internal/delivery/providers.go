package delivery

import (
	"cmp"
	"slices"
	"time"

	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/sink/channel/webhook"
	"forebay/sink/channel/whatsapp"
	"forebay/wal/message"
)

// allowedProviders returns the providers that an account may use for channel c, with the account's
// default provider first. The dispatcher treats each provider as a separate channel.
//
// allowedProviders checks these sources in order, and uses the first source that has a provider for
// c's transport:
//
//   - the account's own list of providers
//   - the list of providers in the account's plan
//   - the channel's default provider
func (rt *Router) allowedProviders(account string, c message.Channel) []string {
	activeChannels := rt.ActiveChannels.Load()
	acct, plan := rt.cfg.Cluster.Access.AccountAndPlan(account)
	providerLists := [][]string{acct.ProviderNames, nil}
	if plan != nil {
		providerLists[1] = plan.Providers
	}

	for _, list := range providerLists {
		var usable []string
		hasTransport := false
		for _, name := range list {
			provider := activeChannels.providers[name]
			hasTransport = hasTransport || provider.Transport() == c.Transport()
			if provider.CanSend(c) {
				usable = append(usable, name)
			}
		}

		if len(usable) > 0 {
			return usable
		}
		if hasTransport {
			break // sms must not reach providers that http cannot
		}
	}

	name := defaultProvider(c)
	_, isConfigured := activeChannels.providers[name]
	if !isConfigured && activeChannels.enabledByName[name] == nil {
		return nil
	}
	return []string{name}
}

// defaultProvider returns the name of the provider for accounts that have none for channel c. It is
// never "sms": a provider may have that name, and must be assigned like any other.
func defaultProvider(c message.Channel) string { return c.Transport().String() }

// usableProviders is like allowedProviders, but leaves out the providers for which m's account has
// yet to supply its settings. A test message needs no settings.
func (rt *Router) usableProviders(m *message.Message) []string {
	channels := rt.ActiveChannels.Load()
	return slices.DeleteFunc(rt.allowedProviders(m.Account, m.Channel), func(name string) bool {
		return channels.isPerAccount(name) && !m.Test &&
			!rt.cfg.Cluster.Access.ProviderSettings(message.AccountID(m.Account), name).IsSet()
	})
}

// HasProvider reports whether m's account may use the provider that m names. A message that
// names no provider is allowed in two cases: the account has a default provider, or the message is
// a test message.
func (rt *Router) HasProvider(m *message.Message) bool {
	if !m.Channel.HasProviders() {
		return true
	}
	providers := rt.usableProviders(m)
	if m.Parts == nil || m.Parts.Provider == "" {
		return len(providers) > 0 || m.Test
	}
	return slices.Contains(providers, m.Parts.Provider) || rt.capturesNamedProvider(m)
}

// IsSMSOutsidePlan implements httpapi.MessageRouter. A fallback provider needs no check, because
// configuration validation requires it to have the same recipient format.
func (rt *Router) IsSMSOutsidePlan(m *message.Message) bool {
	if m.Channel.Transport() != message.ChannelHTTP || rt.cfg.Cluster.Access.MaySendSMS(m.Account) {
		return false
	}
	if provider, ok := rt.ActiveChannels.Load().providers[rt.providerFor(m)]; ok {
		return provider.CanSend(message.ChannelSMS)
	}
	return m.IsSMS() // the delivery is simulated, or waits until the provider is configured
}

// PinProvider implements httpapi.MessageRouter. An accepted message thus keeps its sender, whatever
// settings the account sets or removes before the message is sent.
func (rt *Router) PinProvider(m *message.Message) {
	channels := rt.ActiveChannels.Load()
	if !channels.hasPerAccountProvider || !m.Channel.HasProviders() ||
		(m.Parts != nil && m.Parts.Provider != "") {
		return
	}
	if usable := rt.usableProviders(m); len(usable) > 0 && channels.isPerAccount(usable[0]) {
		m.Parts = new(*cmp.Or(m.Parts, &message.ChannelFields{}))
		m.Parts.Provider = usable[0]
	}
}

// providerFor returns the name of the provider that sends m. If m has no provider, providerFor
// returns the defaultProvider of m's channel.
func (rt *Router) providerFor(m *message.Message) string {
	if m.Parts != nil && m.Parts.Provider != "" {
		if rt.capturesNamedProvider(m) {
			return defaultProvider(m.Channel)
		}
		return m.Parts.Provider
	}
	// PinProvider would have named a provider that takes account settings.
	allowed, channels := rt.allowedProviders(m.Account, m.Channel), rt.ActiveChannels.Load()
	i := slices.IndexFunc(allowed, func(name string) bool { return !channels.isPerAccount(name) })
	return append(allowed, defaultProvider(m.Channel))[max(i, 0)]
}

// Destination returns the value of message.Record.Destination for m. Test messages get separate
// destinations with the prefix "test:". An event has no destination. Instead, each of the event's
// per-endpoint deliveries has its own destination.
//
// The callback of a test message is really sent. Its destination has the suffix "/test", so that
// its failures do not slow down live callbacks to the same URL.
func (rt *Router) Destination(m *message.Message) string {
	if m.IsEvent() {
		return ""
	}

	destination := m.Channel.String()
	switch m.Channel {
	case message.ChannelWebhook:
		destination = webhook.DestinationFor(m.To)
		if webhook.IsToPlatform(m) {
			platform, _ := rt.cfg.Cluster.Access.PlatformOf(message.AccountID(m.Account))
			destination = webhook.DestinationForPlatform(platform.Name())
		}
		if m.IsTestEvent {
			destination += "/" + sink.TestEventPath
		} else if !m.ResendOf.IsZero() && rt.isEndpointOrdered(m.To) {
			destination += webhook.ResendDestinationSuffix
		}
	case message.ChannelEmail:
		destination = email.DestinationFor(rt.providerFor(m), m)
	case message.ChannelWhatsApp, message.ChannelHTTP, message.ChannelSMS:
		// Treat the whole HTTP provider as one destination. Email and WhatsApp split their
		// recipients into groups that can fail independently, such as domains or countries. No such
		// groups are known for an HTTP provider.
		destination = rt.providerFor(m)
		if rt.ActiveChannels.Load().isPerAccount(destination) {
			destination = account.ProviderService(destination, message.AccountID(m.Account))
		} else if m.Channel == message.ChannelWhatsApp {
			destination = whatsapp.Destination(destination, m)
		}
	}

	switch {
	case m.Test && m.IsCallback:
		return destination + "/test"
	case m.Test:
		return sink.TestChannelName + ":" + destination
	}
	return destination
}

// ProviderOptOut implements sink.Router. No email provider reports opt-outs.
func (rt *Router) ProviderOptOut(r *message.Record) message.Suppression {
	channels := rt.ActiveChannels.Load()
	if !channels.hasFallback || !r.Channel.HasProviders() || r.Channel == message.ChannelEmail || r.Test {
		return message.Suppression{}
	}

	provider := r.CurrentProvider
	if provider == "" {
		provider = rt.providerFor(&r.Message)
	}
	if channels.providers[provider].Fallback == "" {
		return message.Suppression{}
	}
	return message.Suppression{Account: message.ProvidersAccount, Address: r.NormalizedRecipients()[0],
		Scope: r.SuppressionScope(), Provider: provider, Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}
}

// ProvidersBefore returns the providers in whose place r's current one would send it. There are none
// unless r has moved to a fallback.
func (rt *Router) ProvidersBefore(r *message.Record) []string {
	if r.CurrentProvider == "" || r.Channel == message.ChannelEmail {
		return nil
	}
	chain := rt.fallbackChain(rt.providerFor(&r.Message))
	return chain[:max(slices.Index(chain, r.CurrentProvider), 0)]
}
