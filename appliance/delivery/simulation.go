package delivery

import (
	"cmp"

	"forebay/sink"
	"forebay/sink/gateway"
	"forebay/sink/simulated"
	"forebay/sink/whatsapp"
	"forebay/wal/message"
)

// Test messages and captured messages go to the simulated channel. They are validated by the
// provider that would send them, and end in the status that it would give them. If there is no such
// provider, the defaults of the message's channel apply.

// defaultRecipientParser is the parser of an HTTP provider with the default settings.
var defaultRecipientParser, _ = gateway.NewRecipientParser(gateway.RecipientFormat{})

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

// isToTestNumber reports whether m's delivery is simulated, and its recipient is a phone number
// that selects the outcome. Providers' rules for recipients do not apply to such a number.
func (rt *Router) isToTestNumber(m *message.Message) bool {
	if !simulated.IsTestNumber(m.To) {
		return false
	}
	_, isCaptured := rt.ActiveChannels.Load().enabledByName[rt.providerFor(m)].(simulated.Channel)
	return m.Test || isCaptured
}

// validatingChannel returns the channel that validates m, or nil if m's channel is disabled.
func (rt *Router) validatingChannel(m *message.Message) sink.Channel {
	channels := rt.ActiveChannels.Load()
	channel := channels.enabledByName[rt.providerFor(m)]
	if channel == nil && m.Test || rt.isToTestNumber(m) {
		return channels.simulator
	}
	return channel
}
