package message

import (
	"slices"
	"time"
)

// Channel is the way a message is delivered, such as email or webhook.
//
// To add a channel, give it a constant and a row in traitsByChannel. TestChannelListsAreComplete
// in package appliance lists the places that cannot be derived from that table and checks them
// against it. The channel also needs a package that implements sink.Channel (sink/channel/gateway
// is the smallest example), and a case wherever behavior differs by channel:
//
//	httpapi/payload                          whether a recipient is required, and which are valid
//	appliance/config/providers.go            provider settings and their validation
//	appliance/internal/delivery/channels.go  opening and testing the channel; message destinations
//	sink/channel/simulated/channel.go        simulated outcomes for test API keys
//	sink/dispatch (system tests)             each provider response, next to a healthy account
//
// In the manual, add a page with the channel's table of responses (see
// sink/channel/email/manual_test.go), and document the meaning of "to" in sending.md and
// httpapi/openapi.yaml.
type Channel uint8

// The channels. The numbers are written to disk; never renumber them.
const (
	ChannelArchive  Channel = 1 // messages are only stored, never delivered
	ChannelWhatsApp Channel = 2
	ChannelEmail    Channel = 3
	ChannelWebhook  Channel = 4
	ChannelHTTP     Channel = 5 // any HTTP API that the operator has configured
	ChannelSMS      Channel = 6 // those HTTP APIs whose recipients are phone numbers

	// ChannelUnknown stands for a stored channel name that this version does not recognize, such as
	// a channel that a newer version added. Its value, 127, is the highest possible channel number:
	// the embedded store keeps the number in one byte and uses that byte's top bit as a flag.
	ChannelUnknown Channel = 127
)

// MaxDeliveryReportWait is the longest time that any channel waits for a delivery report.
const MaxDeliveryReportWait = 30 * 24 * time.Hour

const httpReportWindow = 4 * 24 * time.Hour // Vonage reports within 72 hours

// channelTraits are the properties of a channel that other packages depend on.
type channelTraits struct {
	name               string
	since              int  // the format version; 0 means 1
	hasConfigSection   bool // see HasConfigSection
	hasProviders       bool // see HasProviders
	hasDeliveryReports bool // see HasDeliveryReports
	// reportWindow is how long after the last delivery attempt the provider's delivery report may
	// still change the message's status.
	reportWindow        time.Duration
	usesSuppressionList bool // see UsesSuppressionList
}

// traitsByChannel is the single source of truth for channel names and properties.
var traitsByChannel = [...]channelTraits{
	ChannelArchive: {name: "archive"},
	ChannelWhatsApp: {
		name:                "whatsapp",
		hasConfigSection:    true,
		hasProviders:        true,
		usesSuppressionList: true,
		hasDeliveryReports:  true,
		reportWindow:        MaxDeliveryReportWait, // WhatsApp retries delivery for up to 30 days
	},
	ChannelEmail: {
		name:                "email",
		hasConfigSection:    true,
		hasProviders:        true,
		usesSuppressionList: true,
		// A bounce can arrive days late, because SMTP relays retry for 4 to 5 days before they give
		// up (RFC 5321 §4.5.4.1).
		reportWindow: 7 * 24 * time.Hour,
	},
	ChannelWebhook: {name: "webhook", hasConfigSection: true},
	ChannelHTTP: {
		name:                "http",
		hasProviders:        true,
		usesSuppressionList: true,
		reportWindow:        httpReportWindow,
	},
	ChannelSMS: {
		name:                "sms",
		since:               3,
		hasProviders:        true,
		usesSuppressionList: true,
		reportWindow:        httpReportWindow,
	},
}

// Channels lists all known channels in numeric order.
var Channels = func() (all []Channel) {
	for c := ChannelArchive; c.Valid(); c++ {
		all = append(all, c)
	}
	return all
}()

// ChannelNames returns the names of the channels that satisfy hasTrait, for example
// Channel.HasProviders. Pass Channel.Valid to get all names.
func ChannelNames(hasTrait func(Channel) bool) (names []string) {
	for _, c := range Channels {
		if hasTrait(c) {
			names = append(names, c.String())
		}
	}
	return names
}

// ParseChannel returns the channel with the given name, and false if there is none.
func ParseChannel(name string) (Channel, bool) {
	i := slices.IndexFunc(Channels, func(c Channel) bool { return c.String() == name })
	if i < 0 {
		return 0, false
	}
	return Channels[i], true
}

// ParseStoredChannel parses a channel name read from the store. An unrecognized name is not an
// error, because a newer version of Forebay may have written it. The result is then ChannelUnknown
// and true. Only the empty name yields false.
func ParseStoredChannel(name string) (Channel, bool) {
	if c, known := ParseChannel(name); known {
		return c, true
	}
	return ChannelUnknown, name != ""
}

// Valid reports whether this version of Forebay supports the channel. A message with an unsupported
// channel is stored and displayed as usual, and stays queued until Forebay is upgraded to a version
// that supports the channel.
func (c Channel) Valid() bool { return c >= ChannelArchive && int(c) < len(traitsByChannel) }

func (c Channel) traits() channelTraits {
	if !c.Valid() {
		return channelTraits{name: "unknown"}
	}
	return traitsByChannel[c]
}

func (c Channel) String() string { return c.traits().name }

// FormatVersion implements compat.Versioned.
func (c Channel) FormatVersion() int { return max(1, c.traits().since) }

// Transport returns the channel whose implementation and provider settings c uses. That is c
// itself, except for SMS, which is sent and reported on like any other message to an HTTP provider.
func (c Channel) Transport() Channel {
	if c == ChannelSMS {
		return ChannelHTTP
	}
	return c
}

// IsSMS reports whether m goes to a phone number through an HTTP provider. A request or a stored
// message may call that channel sms or http. The message keeps the client's choice.
func (m *Message) IsSMS() bool {
	return m.Channel == ChannelSMS || (m.Channel == ChannelHTTP && CheckPhoneNumber(m.To) == "")
}

// HasConfigSection reports whether the configuration file has a section channels.NAME for the
// channel. A channel with such a section always has a circuit breaker and metrics that are named
// after the channel.
func (c Channel) HasConfigSection() bool { return c.traits().hasConfigSection }

// HasProviders reports whether the channel sends through providers that the operator configures.
// Each account may use a subset of those providers.
func (c Channel) HasProviders() bool { return c.traits().hasProviders }

// HasDeliveryReports reports whether the provider sends a delivery report for every message. SMTP
// relays report only bounces, if anything, and a webhook's HTTP response is already its final
// result. A provider may differ from its channel; see State.ReportExpectation.
func (c Channel) HasDeliveryReports() bool { return c.traits().hasDeliveryReports }

// UsesSuppressionList reports whether the account's suppression list applies to the channel's
// recipients.
func (c Channel) UsesSuppressionList() bool { return c.traits().usesSuppressionList }

// SentIsFinal reports whether a message on this channel counts as successful as soon as the
// provider accepts it. That is the case if the channel's providers do not always send delivery
// reports.
func (c Channel) SentIsFinal() bool { return c.HasProviders() && !c.HasDeliveryReports() }
