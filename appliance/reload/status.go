package reload

import (
	"forebay/appliance/config"
)

func (r *Reloads) statusOf(s *state) config.Status {
	return config.Status{Version: s.version, LoadedAt: s.at.UTC(), Drift: r.drift(s),
		LastError: s.lastError}
}

const recentVersions = 10

// Status returns the configuration's part of the node's status.
func (r *Reloads) Status() config.Status {
	s := r.state.Load()
	status := r.statusOf(s)
	for _, v := range s.history[:min(len(s.history), recentVersions)] {
		status.History = append(status.History, config.Summary{Version: v.Version, At: v.At,
			Who: v.Who, Source: v.Source, Outcome: v.Outcome, Changed: keysOf(v.Changed)})
	}
	return status
}

// running returns the answer to GET /config.
func (r *Reloads) running() config.Status {
	s := r.state.Load()
	status, runs := r.statusOf(s), r.inForce(s.runs)
	status.File, status.Values, status.YAML = r.cfg.Files.Path, runs.Tree(), runs.Text()
	return status
}

func keysOf(changes []config.Change) (keys []string) {
	for _, c := range changes {
		keys = append(keys, c.Key)
	}
	return keys
}
