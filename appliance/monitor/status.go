package monitor

import (
	"time"

	"forebay/appliance/config"
	"forebay/raftstate/breaker"
	"forebay/raftstate/limiter"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/webhook"
	"forebay/wal"
)

// Status is the answer to GET /status and /status.json, and each event of the feed. Where a part
// has a struct for its figures, that stands here as it is. appliance/status.go fills it in.
type Status struct {
	Node          uint16                  `json:"node"`
	Version       string                  `json:"version"`
	MeasuredAt    time.Time               `json:"at"` // when it was measured
	UptimeSeconds float64                 `json:"uptime_seconds"`
	Health        string                  `json:"health"` // ready, degraded or unready, as in /readyz
	Reason        string                  `json:"reason,omitzero"`
	Draining      bool                    `json:"draining,omitzero"`
	Pressure      *PressureStatus         `json:"pressure,omitzero"`
	Intake        IntakeStatus            `json:"intake"`
	WAL           WALStatus               `json:"wal"`
	Store         StoreStatus             `json:"store"`
	Channels      []dispatch.ChannelStats `json:"channels"` // by name
	// DisabledChannelBacklog says how many messages wait for channels and senders that are not there.
	DisabledChannelBacklog map[string]int `json:"disabled_channels,omitempty"`
	// StuckMessages has messages that should go on and don't; some of each kind.
	StuckMessages []sink.StuckMessage `json:"stuck,omitzero"`
	Breakers      []breaker.Status    `json:"breakers,omitzero"` // by name
	Webhooks      WebhookStatus       `json:"webhooks"`
	Limiter       *limiter.Status     `json:"limiter,omitzero"`
	Raft          roster.Status       `json:"raft"`
	Memory        *MemoryStatus       `json:"memory,omitzero"`
	Config        config.Status       `json:"config"`
	Alerts        []Alert             `json:"alerts"` // that fire now, the worst first
	// APIURL has no host if the API listens on all addresses.
	APIURL string `json:"api_url"`
	// DevKey is that of the account that `forebay serve --dev` creates.
	DevKey string `json:"dev_key,omitzero"`
}

type Quantiles struct {
	P50 float64 `json:"p50"`
	P90 float64 `json:"p90"`
	P99 float64 `json:"p99"`
}

type PressureStatus struct {
	Level   string           `json:"level"` // normal, elevated, high, critical
	Since   time.Time        `json:"since,omitzero"`
	Signals []PressureSignal `json:"signals"` // the worst first
}

type PressureSignal struct {
	Name   string  `json:"name"`            // backlog, log, disk, memory, age, store, connections
	Level  string  `json:"level"`           // the level that this signal alone would cause
	Value  float64 `json:"value"`           // as a fraction of its limit
	Detail string  `json:"detail,omitzero"` // the figures behind it, for people
}

type IntakeStatus struct {
	Rate          float64           `json:"rate"` // accepted messages a second, lately
	AcceptedTotal uint64            `json:"accepted_total"`
	Rejected      map[string]uint64 `json:"rejected"` // by problem code
	Latency       Quantiles         `json:"latency"`
	RejectedRate  float64           `json:"rejected_rate"` // refusals a second, lately
	// ErrorRate is the fraction of submissions answered 5xx, lately.
	ErrorRate float64 `json:"error_rate"`
}

type WALStatus struct {
	Backlog          map[string]uint64 `json:"backlog"` // messages, by lane
	OldestAgeSeconds float64           `json:"oldest_age_seconds"`
	DiskBytes        uint64            `json:"disk_bytes"`                // allocated
	DiskLimitBytes   uint64            `json:"disk_limit_bytes,omitzero"` // buffer.max_disk_bytes
	FreeBytes        uint64            `json:"free_bytes,omitzero"`       // of the file system
	// MinFreeBytes is buffer.min_free_disk_bytes.
	MinFreeBytes uint64 `json:"min_free_bytes,omitzero"`
	Capacity     uint64 `json:"capacity,omitzero"` // buffer.capacity
	Backpressure bool   `json:"backpressure"`
	// DiskUsage says what the bytes on disk are.
	DiskUsage wal.DiskUsage `json:"disk_usage,omitzero"`
	// MissingMessages is what the last audit did not find. It must be 0.
	MissingMessages uint64 `json:"missing_messages,omitzero"`
	// RecoverableMessages is what the store had lost by then, and gets again.
	RecoverableMessages uint64 `json:"missing_in_wal,omitzero"`
	// VerifiedAt is the time of the last audit that found every message.
	VerifiedAt time.Time `json:"verified_at,omitzero"`
	// Full means that a disk limit is reached, so nothing is accepted.
	Full bool `json:"full"`
	// Unreplicated means that another machine should have copies now, and none has.
	Unreplicated bool `json:"unreplicated,omitzero"`
	// LastSeq is the number of the latest message; 0 before the first one.
	LastSeq       uint64    `json:"last_seq"`
	AppendLatency Quantiles `json:"append_latency"`
}

type StoreStatus struct {
	Kind      string         `json:"kind"` // postgres, embedded
	Up        bool           `json:"up"`
	Stored    uint64         `json:"stored"`          // rows since the start
	Rate      float64        `json:"rate"`            // rows a second, lately
	BatchSize float64        `json:"batch_size"`      // rows in the last batch
	Latency   Quantiles      `json:"latency"`         // of a batch
	Pool      sink.PoolStats `json:"pool"`            // the embedded store has none
	DownSince *time.Time     `json:"down_since"`      // null while it is up
	Detail    string         `json:"detail,omitzero"` // why it is down
	// DeliveryPaused means that the store was restored, and nothing is sent until an operator releases its
	// messages.
	DeliveryPaused bool `json:"delivery_paused,omitzero"`
	// ClockAheadSeconds is how far its clock is ahead of this node's at least, or behind it if that
	// is negative.
	ClockAheadSeconds float64 `json:"clock_ahead_seconds,omitzero"`
	// UnsafeSettings names settings with which a crash of its server may lose messages.
	UnsafeSettings string `json:"unsafe_settings,omitzero"`
	// Partitioned means that other nodes reach the database and this one doesn't. They store its
	// messages.
	Partitioned bool `json:"forwarding,omitzero"`
}

type WebhookStatus struct {
	Endpoints int `json:"endpoints"` // of all accounts
	Failing   int `json:"failing"`   // of these, for ten minutes at least
	Disabled  int `json:"disabled"`  // that are switched off
	// NewlyFailing counts those that have begun to fail, or were switched off, within the last 24 hours.
	NewlyFailing int `json:"newly_failing"`
	// Attempted counts the addresses that this node has called within the last two minutes; an
	// estimate.
	Attempted int `json:"attempted_urls"`
	Responded int `json:"successful_urls"` // of these

	Paused webhook.BlockedBacklog `json:"backlog,omitzero"`
}

type MemoryStatus struct {
	UsedBytes  uint64 `json:"used_bytes"` // that the Go runtime counts against the limit
	LimitBytes uint64 `json:"limit_bytes"`
}

type Alert struct {
	Name string `json:"name"` // stable: database_down, backlog_age, …
	// Subject is the breaker, node or other thing that it is about, if there are several.
	Subject  string    `json:"subject,omitzero"`
	Severity string    `json:"severity"`    // critical, warning or notice
	Since    time.Time `json:"since"`       // when its condition became true
	Summary  string    `json:"summary"`     // what is wrong, in one sentence
	WhatToDo string    `json:"remediation"` // what to do, with the command
}

// The values of Alert.Severity, the worst first.
const (
	SeverityCritical = "critical" // messages are refused or do not move: act now
	SeverityWarning  = "warning"  // nothing is lost, but this will not pass by itself: act today
	SeverityNotice   = "notice"   // worth knowing
)
