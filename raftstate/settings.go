package raftstate

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/wal/message"
)

// Settings is the part of the configuration that is the same on all nodes. It is read from one
// node's configuration files and replicated. A Settings value is immutable and is replaced as a
// whole.
type Settings struct {
	RateLimiting RateLimitSettings `json:"rate_limiting"`
	// Zero until the cluster's first leader sets a value.
	CircuitBreaker breaker.Settings `json:"circuit_breaker"`
	// MemoryLimit is the memory.limit of the node that proposed the settings. All nodes derive the
	// automatic limit for the replicated state from this value, so that they agree on the limit.
	MemoryLimit message.Size `json:"memory_limit,omitzero"`
}

// StateLimit returns the cluster's limit for the replicated state in bytes, or 0 for no limit.
func (s Settings) StateLimit() int64 {
	if s.RateLimiting.StateBytes == message.AutoSize {
		return int64(s.MemoryLimit / 8)
	}
	return int64(s.RateLimiting.StateBytes)
}

// RateLimitSettings holds the cluster-wide keys of the rate_limiting configuration section. The
// struct tags are explained in the documentation of package config.
type RateLimitSettings struct {
	// If EnforceClusterWide is false, each node counts only the messages that it accepts itself.
	EnforceClusterWide bool             `json:"distributed" default:"true" change:"cluster"`
	Window             account.Duration `json:"window" default:"1m" range:"1s 1h" change:"cluster"`
	// StateBytes limits the memory that the replicated state of all accounts uses on each node. 0
	// means unlimited, and message.AutoSize means an eighth of Settings.MemoryLimit.
	StateBytes message.Size `json:"state_bytes" default:"auto" range:"0 16TiB" change:"cluster"`
	// Plans holds the plans that the configuration files define. The admin API can also change
	// plans, so this field may differ from the plans in effect. For the plans in effect, call
	// (*PlanService).AllPlans.
	Plans map[string]account.Plan `json:"plans" change:"cluster"`
}

// Normalized returns a deep copy of r in canonical form, so that equivalent settings compare equal.
// Each plan's Name is set from its map key.
func (r RateLimitSettings) Normalized() RateLimitSettings {
	plans := make(map[string]account.Plan, len(r.Plans))
	for name, p := range r.Plans {
		p.Name = name
		plans[name] = p.Normalized()
	}
	r.Plans = plans
	return r
}

// IsSet reports whether the settings have been configured. It is false in a new cluster.
func (s Settings) IsSet() bool { return s.CircuitBreaker != breaker.Settings{} }

// replaceSettingsCommand is the command that replaces the settings.
type replaceSettingsCommand struct {
	Settings  Settings `json:"settings"`
	ChangedBy string   `json:"by"`
}

func (c replaceSettingsCommand) Validate() (err error) {
	r := c.Settings.RateLimiting
	if window := time.Duration(r.Window); window < time.Millisecond {
		err = fmt.Errorf("window is %v, must be at least 1ms", window)
	}
	for _, p := range r.Plans {
		err = errors.Join(err, p.Validate())
	}
	return err
}

func (m *fsm) applyReplaceSettings(c replaceSettingsCommand) any {
	oldSettings, newSettings := m.Settings.RateLimiting, c.Settings.RateLimiting.Normalized()
	plans, undeletablePlans := m.Accounts.PlansAfterReload(oldSettings.Plans, newSettings.Plans)
	// The plans in undeletablePlans could not be deleted, because accounts still use them. A reload
	// deletes only plans that are in the stored settings but not in the new configuration. Keep
	// these plans in the stored settings, so that the next reload tries again to delete them.
	for name := range undeletablePlans {
		newSettings.Plans[name] = oldSettings.Plans[name]
	}
	m.accountsMu.Lock()
	m.Accounts.Plans, m.Accounts.SettingsChangedBy = plans, c.ChangedBy
	m.accountsMu.Unlock()
	m.Settings = c.Settings
	m.Settings.RateLimiting = newSettings
	m.ledger.ClusterLimit = m.Settings.StateLimit()
	m.Limiter.SetRateWindow(int64(m.ClusterTimeMillis), time.Duration(newSettings.Window).Milliseconds())
	m.updateLockFreeFieldsLocked()
	m.notifyPlanChange()
	m.syncBreakers()
	return nil
}

// PlanService manages the plans, which define what an account may do. Despite its name, it also
// manages all other cluster-wide settings.
type PlanService struct{ state *replicatedState }

// ReplaceClusterSettings replaces the cluster-wide settings. See account.State.PlansAfterReload for
// the effect on plans.
func (p *PlanService) ReplaceClusterSettings(ctx context.Context, s Settings, changedBy string) error {
	_, err := p.state.propose(ctx, "settings", replaceSettingsCommand{s, changedBy})
	return err
}

// Settings returns this node's view of the cluster-wide settings. ready reports whether the node is
// ready to serve.
func (p *PlanService) Settings() (s Settings, ready bool) {
	ready = p.state.ready.Load()
	return *p.state.fsmForReads.Load().lockFreeSettings.Load(), ready
}

// SettingsChangedBy returns who last changed the cluster-wide settings or a plan.
func (p *PlanService) SettingsChangedBy() string {
	return readState(p.state, func(m *fsm) string { return m.Accounts.SettingsChangedBy })
}

// AllPlans returns the effective plans by name.
func (p *PlanService) AllPlans() map[string]account.Plan {
	m, unlock := p.state.lockForRead()
	defer unlock()
	return copyPlans(m.Accounts.Plans)
}

// PreviewPlans returns the plans that would be in effect after a call of ReplaceClusterSettings
// with s. Some plans that s omits may be impossible to delete. The result undeletablePlans maps the
// name of each such plan to the reason.
func (p *PlanService) PreviewPlans(s Settings) (result map[string]account.Plan, undeletablePlans map[string]string) {
	m, unlock := p.state.lockForRead()
	defer unlock()
	currentLimits, newRateLimiting := m.Settings.RateLimiting, s.RateLimiting.Normalized()
	plans, undeletablePlans := m.Accounts.PlansAfterReload(currentLimits.Plans, newRateLimiting.Plans)
	return copyPlans(plans), undeletablePlans
}

func copyPlans(plans map[string]*account.Plan) map[string]account.Plan {
	out := make(map[string]account.Plan, len(plans))
	for name, p := range plans {
		out[name] = *p
	}
	return out
}

// PutPlan creates or replaces a plan and returns it with its new version.
func (p *PlanService) PutPlan(ctx context.Context, cmd account.PutPlan) (*account.Plan, error) {
	result, err := executeWithResult[account.Result](ctx, p.state, "put_plan", cmd)
	return result.Plan, err
}

// DeletePlan deletes a plan. The error is a rejection.InUse if an account is still on the plan.
func (p *PlanService) DeletePlan(ctx context.Context, cmd account.DeletePlan) error {
	return p.state.executeCommand(ctx, "delete_plan", cmd)
}
