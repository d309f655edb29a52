package delivery

import (
	"cmp"
	"strings"

	"forebay/sink"
	"forebay/sink/channel/gateway"
	"forebay/sink/channel/simulated"
	"forebay/sink/channel/whatsapp"
	"forebay/wal/message"
)

// Test messages and captured messages go to the simulated channel. They are validated by the
// provider that would send them, and end in the status that it would give them. If there is no such
// provider, the defaults of the message's channel apply.

// The parsers of an HTTP provider with the default settings, and of one for push notifications.
var (
	defaultRecipientParser, _ = gateway.NewRecipientParser(gateway.RecipientFormat{})
	idRecipientParser, _      = gateway.NewRecipientParser(gateway.RecipientFormat{Kind: "id"})
)

// simulatedRecipientParser returns the parser for an sms or http message that has no provider.
func (rt *Router) simulatedRecipientParser(m *message.Message) *gateway.RecipientParser {
	if rt.cfg.IsDevMode && m.Channel == message.ChannelHTTP && !strings.HasPrefix(m.To, "+") {
		return idRecipientParser
	}
	return defaultRecipientParser
}

// capturesNamedProvider reports whether capture stands in for the provider that m names. It does in
// development mode if there is no such provider, so that an application runs there unchanged.
func (rt *Router) capturesNamedProvider(m *message.Message) bool {
	if !rt.cfg.IsDevMode {
		return false
	}
	channels := rt.ActiveChannels.Load()
	_, isConfigured := channels.providers[m.Parts.Provider]
	return !isConfigured && channels.isCaptured(defaultProvider(m.Channel))
}

// isCaptured reports whether capture stands in for the provider with the given name.
func (s *ChannelSet) isCaptured(name string) bool {
	_, isSimulator := s.enabledByName[name].(simulated.Channel)
	return isSimulator
}

// ConfirmsDelivery implements simulated.Providers.
func (rt *Router) ConfirmsDelivery(m *message.Message) bool {
	if !m.Channel.HasProviders() {
		return true
	}
	channels, name := rt.ActiveChannels.Load(), rt.providerFor(m)
	if _, isConfigured := channels.providers[name]; !isConfigured {
		return m.Channel.HasDeliveryReports()
	}
	return channels.hasDeliveryReports(name)
}

// ValidateForAnyProvider implements simulated.Providers. For the channels other than WhatsApp, the
// public API has applied all such rules.
func (*Router) ValidateForAnyProvider(m *message.Message) *message.Failure {
	switch {
	case m.Channel != message.ChannelWhatsApp:
		return nil
	case simulated.IsTestNumber(m.To):
		return whatsapp.ValidateContent(m)
	}
	return cmp.Or(whatsapp.ValidateRecipient(m.To), whatsapp.ValidateContent(m))
}

// ObserveSimulatedAttempt implements simulated.Providers.
func (rt *Router) ObserveSimulatedAttempt(m *message.Message, errorCode string) {
	if rt.cfg.OnSimulatedAttempt != nil {
		rt.cfg.OnSimulatedAttempt(m, errorCode)
	}
}

// isToTestNumber reports whether m's delivery is simulated, and its recipient is a phone number
// that selects the outcome. Providers' rules for recipients do not apply to such a number.
func (rt *Router) isToTestNumber(m *message.Message) bool {
	if !simulated.IsTestNumber(m.To) {
		return false
	}
	return m.Test || rt.ActiveChannels.Load().isCaptured(rt.providerFor(m))
}

// validatingChannel returns the channel that validates m, or nil if m's channel is disabled.
func (rt *Router) validatingChannel(m *message.Message) sink.Channel {
	channels := rt.ActiveChannels.Load()
	channel := channels.enabledByName[rt.providerFor(m)]
	if (channel == nil && m.Test) || rt.isToTestNumber(m) {
		return channels.simulator
	}
	return channel
}
