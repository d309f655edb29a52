package account

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"forebay/wal/message"
)

// Plan is what an account may do. In the configuration, a tier has the same keys as in JSON; the
// other tags are rules for package config.
type Plan struct {
	Name string `json:"name" yaml:"-"`
	// RequestsPerMinute counts messages in any window, Burst messages at once, and Concurrent
	// requests in flight.
	RequestsPerMinute int `json:"requests_per_minute" range:"1 1000000000" change:"cluster"`
	Burst             int `json:"burst" range:"1 1000000000" change:"cluster"`
	Concurrent        int `json:"concurrent" range:"1 1000000000" change:"cluster"`
	// Messages in a day and in a month of the account's time zone; 0 means any number.
	MessagesPerDay   int `json:"per_day,omitzero" range:"0 1000000000" change:"cluster"`
	MessagesPerMonth int `json:"per_month,omitzero" range:"0 1000000000" change:"cluster"`
	// BytesPerDay is what messages and lists may add to the store in such a day; 0 means any
	// number. See DailyStorageQuota.
	BytesPerDay message.Size `json:"bytes_per_day" default:"auto" range:"0 16TiB" change:"cluster"`
	// MaxEndpoints is how many endpoints an account may have.
	MaxEndpoints int `json:"endpoints" default:"100" range:"1 100000" change:"cluster"`

	HighestPriority string `json:"highest_priority" default:"critical" oneof:"critical high normal low" change:"cluster"`

	Mode string `json:"mode" default:"enforce" oneof:"enforce shadow" change:"cluster"`
	// Channels are sorted; empty means all.
	Channels []string `json:"channels,omitzero" oneof:"archive whatsapp email webhook http" change:"cluster"`
	// TextRetention of 0 means as long as the record.
	TextRetention Duration `json:"text_retention,omitzero" default:"0s" range:"0s" change:"cluster"`
	// Providers are for accounts without their own; empty means those of the channels.
	Providers []string `json:"providers,omitzero" change:"cluster"`

	// Version grows with each change. In a configuration it is 0.
	Version uint64 `json:"version" yaml:"-"`
}

// Duration is a time.Duration that is a text in JSON, such as 168h0m0s.
type Duration time.Duration

func (d Duration) MarshalText() ([]byte, error) { return []byte(time.Duration(d).String()), nil }

func (d *Duration) UnmarshalText(text []byte) error {
	parsed, err := time.ParseDuration(string(text))
	*d = Duration(parsed)
	return err
}

const (
	ModeEnforce = "enforce" // messages over the limit are refused
	ModeShadow  = "shadow"  // they are counted and reported, but not refused
)

const defaultMaxEndpoints = 100 // of an account whose plan says nothing else

func (p *Plan) AllowsChannel(channel string) bool {
	return len(p.Channels) == 0 || slices.Contains(p.Channels, channel)
}

func (p *Plan) MaxPriority() message.Priority {
	highest, _ := message.ParsePriority(p.HighestPriority)
	return highest
}

// Normalized returns the plan in the one form that equal plans have: defaults filled in, channels
// sorted, each once. It shares no memory with p.
func (p Plan) Normalized() Plan {
	p.Mode = cmp.Or(p.Mode, ModeEnforce)
	p.HighestPriority = cmp.Or(p.HighestPriority, message.Critical.String())
	p.MaxEndpoints = cmp.Or(p.MaxEndpoints, defaultMaxEndpoints)
	p.Channels = slices.Compact(slices.Sorted(slices.Values(p.Channels))) // nil if there are none
	p.Providers = append([]string(nil), p.Providers...)
	return p
}

// Validate refuses a plan with a limit of 0: the limiter divides by the rate.
func (p Plan) Validate() error {
	if min(p.RequestsPerMinute, p.Burst, p.Concurrent) < 1 {
		return fmt.Errorf("plan %q: its limits must be at least 1", p.Name)
	}
	return nil
}

// ETag returns the plan's version as an HTTP entity tag.
func (p Plan) ETag() string { return fmt.Sprintf("%q", fmt.Sprint(p.Version)) }

const (
	typicalMessageSize      = 16 << 10 // bytes: few messages are larger
	maxBytesPerDay          = 16 << 40 // as in the rule for Plan.BytesPerDay
	suppressionsPerRateUnit = 1000
)

// DailyStorageQuota returns how many bytes an account on the plan may store in a day, and 0 if it may
// store any number. If the plan leaves that to the appliance, they are enough for as many messages
// as it allows, with 16 KiB each. window is that in which RequestsPerMinute are counted.
func (p *Plan) DailyStorageQuota(window time.Duration) int64 {
	if p.BytesPerDay != message.AutoSize {
		return int64(p.BytesPerDay)
	}
	messages := float64(p.RequestsPerMinute) * float64(24*time.Hour) / float64(window)
	return int64(min(maxBytesPerDay, messages*typicalMessageSize))
}

// MaxSuppressions returns how many addresses an account on the plan may have on its suppression list.
// Those that bounces, complaints and recipients add count, but are never refused.
func (p *Plan) MaxSuppressions() int { return suppressionsPerRateUnit * p.RequestsPerMinute }
