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
	// Tiers are the plans in the files. The API changes plans too: Plans.All has those in force.
	Tiers map[string]account.Plan `json:"plans" change:"cluster"`
}

// Normal returns the keys in the one form that equal values have, in which each plan has its name.
// They share no memory with r.
func (r RateLimiting) Normal() RateLimiting {
	tiers := make(map[string]account.Plan, len(r.Tiers))
	for name, p := range r.Tiers {
		p.Name = name
		tiers[name] = p.Normalized()
	}
	r.Tiers = tiers
	return r
}

// Given reports whether these are the settings of a configuration. A new group has none.
func (s Settings) Given() bool { return s.CircuitBreaker != breaker.Settings{} }

// configure is the command that replaces the settings.
type configure struct {
	Settings Settings `json:"settings"`
	By       string   `json:"by"`
}

func (c configure) Validate() (err error) {
	r := c.Settings.RateLimiting
	if window := time.Duration(r.Window); window < time.Millisecond {
		err = fmt.Errorf("the window is %v: want at least 1ms", window)
	}
	for _, p := range r.Tiers {
		err = errors.Join(err, p.Validate())
	}
	return err
}

func (m *fsm) configure(c configure) any {
	before, next := m.Settings.RateLimiting, c.Settings.RateLimiting.Normal()
	plans, kept := m.Accounts.PlansAfterReload(before.Tiers, next.Tiers)
	for name := range kept { // the group refuses this part, so the same files can be tried again
		next.Tiers[name] = before.Tiers[name]
	}
	m.accounts.Lock()
	m.Accounts.Plans, m.Accounts.ChangedBy = plans, c.By
	m.accounts.Unlock()
	m.Settings = c.Settings
	m.Settings.RateLimiting = next
	m.Limiter.SetWindow(int64(m.Stamp), time.Duration(next.Window).Milliseconds())
	m.publishLocked()
	m.plansChanged()
	m.followGates()
	return nil
}

// Plans say what accounts may do. With them go the other settings that are the same on all nodes.
type Plans struct{ state *shared }

// Configure replaces the settings of the group. See account.State.PlansAfterReload for what that does to
// the plans.
func (p *Plans) Configure(ctx context.Context, s Settings, by string) error {
	_, err := p.state.propose(ctx, "settings", configure{s, by})
	return err
}

// Settings returns those of the group, as far as this node knows. ready says that it has caught up.
func (p *Plans) Settings() (s Settings, ready bool) {
	ready = p.state.ready.Load()
	return *p.state.seen.Load().known.Load(), ready
}

// ChangedBy returns who has last changed the settings or a plan.
func (p *Plans) ChangedBy() string {
	return read(p.state, func(m *fsm) string { return m.Accounts.ChangedBy })
}

// All returns the plans that are in force, by name.
func (p *Plans) All() map[string]account.Plan {
	m, done := p.state.read()
	defer done()
	return copies(m.Accounts.Plans)
}

// After returns what All would return after Configure, and why plans would not be deleted.
func (p *Plans) After(s Settings) (all map[string]account.Plan, kept map[string]string) {
	m, done := p.state.read()
	defer done()
	before, next := m.Settings.RateLimiting, s.RateLimiting.Normal()
	plans, kept := m.Accounts.PlansAfterReload(before.Tiers, next.Tiers)
	return copies(plans), kept
}

func copies(plans map[string]*account.Plan) map[string]account.Plan {
	all := make(map[string]account.Plan, len(plans))
	for name, p := range plans {
		all[name] = *p
	}
	return all
}

func (p *Plans) Put(ctx context.Context, cmd account.PutPlan) (*account.Plan, error) {
	result, err := changed[account.Result](ctx, p.state, "put_plan", cmd)
	return result.Plan, err
}

func (p *Plans) Delete(ctx context.Context, cmd account.DeletePlan) error {
	return p.state.change(ctx, "delete_plan", cmd)
}
