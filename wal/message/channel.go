package message

import (
	"slices"
	"time"
)

// Channel is the kind of way by which a message is sent.
//
// A new channel needs a number and a row in the table below. What can't come from the table is
// compared with it by TestChannelsAreNamedEverywhere in package appliance, which lists the places.
// Then it needs a package in sink that sends, checks and closes (sink/gateway is the smallest), and
// a case wherever channels do different things:
//
//	httpapi/payload/decode.go        whether it needs a recipient, and which ones are valid
//	appliance/config/senders.go      the settings of its senders, and their rules
//	appliance/delivery/channels.go   how it is opened and tried, and where its messages go
//	sink/simulated/channel.go        what test keys get
//	sink/dispatch/answers_test.go    its answers, each beside a healthy account
//
// The manual needs its table of answers in delivery.md (see sink/email/manual_test.go), and
// what "to" means in sending.md and httpapi/openapi.yaml.
type Channel uint8

// The channels. The numbers are written to disk; never renumber them.
const (
	ChannelArchive  Channel = 1 // kept in the database, nothing is sent
	ChannelWhatsApp Channel = 2
	ChannelEmail    Channel = 3
	ChannelWebhook  Channel = 4
	ChannelHTTP     Channel = 5 // any service whose call the operator has configured

	// ChannelUnknown stands for a channel of a newer version, where only its name was stored. No
	// channel has a higher number: the embedded store uses the eighth bit for something else.
	ChannelUnknown Channel = 127
)

// MaxReportWindow is the longest time for which any provider's reports are waited for.
const MaxReportWindow = 30 * 24 * time.Hour

// channelTraits are what the rest of the program needs to know about a channel.
type channelTraits struct {
	name                string
	hasConfigSection    bool          // see HasConfigSection
	hasProviders        bool          // see HasProviders
	hasDeliveryReports  bool          // see Reported
	reportWindow        time.Duration // how long after the last attempt a report may change the status
	usesSuppressionList bool          // see Suppresses
}

// traitsByChannel is the one table of channels.
var traitsByChannel = [...]channelTraits{
	ChannelArchive: {name: "archive"},
	ChannelWhatsApp: {name: "whatsapp", hasConfigSection: true, hasProviders: true, usesSuppressionList: true,
		hasDeliveryReports: true,
		reportWindow:       MaxReportWindow}, // WhatsApp tries to reach a phone for up to 30 days
	ChannelEmail: {name: "email", hasConfigSection: true, hasProviders: true, usesSuppressionList: true,
		reportWindow: 7 * 24 * time.Hour}, // relays give up after 4 to 5 days (RFC 5321 §4.5.4.1)
	ChannelWebhook: {name: "webhook", hasConfigSection: true},
	ChannelHTTP:    {name: "http", hasProviders: true, usesSuppressionList: true},
}

// Channels lists every channel in the order of their numbers.
var Channels = func() (all []Channel) {
	for c := ChannelArchive; c.Valid(); c++ {
		all = append(all, c)
	}
	return all
}()

// ChannelNames returns the names of the channels that have a trait, such as Channel.HasProviders.
// With Channel.Valid it returns all.
func ChannelNames(hasTrait func(Channel) bool) (names []string) {
	for _, c := range Channels {
		if hasTrait(c) {
			names = append(names, c.String())
		}
	}
	return names
}

func ParseChannel(name string) (Channel, bool) {
	i := slices.IndexFunc(Channels, func(c Channel) bool { return c.String() == name })
	if i < 0 {
		return 0, false
	}
	return Channels[i], true
}

// ParseStoredChannel reads a name that a store has kept. A newer version may have written it.
func ParseStoredChannel(name string) (Channel, bool) {
	if c, known := ParseChannel(name); known {
		return c, true
	}
	return ChannelUnknown, name != ""
}

// Valid reports whether this version knows the channel. A message of another one is kept and
// shown like any other, and waits for a version that can send it.
func (c Channel) Valid() bool { return c >= ChannelArchive && int(c) < len(traitsByChannel) }

func (c Channel) traits() channelTraits {
	if !c.Valid() {
		return channelTraits{name: "unknown"}
	}
	return traitsByChannel[c]
}

func (c Channel) String() string { return c.traits().name }

// HasConfigSection reports whether the channel is configured under channels.NAME. Then it is also a
// service of that name, with a breaker and metrics that are always there.
func (c Channel) HasConfigSection() bool { return c.traits().hasConfigSection }

// HasProviders reports whether messages go by one of the senders that the operator has configured,
// of which each account may use some.
func (c Channel) HasProviders() bool { return c.traits().hasProviders }

// HasDeliveryReports reports whether the provider says what becomes of each message after it was sent. Mail
// relays only speak of those that come back, if at all, and with a webhook there is nothing left
// to say.
func (c Channel) HasDeliveryReports() bool { return c.traits().hasDeliveryReports }

// UsesSuppressionList reports whether the account's suppression list applies to the channel's recipients.
func (c Channel) UsesSuppressionList() bool { return c.traits().usesSuppressionList }

// SentIsFinal reports whether a message has done well once its provider has taken it, as there may
// never be a report of it.
func (c Channel) SentIsFinal() bool { return c.HasProviders() && !c.HasDeliveryReports() }
