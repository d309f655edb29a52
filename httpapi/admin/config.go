package admin

import (
	"time"
)

const (
	ConfigApplied   = "applied"   // everything that can change without a restart has changed
	ConfigUnchanged = "unchanged" // there was nothing to change
	// ConfigRejected means that the configuration is not valid, or all its changes were refused;
	// nothing has changed.
	ConfigRejected = "rejected"
	// ConfigFailed means that a part could not apply the change; the previous configuration is in
	// force again.
	ConfigFailed = "failed"
)

type ConfigKey struct {
	Key    string `json:"key"`
	Old    string `json:"old"`
	New    string `json:"new"`
	Reason string `json:"reason,omitzero"` // why it could not change
}

type ConfigResult struct {
	Outcome      string      `json:"outcome"`
	Version      uint64      `json:"version"` // the one in force now
	Detail       string      `json:"detail,omitzero"`
	Applied      []ConfigKey `json:"applied"`
	NeedsRestart []ConfigKey `json:"needs_restart"`
	// Rejected has what was refused. With ConfigApplied, everything else took effect.
	Rejected []ConfigProblem `json:"rejected"`
	// Warnings are about settings that are valid, but probably mistakes.
	Warnings []string `json:"warnings,omitempty"`

	// Edits are the files that a rollback has to write, if the appliance can't. Only callers on its
	// socket get them, as they may contain secrets. See config.Edits.
	Edits map[string]*string `json:"edits,omitempty"`
}

type ConfigVersion struct {
	Version uint64      `json:"version"`
	At      time.Time   `json:"at"`
	Who     string      `json:"who"`
	Source  string      `json:"source"`
	Of      uint64      `json:"of,omitzero"` // the version that a rollback went back to
	Outcome string      `json:"outcome"`
	Reason  string      `json:"reason,omitzero"`
	Running bool        `json:"running"`
	Changed []ConfigKey `json:"changed"`

	// These are only in the history's file: what was in force, without secrets, and the texts of
	// the files that it came from.
	YAML  string            `json:"yaml,omitzero"`
	Files map[string]string `json:"files,omitzero"`
}

type ConfigDiff struct {
	From    uint64      `json:"from"`
	To      uint64      `json:"to"`
	Changed []ConfigKey `json:"changed"`
}

type RollbackConfig struct {
	Version uint64 `json:"version"`
}
