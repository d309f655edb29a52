package dispatch

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// Settings holds the dispatcher's reloadable settings, which come from the configuration section
// "delivery". Package config documents the struct tags.
type Settings struct {
	// MaxAttempts limits the attempts per message; 0 means that a message is retried until it
	// expires.
	MaxAttempts int `yaml:"max_attempts" default:"0" range:"0 100" change:"live"`
	// BaseDelay is the backoff before the first retry. No backoff exceeds MaxDelay, unless the
	// service asks for a longer one.
	BaseDelay time.Duration `yaml:"base_delay" default:"1s" range:"1ms 7d" change:"live"`
	MaxDelay  time.Duration `yaml:"max_delay" default:"4h" range:"1ms 7d" change:"live"`
	// Workers is the maximum number of concurrent requests per channel to destinations that respond
	// quickly. SlowSlots is the corresponding maximum for all other destinations.
	Workers   int `yaml:"workers_per_channel" default:"32" range:"1 10000" change:"live"`
	SlowSlots int `yaml:"slow_workers_per_channel" default:"1000" range:"1 100000" change:"live"`

	UnknownOutcome UnknownOutcomePolicy `yaml:"unknown_outcome" default:"retry" oneof:"retry fail" change:"live"`

	// AttemptTimeout limits the duration of one attempt, unless the channel sets
	// ChannelSettings.Timeout. Attempts may also continue for AttemptTimeout after this process's
	// lease on the delivery queue has expired. When that time is over, another node takes over the
	// queue.
	AttemptTimeout time.Duration `yaml:"-"`
	// CacheBytes is the approximate size of each built-in channel's delivery cache. If operators
	// configure additional providers, the same total is divided among more caches, so each cache is
	// smaller.
	CacheBytes int `yaml:"-"`
	// ShutdownGrace is how long attempts in flight may continue after shutdown begins. Recording
	// their outcomes may then take up to another ShutdownGrace.
	ShutdownGrace time.Duration `yaml:"-"`
	// Channels holds the enabled channels. Each key is the prefix with which that channel's
	// destinations start. A message whose channel is not in the map waits.
	Channels map[string]ChannelSettings `yaml:"-"`
}

// ChannelSettings configures one channel.
type ChannelSettings struct {
	// Channel makes the attempts. nil means that the channel is disabled.
	Channel sink.Channel
	// Timeout limits the duration of one attempt. It is for protocols that need more time than the
	// circuit breaker's timeout allows. If Timeout is 0, Settings.AttemptTimeout applies.
	Timeout time.Duration
	// MaxPerSecond limits the total attempt rate of all nodes; 0 means no limit.
	MaxPerSecond float64
	// MaxConcurrency limits concurrent requests, for services that allow fewer connections than
	// Settings.Workers; 0 means no limit.
	MaxConcurrency int
	UnknownOutcome UnknownOutcomePolicy // overrides Settings.UnknownOutcome, unless empty
	// Fallback names another channel, which sends this channel's messages while this channel is
	// unavailable. If Fallback is empty, the messages wait.
	Fallback string
	// HasDeliveryReports means that the provider sends asynchronous delivery reports. A message
	// with an unknown outcome then waits for a report before it is retried or failed.
	HasDeliveryReports bool
}

// reportTimeout is how long a message with an unknown outcome waits for a delivery report.
const reportTimeout = breaker.ProviderReportDelay

// UnknownOutcomePolicy says what to do after an attempt with an unknown outcome. Its values are
// those of the setting delivery.unknown_outcome.
type UnknownOutcomePolicy string

const (
	PolicyRetry UnknownOutcomePolicy = "retry" // retry the message: at-least-once delivery
	PolicyFail  UnknownOutcomePolicy = "fail"  // fail the message: at-most-once delivery
)
