package reload

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"forebay/appliance/config"
)

// ApplyStep applies a configuration to one component of the node. To undo a step, the Reloader
// calls Apply again with the old configuration.
type ApplyStep struct {
	Name  string
	Apply func(config.Config) error
}

// The outcomes of a reload or rollback, as reported in Result.Outcome.
const (
	OutcomeApplied   = "applied"   // every change that does not need a restart took effect
	OutcomeUnchanged = "unchanged" // there was nothing to apply
	OutcomeRejected  = "rejected"  // the configuration is invalid or every change was rejected
	OutcomeFailed    = "failed"    // an ApplyStep failed; the previous configuration was restored
)

// Result describes the outcome of a reload or rollback. It is the admin API's response body.
type Result struct {
	Outcome        string          `json:"outcome"`
	Version        uint64          `json:"version"` // the version now in effect
	Detail         string          `json:"detail,omitzero"`
	AppliedChanges []config.Change `json:"applied"`
	NeedsRestart   []config.Change `json:"needs_restart"`
	// RejectedChanges lists the problems with the changes that were not applied. If Outcome is
	// OutcomeApplied, all other changes took effect.
	RejectedChanges config.Problems `json:"rejected"`
	// Warnings describes settings that are valid but probably mistakes.
	Warnings []string `json:"warnings,omitempty"`
	// FileWriteDenied reports that a rollback failed only because the process has no permission to
	// write the configuration files.
	FileWriteDenied bool `json:"cannot_write,omitzero"`
}

// applyConfigChange applies those values in fileConfig that can change without a restart.
func (r *Reloader) applyConfigChange(fileConfig config.Config, v Version) Result {
	s := *r.state.Load()
	oldConfig := r.effectiveConfig(s.runningConfig)
	pendingRestart := r.changesNeedingRestart(oldConfig, fileConfig)
	newConfig := fileConfig.WithChangesReverted(oldConfig, pendingRestart)

	// The configuration files also contain cluster-wide settings. Propose those settings to the
	// cluster only if they changed in the files or an operator requested the reload. Without this
	// condition, a node with outdated files would overwrite newer settings from other nodes.
	operatorRequested := v.Source == SourceAdmin || v.Source == SourceSignal
	proposeToCluster := (operatorRequested || clusterSettingsDiffer(s.fileConfig, fileConfig)) &&
		clusterSettingsDiffer(r.withClusterSettings(oldConfig), fileConfig)
	configWithPlans, planInUseProblems := r.withPreviewedPlans(newConfig)
	newConfig = newConfig.WithClusterSettings(oldConfig.ClusterSettings())
	if proposeToCluster {
		newConfig = configWithPlans
	}

	// Validate the merged configuration, even though the files were valid on their own. Keys that
	// need a restart keep their old values in the merged configuration, and those old values may
	// conflict with the new values of other keys.
	if err := newConfig.Validate(); err != nil {
		return r.rejectConfig(v, err)
	}
	result := Result{Version: s.version, AppliedChanges: config.Diff(oldConfig, newConfig),
		NeedsRestart: pendingRestart, RejectedChanges: planInUseProblems}

	// Call applySteps even if no configuration key changed, so that a reload restarts channels that
	// were stopped by an error.
	//
	// Propose any change to the cluster-wide settings through Raft as the last step. If a later
	// step could fail, the change would have to be undone, and this node cannot undo a change that
	// the cluster has committed.
	var finalSteps []ApplyStep
	if proposeToCluster {
		finalSteps = append(finalSteps, r.clusterSettingsStep(fileConfig, v.Actor))
	}
	err := r.applySteps(oldConfig, newConfig, finalSteps...)

	s.lastError = ""
	switch {
	case err != nil:
		v.Outcome, v.Reason = OutcomeFailed, err.Error()
		r.appendHistory(&s, newConfig, result.AppliedChanges, &v)
		s.lastError = v.Reason
		markReverted(&result, v.Reason)
	case len(result.AppliedChanges) == 0:
		fileChanges := config.Diff(s.fileConfig, fileConfig)
		s.fileConfig = fileConfig
		result.Outcome = OutcomeUnchanged
		if len(planInUseProblems) > 0 {
			result.Outcome = OutcomeRejected
		} else if !maps.Equal(s.fileContents, v.Files) {
			s.fileContents = v.Files
			r.recordAppliedVersion(&s, fileChanges, v)
			result.Version = s.version
		}
		r.cfg.Logger.Info("configuration: nothing to apply",
			"actor", v.Actor, "source", v.Source, "waiting_for_restart", len(pendingRestart))
	default:
		s.runningConfig, s.fileConfig, s.fileContents = newConfig, fileConfig, v.Files
		r.recordAppliedVersion(&s, result.AppliedChanges, v)
		result.Outcome, result.Version = OutcomeApplied, s.version
	}

	r.finishReload(s, result.Outcome)
	return result
}

// changesNeedingRestart compares two configurations and returns the changes that can only take
// effect at the next start.
func (r *Reloader) changesNeedingRestart(oldConfig, newConfig config.Config) (changes []config.Change) {
	for _, c := range config.Diff(oldConfig, newConfig) {
		// A request body must fit into a WAL memtable, whose size is fixed at startup.
		bodyLimitTooLarge := c.Key == "http.max_body_bytes" &&
			!r.cfg.StartupConfig.SupportsBodySize(newConfig.HTTP.MaxBodyBytes)
		if strings.HasPrefix(c.Key, "database.url") && oldConfig.Database.IsSameExceptCredentials(newConfig.Database) {
			continue
		}
		// A key that normally needs a restart is exempt while its component is disabled, because
		// that component has not started yet.
		if (config.NeedsRestart(c.Key) && !r.belongsToDisabledComponent(c.Key)) || bodyLimitTooLarge {
			c.NotAppliedReason = "cannot change without a restart"
			changes = append(changes, c)
		}
	}
	return changes
}

// markReverted updates result to report that the change failed and was undone.
func markReverted(result *Result, reason string) {
	result.Outcome, result.Detail = OutcomeFailed, reason+"; the previous configuration is still "+
		"in effect"
	for _, k := range result.AppliedChanges {
		problem := config.Problem{Key: k.Key, Message: "reverted"}
		result.RejectedChanges = append(result.RejectedChanges, problem)
	}
	result.AppliedChanges = nil
}

// applySteps applies the new configuration by running r.cfg.Steps and then finalSteps. If any step
// fails, applySteps undoes the steps in r.cfg.Steps that have already run. The steps in finalSteps
// cannot be undone.
func (r *Reloader) applySteps(from, to config.Config, finalSteps ...ApplyStep) error {
	to = to.WithDerivedFields()
	for i, s := range slices.Concat(r.cfg.Steps, finalSteps) {
		if err := s.Apply(to); err != nil {
			// Undo the failed step too, because it may have been partly applied.
			startedSteps := r.cfg.Steps[:min(i+1, len(r.cfg.Steps))]
			return errors.Join(fmt.Errorf("step %q failed: %w", s.Name, err), r.undoSteps(startedSteps, from))
		}
	}
	return nil
}

// undoSteps undoes the reload steps in startedSteps, last step first, by applying the old
// configuration to each.
func (r *Reloader) undoSteps(startedSteps []ApplyStep, oldConfig config.Config) (err error) {
	oldConfig = oldConfig.WithDerivedFields()
	for _, s := range slices.Backward(startedSteps) {
		if stepErr := s.Apply(oldConfig); stepErr != nil {
			r.cfg.Logger.Error("configuration: failed to undo a step",
				"step", s.Name, "err", stepErr)
			err = errors.Join(err, fmt.Errorf("undo step %q: %w", s.Name, stepErr))
		}
	}
	return err
}
