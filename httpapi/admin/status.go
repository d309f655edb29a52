package admin

import (
	"time"
)

type ConfigStatus struct {
	Version  uint64    `json:"version"`
	LoadedAt time.Time `json:"loaded_at"`
	// Drift names the keys in which this node's file differs from what runs.
	Drift []string `json:"drift"`
	// LastError is that of the last reload or start that could not use the files.
	LastError string `json:"last_error,omitzero"`
	// Missing says which parts the appliance runs without, and why.
	Missing []ConfigProblem `json:"missing,omitzero"`
	History []ConfigChange  `json:"history,omitzero"` // the last few, newest first
}

type ConfigProblem struct {
	Key    string `json:"key,omitzero"`
	Where  string `json:"where,omitzero"` // file:line, or the name of a variable
	Reason string `json:"reason"`
}

type ConfigChange struct {
	Version uint64    `json:"version"`
	At      time.Time `json:"at"`
	Who     string    `json:"who,omitzero"`
	Source  string    `json:"source,omitzero"`
	Outcome string    `json:"outcome"`
	Changed []string  `json:"changed,omitzero"` // keys
}
