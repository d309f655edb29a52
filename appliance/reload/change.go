package reload

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"forebay/appliance/config"
)

// Step applies a configuration to a part of the appliance. To undo a step, Apply is called again
// with the old configuration.
type Step struct {
	Name  string
	Apply func(config.Config) error
}

// The outcomes of a change.
const (
	OutcomeApplied   = "applied"   // everything that can change without a restart has changed
	OutcomeUnchanged = "unchanged" // there was nothing to change
	OutcomeRejected  = "rejected"  // it is not valid, or all of it was refused; nothing has changed
	OutcomeFailed    = "failed"    // a part could not apply it; what ran before is in force again
)

// Result is the answer to a reload or a rollback.
type Result struct {
	Outcome      string          `json:"outcome"`
	Version      uint64          `json:"version"` // the one in force now
	Detail       string          `json:"detail,omitzero"`
	Applied      []config.Change `json:"applied"`
	NeedsRestart []config.Change `json:"needs_restart"`
	// Rejected has what was refused. With the outcome Applied, everything else took effect.
	Rejected config.Problems `json:"rejected"`
	// Warnings are about settings that are valid, but probably mistakes.
	Warnings []string `json:"warnings,omitempty"`
	// WriteDenied says that a rollback lacks nothing but the right to write the files.
	WriteDenied bool `json:"cannot_write,omitzero"`
}

// applyChange puts in force what the files say, as far as that needs no restart.
func (r *Reloader) applyChange(fileConfig config.Config, v Version) Result {
	s := *r.state.Load()
	from := r.effectiveConfig(s.running)
	pendingRestart := r.changesNeedingRestart(from, fileConfig)
	to := fileConfig.WithRunningValues(from, pendingRestart)
	// Unless somebody has asked for a reload, the cluster hears of this node's files only if they
	// have changed for it. They may be older than those of the other nodes.
	explicit := v.Source == SourceAdmin || v.Source == SourceSignal
	propose := (explicit || clusterSettingsDiffer(s.fileConfig, fileConfig)) && clusterSettingsDiffer(r.withClusterSettings(from), fileConfig)
	withPlans, plansInUse := r.withResultingPlans(to)
	to = to.WithClusterSettings(from.ClusterSettings())
	if propose {
		to = withPlans
	}
	// The new values must also fit the keys that do not change.
	if err := to.Validate(); err != nil {
		return r.reject(v, err)
	}
	result := Result{Version: s.version, Applied: config.Diff(from, to),
		NeedsRestart: pendingRestart, Rejected: plansInUse}
	// The steps also run if no key has changed: channels that have stopped try again. The cluster
	// comes last, because what it has agreed on is not for this node to take back.
	var finalSteps []Step
	if propose {
		finalSteps = append(finalSteps, r.proposalStep(fileConfig, v.Actor))
	}
	err := r.applySteps(from, to, finalSteps...)
	s.lastError = ""
	switch {
	case err != nil:
		v.Outcome, v.Reason = OutcomeFailed, err.Error()
		r.appendHistory(&s, to, result.Applied, &v)
		s.lastError = v.Reason
		markReverted(&result, v.Reason)
	case len(result.Applied) == 0:
		fileChanges := config.Diff(s.fileConfig, fileConfig)
		s.fileConfig = fileConfig
		result.Outcome = OutcomeUnchanged
		if len(plansInUse) > 0 {
			result.Outcome = OutcomeRejected
		} else if !maps.Equal(s.contents, v.Files) {
			s.contents = v.Files
			r.recordApplied(&s, fileChanges, v)
			result.Version = s.version
		}
		r.cfg.Logger.Info("configuration: nothing to apply",
			"actor", v.Actor, "source", v.Source, "waiting_for_restart", len(pendingRestart))
	default:
		s.running, s.fileConfig, s.contents = to, fileConfig, v.Files
		r.recordApplied(&s, result.Applied, v)
		result.Outcome, result.Version = OutcomeApplied, s.version
	}
	r.finishReload(s, result.Outcome)
	return result
}

// changesNeedingRestart returns the keys that differ, and whose new values only the next start can apply.
func (r *Reloader) changesNeedingRestart(from, next config.Config) (changes []config.Change) {
	for _, c := range config.Diff(from, next) {
		// A body must fit into a memtable of the log, whose size is fixed at the start.
		tooLarge := c.Key == "http.max_body_bytes" &&
			!r.cfg.StartupConfig.SupportsBodySize(next.HTTP.MaxBodyBytes)
		// What is missing has not started yet.
		if config.NeedsRestart(c.Key) && !r.isDisabled(c.Key) || tooLarge {
			c.Reason = "is fixed until the next start"
			changes = append(changes, c)
		}
	}
	return changes
}

// markReverted makes the result that of a change that has failed.
func markReverted(result *Result, reason string) {
	result.Outcome, result.Detail = OutcomeFailed, reason+"; what ran before runs on"
	for _, k := range result.Applied {
		problem := config.Problem{Key: k.Key, Message: "taken back"}
		result.Rejected = append(result.Rejected, problem)
	}
	result.Applied = nil
}

// applySteps runs all steps, and then those that can't be undone. If one fails, apply undoes the others.
func (r *Reloader) applySteps(from, to config.Config, finalSteps ...Step) error {
	to = to.Complete()
	for i, s := range slices.Concat(r.cfg.Steps, finalSteps) {
		if err := s.Apply(to); err != nil {
			started := r.cfg.Steps[:min(i+1, len(r.cfg.Steps))] // the failed one may be half done
			return errors.Join(fmt.Errorf("step %q failed: %w", s.Name, err), r.undoSteps(started, from))
		}
	}
	return nil
}

// undoSteps applies the old configuration to some steps, the last one first.
func (r *Reloader) undoSteps(started []Step, old config.Config) (err error) {
	old = old.Complete()
	for _, s := range slices.Backward(started) {
		if stepErr := s.Apply(old); stepErr != nil {
			r.cfg.Logger.Error("configuration: a step could not be taken back",
				"step", s.Name, "err", stepErr)
			err = errors.Join(err, fmt.Errorf("take back step %q: %w", s.Name, stepErr))
		}
	}
	return err
}
