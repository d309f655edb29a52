package account

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"forebay/wal/message"
)

// Plan defines an account's limits and permissions. Its fields have the same names in the
// configuration file as in JSON. Struct tags other than json and yaml are validation rules for
// package config.
type Plan struct {
	Name string `json:"name" yaml:"-"`
	// RequestsPerMinute is the maximum number of messages in any sliding rate limit window. Burst
	// is the maximum number of messages in one burst. MaxConcurrent is the maximum number of
	// requests in flight.
	RequestsPerMinute int `json:"requests_per_minute" range:"1 1000000000" change:"cluster"`
	Burst             int `json:"burst" range:"1 1000000000" change:"cluster"`
	MaxConcurrent     int `json:"concurrent" range:"1 1000000000" change:"cluster"`
	// MessagesPerDay and MessagesPerMonth are quotas per calendar day and month in the account's
	// time zone. 0 means unlimited.
	MessagesPerDay   int `json:"per_day,omitzero" range:"0 1000000000" change:"cluster"`
	MessagesPerMonth int `json:"per_month,omitzero" range:"0 1000000000" change:"cluster"`
	// BytesPerDay limits how much data an account's messages and lists may add to the store per
	// calendar day. 0 means unlimited. See DailyStorageQuota.
	BytesPerDay message.Size `json:"bytes_per_day" default:"auto" range:"0 16TiB" change:"cluster"`
	// MaxEndpoints is the maximum number of endpoints per account.
	MaxEndpoints int `json:"endpoints" default:"100" range:"1 100000" change:"cluster"`
	// StateBytes limits the memory that an account's endpoints, keys and other replicated state use
	// on each node. 0 means unlimited. See StateLimit.
	StateBytes message.Size `json:"state_bytes" default:"auto" range:"0 16TiB" change:"cluster"`

	// HighestPriority is the highest message priority that the account may use.
	HighestPriority string `json:"highest_priority" default:"high" oneof:"critical high normal low" change:"cluster"`

	// Mode is PlanModeEnforce or PlanModeShadow.
	Mode string `json:"mode" default:"enforce" oneof:"enforce shadow" change:"cluster"`
	// Channels is the sorted list of allowed channels. Empty means all channels.
	Channels ChannelNames `json:"channels,omitzero" oneof:"archive whatsapp email webhook http sms" change:"cluster"`
	// MessageTextRetention is how long message text is kept. 0 means as long as the message itself.
	MessageTextRetention Duration `json:"text_retention,omitzero" default:"0s" range:"0s" change:"cluster"`
	// Providers lists the providers for accounts that have no provider list of their own. If
	// Providers is empty, those accounts use each channel's default provider.
	Providers []string `json:"providers,omitzero" change:"cluster"`

	// Version increases with each change. It is 0 for a plan that was read from the configuration.
	Version uint64 `json:"version" yaml:"-"`
}

// ChannelNames is a list of the names of message.Channel values.
type ChannelNames []string

// FormatVersion implements compat.Versioned.
func (names ChannelNames) FormatVersion() (newest int) {
	for _, name := range names {
		channel, _ := message.ParseChannel(name)
		newest = max(newest, channel.FormatVersion())
	}
	return newest
}

// HasHTTPWithoutSMS reports whether the list's meaning has changed with format version 4. Before
// that version, http implied sms.
func (names ChannelNames) HasHTTPWithoutSMS() bool {
	return slices.Contains(names, message.ChannelHTTP.String()) &&
		!slices.Contains(names, message.ChannelSMS.String())
}

// Duration is a time.Duration that is encoded in JSON as a string, such as "168h0m0s".
type Duration time.Duration

// MarshalText implements encoding.TextMarshaler.
func (d Duration) MarshalText() ([]byte, error) { return []byte(time.Duration(d).String()), nil }

// UnmarshalText implements encoding.TextUnmarshaler.
func (d *Duration) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*d = Duration(parsed)
	return err
}

// The values of Plan.Mode.
const (
	PlanModeEnforce = "enforce" // messages over the limit are rejected
	PlanModeShadow  = "shadow"  // messages over the limit are counted and reported, but accepted
)

const defaultMaxEndpoints = 100 // for plans that do not set MaxEndpoints

// AllowsChannelOf reports whether the plan includes m's channel. An SMS passes under either name
// of the channel (see message.Message.IsSMS), and also needs AllowsSMS once its provider is known.
func (p *Plan) AllowsChannelOf(m *message.Message) bool {
	has := func(c message.Channel) bool { return slices.Contains(p.Channels, c.String()) }
	return len(p.Channels) == 0 || has(m.Channel.Transport()) ||
		(has(message.ChannelSMS) && m.IsSMS())
}

// AllowsSMS reports whether the plan includes the channel sms.
func (p *Plan) AllowsSMS() bool {
	return len(p.Channels) == 0 || slices.Contains(p.Channels, message.ChannelSMS.String())
}

// MaxPriority returns HighestPriority as a message.Priority.
func (p *Plan) MaxPriority() message.Priority {
	highestPriority, _ := message.ParsePriority(p.HighestPriority)
	return highestPriority
}

// Normalized returns a deep copy of p in canonical form, so that equivalent plans compare equal:
// defaults are filled in, and channels are sorted and deduplicated.
func (p Plan) Normalized() Plan {
	p.Mode = cmp.Or(p.Mode, PlanModeEnforce)
	p.HighestPriority = cmp.Or(p.HighestPriority, message.High.String())
	p.MaxEndpoints = cmp.Or(p.MaxEndpoints, defaultMaxEndpoints)
	// An empty list becomes nil.
	p.Channels = slices.Compact(slices.Sorted(slices.Values(p.Channels)))
	p.Providers = append([]string(nil), p.Providers...)
	return p
}

// Validate rejects a plan whose rate, burst or concurrency limit is less than 1. The limiter
// divides by the rate.
func (p Plan) Validate() error {
	if min(p.RequestsPerMinute, p.Burst, p.MaxConcurrent) < 1 {
		return fmt.Errorf("plan %q: requests_per_minute, burst and concurrent must be at least 1",
			p.Name)
	}
	return nil
}

// ETag returns the plan's version as an HTTP entity tag.
func (p Plan) ETag() string { return fmt.Sprintf("%q", fmt.Sprint(p.Version)) }

const (
	typicalMessageSize        = 16 << 10 // bytes; few messages are larger
	maxBytesPerDay            = 16 << 40 // the upper bound of Plan.BytesPerDay
	maxSuppressionsPerPlanRPM = 1000
)

// DailyStorageQuota returns how many bytes an account on the plan may store per day, or 0 for
// unlimited. If BytesPerDay is message.AutoSize, the quota is 16 KiB for each message that the rate
// limit allows in a day. window is the rate limit window to which RequestsPerMinute applies.
func (p *Plan) DailyStorageQuota(window time.Duration) int64 {
	if p.BytesPerDay != message.AutoSize {
		return int64(p.BytesPerDay)
	}
	messages := float64(p.RequestsPerMinute) * float64(24*time.Hour) / float64(window)
	return int64(min(maxBytesPerDay, messages*typicalMessageSize))
}

// StateLimit returns how many bytes of replicated state an account on the plan may use, or 0 for
// unlimited. If StateBytes is message.AutoSize, the limit is 4 KiB for each endpoint that the plan
// allows, plus 512 KiB for API keys, idempotency keys and the records of deleted endpoints.
func (p *Plan) StateLimit() int64 {
	if p.StateBytes != message.AutoSize {
		return int64(p.StateBytes)
	}
	return 512<<10 + int64(p.MaxEndpoints)*(4<<10)
}

// MaxSuppressions returns the maximum size of an account's suppression list on this plan. Bounces,
// complaints and recipients' opt-outs add an entry even if the list is full. Their entries still
// count toward the limit.
func (p *Plan) MaxSuppressions() int { return maxSuppressionsPerPlanRPM * p.RequestsPerMinute }
