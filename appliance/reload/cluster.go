package reload

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// Group has the settings that all nodes share. The appliance uses raftstate.Plans.
type Group interface {
	// Settings returns the settings in force, as far as this node knows them. If ready is true, it
	// knows all of them.
	Settings() (s raftstate.Settings, ready bool)
	// OnPlan returns how many accounts are on a plan, and the name of the first of them.
	OnPlan(name string) (n int, first string)
	PutPlan(ctx context.Context, cmd account.PutPlan) (*message.Plan, error)
}

// SettingsOf returns the settings in a configuration that apply to all nodes.
func SettingsOf(c config.Config) raftstate.Settings {
	return raftstate.Settings{Plans: c.RateLimiting.Plans(), Window: c.RateLimiting.Window.Milliseconds(),
		Alone: !c.RateLimiting.Distributed, Gates: c.CircuitBreaker, By: fmt.Sprintf("node %d", c.Node)}
}

// with returns c with the settings in s instead of its own.
func with(c config.Config, s raftstate.Settings) config.Config {
	c.RateLimiting.Tiers = config.TiersOf(s.Plans)
	c.RateLimiting.Window, c.RateLimiting.Distributed = time.Duration(s.Window)*time.Millisecond, !s.Alone
	c.CircuitBreaker = s.Gates
	return c
}

type cluster struct{ Group }

func (g cluster) tiers() map[string]config.Tier {
	s, _ := g.Settings()
	return config.TiersOf(s.Plans)
}

func (g cluster) inForce(c config.Config) config.Config {
	if s, ready := g.Settings(); ready {
		return with(c, s)
	}
	return c
}

// begin returns the configuration that is in force after a start with c. A group of several nodes
// keeps its settings; see raftstate.Config.
func (g cluster) begin(c config.Config) config.Config {
	if s, _ := g.Settings(); c.Cluster.Listen != "" && len(s.Plans) > 0 {
		return with(c, s)
	}
	return g.files(c)
}

// files returns c, which was read from files, with the plans that the API has set.
func (g cluster) files(c config.Config) config.Config {
	c.RateLimiting.Tiers = maps.Clone(c.RateLimiting.Tiers)
	for name, tier := range g.tiers() {
		if tier.Version > 0 {
			c.RateLimiting.Tiers[name] = tier
		}
	}
	return c
}

// keepPlans returns c with the plans that it lacks but that must stay, because the API has set them
// or accounts are on them. The problems in kept name the plans that stay because of accounts.
func (g cluster) keepPlans(c config.Config) (with config.Config, kept []admin.ConfigProblem) {
	if _, ready := g.Settings(); !ready {
		return c, nil
	}
	tiers := maps.Clone(c.RateLimiting.Tiers)
	for name, tier := range g.tiers() {
		if known, there := tiers[name]; there || tier.Version > 0 {
			if !there {
				known = tier // the API has set this plan, and only the API can delete it
			}
			known.Version = tier.Version // this is the version on which the change is based
			tiers[name] = known
			continue
		}
		n, first := g.OnPlan(name)
		users := fmt.Sprintf("%d accounts, %s among them", n, first)
		switch n {
		case 0:
			continue
		case 1:
			users = "account " + first
		}
		tiers[name] = tier
		kept = append(kept, admin.ConfigProblem{Key: planKeys + name, Reason: fmt.Sprintf(
			"is in use by %s, and stays until no account has it: move each to another plan (`forebay account set %s --tier …`), "+
				"then reload", users, first)})
	}
	slices.SortFunc(kept, func(a, b admin.ConfigProblem) int { return strings.Compare(a.Key, b.Key) })
	c.RateLimiting.Tiers = tiers
	return c, kept
}

func (r *Reloads) Plans() []message.Plan {
	s, _ := r.cluster.Settings()
	return s.Plans
}

func (r *Reloads) Plan(name string) (message.Plan, error) {
	for _, p := range r.Plans() {
		if p.Name == name {
			return p, nil
		}
	}
	return message.Plan{}, problem.New(problem.NotFound, "there is no plan "+name+"; `forebay plan list` shows those there are")
}

// PutPlan creates a plan, or changes the values that are given. Its keys and values follow the same
// rules as in the configuration. match is the version that is to be changed.
func (r *Reloads) PutPlan(ctx context.Context, name string, values map[string]any, match, who string) (*message.Plan, error) {
	merged := map[string]any{}
	if has, err := r.Plan(name); err == nil {
		text, _ := json.Marshal(has)
		_ = json.Unmarshal(text, &merged)
	}
	maps.Copy(merged, values)
	managed := fmt.Sprint(values["api"]) != "false"
	maps.DeleteFunc(merged, func(key string, _ any) bool { return key == "name" || key == "api" || key == "version" })
	text, err := json.Marshal(map[string]any{"rate_limiting": map[string]any{"tiers": map[string]any{name: merged}}})
	if err != nil {
		return nil, err
	}
	c, _, err := config.Parse(string(text), "the plan", r.Current())
	if wrong := (config.Problems)(nil); errors.As(err, &wrong) {
		p := problem.New(problem.Invalid, "the plan is not valid")
		for _, w := range wrong {
			pointer := "#/" + strings.TrimPrefix(w.Key, planKeys+name+".")
			p.Errors = append(p.Errors, problem.Field{Pointer: pointer, Detail: w.Message})
		}
		return nil, p
	}
	plan := c.RateLimiting.Plans()[0]
	plan.API = managed
	return r.cluster.PutPlan(ctx, account.PutPlan{Plan: plan, If: match, By: who})
}
