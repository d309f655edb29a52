package config

import (
	"maps"
	"slices"
)

// removal describes a name that an earlier release accepted. The name is ignored with a warning, so
// that an old file still starts a node, and an old version in the history can still be restored.
type removal struct {
	release string // the first release without the name
	advice  string // what replaces it; may be empty
}

const learnedConcurrencyAdvice = "a node learns each receiver's concurrency by itself, " +
	"within what memory.limit allows"

// removedSettings holds the removed settings, by dotted key.
var removedSettings = map[string]removal{
	"delivery.workers_per_channel":      {"0.4.0", learnedConcurrencyAdvice},
	"delivery.slow_workers_per_channel": {"0.4.0", learnedConcurrencyAdvice},
}

// removedAlerts holds the names that have left AlertNames, which alerts.silenced may still list.
var removedAlerts = map[string]removal{
	"backlog":                  {"0.4.0", "messages_waiting replaces it"},
	"backlog_age":              {"0.4.0", "messages_waiting replaces it"},
	"breaker_open":             {"0.4.0", "channel_stopped replaces it"},
	"channel_disabled":         {"0.4.0", "component_unavailable replaces it"},
	"config_reload_failed":     {"0.4.0", "config_drift replaces it"},
	"database_down":            {"0.4.0", "messages_waiting replaces it"},
	"database_lost_messages":   {release: "0.4.0"},
	"database_slow":            {"0.4.0", "messages_waiting replaces it"},
	"database_unreachable":     {"0.4.0", "cluster_degraded replaces it"},
	"encryption_key_missing":   {"0.4.0", "component_unavailable replaces it"},
	"mailbox_unreadable":       {"0.4.0", "reports_failing replaces it"},
	"messages_stuck":           {"0.4.0", "messages_waiting replaces it"},
	"node_incompatible":        {"0.4.0", "cluster_degraded replaces it"},
	"raft_member_incompatible": {"0.4.0", "cluster_degraded replaces it"},
	"raft_member_lagging":      {"0.4.0", "cluster_degraded replaces it"},
	"raft_member_unreachable":  {"0.4.0", "cluster_degraded replaces it"},
	"restore_conflicts":        {"0.4.0", "delivery_paused replaces it"},
	"wal_unreplicated":         {"0.4.0", "cluster_degraded replaces it"},
}

func (r removal) warning(subject string) string {
	text := subject + " was removed in " + r.release + " and is ignored"
	if r.advice != "" {
		text += "; " + r.advice
	}
	return text
}

// removalWarnings returns a warning for each removed name that the configuration uses.
func removalWarnings(c *Config, s ValueSources) (warnings []string) {
	warn := func(key, text string) {
		warnings = append(warnings, Problem{Location: s.Location(key), Key: key, Message: text}.String())
	}
	for _, key := range slices.Sorted(maps.Keys(removedSettings)) {
		if s.Location(key) != "" {
			warn(key, removedSettings[key].warning("this setting"))
		}
	}
	for _, name := range c.Alerts.Silenced {
		if r, isRemoved := removedAlerts[name]; isRemoved {
			warn("alerts.silenced", r.warning("the alert "+name))
		}
	}
	return warnings
}
