package reload

import (
	"forebay/appliance/config"
)

func (r *Reloader) summaryStatus(s *reloaderState) config.Status {
	return config.Status{Version: s.version, LoadedAt: s.loadedAt.UTC(), KeysDifferingFromFiles: r.driftedConfigKeys(s),
		LastError: s.lastError}
}

const maxVersionsInStatus = 10

// Status returns the configuration section of the node's status. The section includes the most
// recent entries of the configuration history.
func (r *Reloader) Status() config.Status {
	s := r.state.Load()
	status := r.summaryStatus(s)
	for _, v := range s.history[:min(len(s.history), maxVersionsInStatus)] {
		status.History = append(status.History, config.VersionSummary{Version: v.Version, CreatedAt: v.CreatedAt,
			Actor: v.Actor, Source: v.Source, Outcome: v.Outcome, ChangedKeys: changedConfigKeys(v.Changes)})
	}
	return status
}

// detailedStatus returns the response body for GET /config.
func (r *Reloader) detailedStatus() config.Status {
	s := r.state.Load()
	status, effectiveCfg := r.summaryStatus(s), r.effectiveConfig(s.runningConfig)
	status.File, status.Values, status.YAML = r.cfg.Files.Path, effectiveCfg.ToMap(), effectiveCfg.YAML()
	return status
}

func changedConfigKeys(changes []config.Change) (keys []string) {
	for _, c := range changes {
		keys = append(keys, c.Key)
	}
	return keys
}
