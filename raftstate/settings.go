package raftstate

import (
	"context"
	"errors"
	"fmt"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
)

// Settings are the parts of the configuration that are the same on all nodes. The group replicates
// them as the files of a node have given them. They are replaced as a whole, and never changed.
type Settings struct {
	RateLimiting   RateLimiting     `json:"rate_limiting"`
	CircuitBreaker breaker.Settings `json:"circuit_breaker"` // zero until the first leader sets it
}

// RateLimiting has the keys of the section rate_limiting that are the same on all nodes. Package
// config explains the tags.
type RateLimiting struct {
	// If Distributed is false, each node counts only what it accepts itself.
	Distributed bool             `json:"distributed" default:"true" change:"cluster"`
	Window      account.Duration `json:"window" default:"1m" range:"1s 1h" change:"cluster"`
	// Plans are the plans in the files. The API changes plans too: Plans.All has those in force.
	Plans map[string]account.Plan `json:"plans" change:"cluster"`
}

// Normalized returns the keys in the one form that equal values have, in which each plan has its name.
// They share no memory with r.
func (r RateLimiting) Normalized() RateLimiting {
	plans := make(map[string]account.Plan, len(r.Plans))
	for name, p := range r.Plans {
		p.Name = name
		plans[name] = p.Normalized()
	}
	r.Plans = plans
	return r
}

// IsSet reports whether these are the settings of a configuration. A new group has none.
func (s Settings) IsSet() bool { return s.CircuitBreaker != breaker.Settings{} }

// configureCommand is the command that replaces the settings.
type configureCommand struct {
	Settings  Settings `json:"settings"`
	ChangedBy string   `json:"by"`
}

func (c configureCommand) Validate() (err error) {
	r := c.Settings.RateLimiting
	if window := time.Duration(r.Window); window < time.Millisecond {
		err = fmt.Errorf("the window is %v: want at least 1ms", window)
	}
	for _, p := range r.Plans {
		err = errors.Join(err, p.Validate())
	}
	return err
}

func (m *fsm) applyConfigure(c configureCommand) any {
	before, next := m.Settings.RateLimiting, c.Settings.RateLimiting.Normalized()
	plans, undeletable := m.Accounts.PlansAfterReload(before.Plans, next.Plans)
	for name := range undeletable { // the group refuses this part, so the same files can be tried again
		next.Plans[name] = before.Plans[name]
	}
	m.accountsMu.Lock()
	m.Accounts.Plans, m.Accounts.ChangedBy = plans, c.ChangedBy
	m.accountsMu.Unlock()
	m.Settings = c.Settings
	m.Settings.RateLimiting = next
	m.Limiter.SetWindow(int64(m.Stamp), time.Duration(next.Window).Milliseconds())
	m.publishLocked()
	m.notifyPlanChange()
	m.syncBreakers()
	return nil
}

// Plans say what accounts may do. With them go the other settings that are the same on all nodes.
type Plans struct{ state *replicatedState }

// Configure replaces the settings of the group. See account.State.PlansAfterReload for what that does to
// the plans.
func (p *Plans) Configure(ctx context.Context, s Settings, changedBy string) error {
	_, err := p.state.propose(ctx, "settings", configureCommand{s, changedBy})
	return err
}

// Settings returns those of the group, as far as this node knows. ready says that it has caught up.
func (p *Plans) Settings() (s Settings, ready bool) {
	ready = p.state.ready.Load()
	return *p.state.visible.Load().publishedSettings.Load(), ready
}

// ChangedBy returns who has last changed the settings or a plan.
func (p *Plans) ChangedBy() string {
	return readState(p.state, func(m *fsm) string { return m.Accounts.ChangedBy })
}

// All returns the plans that are in force, by name.
func (p *Plans) All() map[string]account.Plan {
	m, unlock := p.state.lockForRead()
	defer unlock()
	return copyPlans(m.Accounts.Plans)
}

// Preview returns what All would return after Configure, and why plans would not be deleted.
func (p *Plans) Preview(s Settings) (result map[string]account.Plan, undeletable map[string]string) {
	m, unlock := p.state.lockForRead()
	defer unlock()
	before, next := m.Settings.RateLimiting, s.RateLimiting.Normalized()
	plans, undeletable := m.Accounts.PlansAfterReload(before.Plans, next.Plans)
	return copyPlans(plans), undeletable
}

func copyPlans(plans map[string]*account.Plan) map[string]account.Plan {
	out := make(map[string]account.Plan, len(plans))
	for name, p := range plans {
		out[name] = *p
	}
	return out
}

func (p *Plans) Put(ctx context.Context, cmd account.PutPlan) (*account.Plan, error) {
	result, err := executeWithResult[account.Result](ctx, p.state, "put_plan", cmd)
	return result.Plan, err
}

func (p *Plans) Delete(ctx context.Context, cmd account.DeletePlan) error {
	return p.state.execute(ctx, "delete_plan", cmd)
}
