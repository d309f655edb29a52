package config

import "time"

// Status says which configuration runs. It is a part of the node's status, and the answer to
// GET /config.
type Status struct {
	Version  uint64    `json:"version"`
	LoadedAt time.Time `json:"loaded_at"`
	// Drift names the keys in which this node's files differ from what runs.
	Drift []string `json:"drift"`
	// LastError is that of the last reload or start that could not use the files.
	LastError string `json:"last_error,omitzero"`

	// Only the node's status has these.
	DisabledComponents Problems         `json:"component_errors,omitzero"` // why the appliance runs without parts
	History            []VersionSummary `json:"history,omitzero"`          // the last few, newest first

	// Only GET /config has these, as not everybody who may see the status may see values.
	File   string         `json:"file,omitzero"`
	Values map[string]any `json:"values,omitzero"` // without secrets
	YAML   string         `json:"yaml,omitzero"`   // the same as a text
}

// VersionSummary is a version for the node's status: it names the keys, but not their values.
type VersionSummary struct {
	Version     uint64    `json:"version"`
	CreatedAt   time.Time `json:"at"`
	Actor       string    `json:"actor,omitzero"`
	Source      string    `json:"source,omitzero"`
	Outcome     string    `json:"outcome"`
	ChangedKeys []string  `json:"changed,omitzero"`
}
