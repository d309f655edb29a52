package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// Settings say how messages are sent: they are the dispatcher's keys in the section delivery.
// Package config explains the tags.
type Settings struct {
	// MaxAttempts is for one message; 0 means that it is tried until it expires.
	MaxAttempts int `yaml:"max_attempts" default:"0" range:"0 100" change:"live"`
	// BaseDelay comes before the first retry. No delay is longer than MaxDelay, unless the service
	// asks for that.
	BaseDelay time.Duration `yaml:"base_delay" default:"1s" range:"1ms 7d" change:"live"`
	MaxDelay  time.Duration `yaml:"max_delay" default:"4h" range:"1ms 7d" change:"live"`
	// A channel makes Workers calls at once to destinations that answer quickly, and SlowSlots to
	// all others.
	Workers   int `yaml:"workers_per_channel" default:"32" range:"1 10000" change:"live"`
	SlowSlots int `yaml:"slow_workers_per_channel" default:"1000" range:"1 100000" change:"live"`

	UnknownOutcome UnknownOutcomePolicy `yaml:"unknown_outcome" default:"retry" oneof:"retry fail" change:"live"`

	// AttemptTimeout is for one attempt, unless its channel has a time of its own. It is also how
	// long attempts may go on after the right to send has ended: then another node takes the queue
	// over.
	AttemptTimeout time.Duration `yaml:"-"`
	// CacheBytes is about how many bytes each channel has for deliveries; less if operators have added
	// senders.
	CacheBytes int `yaml:"-"`
	// ShutdownGrace is how long attempts under way may take after a stop, and then their recording.
	ShutdownGrace time.Duration `yaml:"-"`
	// Channels has the channels that are on, by the names with which their destinations begin.
	// Messages for others wait.
	Channels map[string]ChannelSettings `yaml:"-"`
}

type ChannelSettings struct {
	// Channel makes the attempts. nil means that the channel is switched off.
	Channel sink.Channel
	// Timeout is for one attempt, where the protocol asks for more patience than the gates have; 0
	// means AttemptTimeout.
	Timeout time.Duration
	// MaxPerSecond limits the attempts of all nodes together; 0 means no limit.
	MaxPerSecond float64
	// MaxConcurrency limits the calls at once, for services that take fewer connections than Workers; 0
	// means no limit.
	MaxConcurrency int
	UnknownOutcome UnknownOutcomePolicy // overrides the general one, if it isn't empty
	// Fallback is the channel that sends the messages while this one is down; empty means that they
	// wait.
	Fallback string
	// HasDeliveryReports means that the provider reports later what became of a message. It gets time for that
	// before a message whose outcome is unknown is sent again or fails.
	HasDeliveryReports bool
}

// reportTimeout is how long a provider has to report on a message whose outcome is unknown.
const reportTimeout = breaker.ProviderReportDelay

// UnknownOutcomePolicy says what to do after an attempt whose outcome is unknown. Its values are those of the
// configuration.
type UnknownOutcomePolicy string

const (
	PolicyRetry UnknownOutcomePolicy = "retry" // a message is sent at least once
	PolicyFail  UnknownOutcomePolicy = "fail"  // at most once
)
