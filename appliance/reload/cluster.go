package reload

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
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
	// Configure proposes what a configuration says of them, and returns when that is in force.
	Configure(ctx context.Context, s raftstate.Settings) error
	// OnPlan returns how many accounts are on a plan, and the name of the first of them.
	OnPlan(name string) (n int, first string)
	PutPlan(ctx context.Context, cmd account.PutPlan) (*message.Plan, error)
}

// SettingsOf returns the settings in a configuration that apply to all nodes.
func SettingsOf(c config.Config) raftstate.Settings {
	return raftstate.Settings{
		Plans:  c.RateLimiting.Plans(),
		Window: c.RateLimiting.Window.Milliseconds(),
		Alone:  !c.RateLimiting.Distributed,
		Gates:  c.CircuitBreaker,
		By:     fmt.Sprintf("node %d", c.Node),
	}
}

// with returns c with the settings in s instead of its own.
func with(c config.Config, s raftstate.Settings) config.Config {
	c.RateLimiting.Tiers = config.TiersOf(s.Plans)
	c.RateLimiting.Window = time.Duration(s.Window) * time.Millisecond
	c.RateLimiting.Distributed = !s.Alone
	c.CircuitBreaker = s.Gates
	return c
}

type cluster struct{ Group }

// differ reports whether two configurations say different things of the whole cluster.
func differ(a, b config.Config) bool {
	return len(config.Diff(with(a, SettingsOf(a)), with(a, SettingsOf(b)))) > 0
}

func (g cluster) inForce(c config.Config) config.Config {
	if s, ready := g.Settings(); ready {
		return with(c, s)
	}
	return c
}

// filed is inForce without what the API has changed about plans: it has what the files said that
// the cluster has heard of last.
func (g cluster) filed(c config.Config) config.Config {
	s, ready := g.Settings()
	if !ready {
		return c
	}
	s.Plans = s.Filed
	return with(c, s)
}

// begin returns the configuration that is in force after a start with c. A group of several nodes
// keeps its settings; see raftstate.Config.
func (g cluster) begin(c config.Config) config.Config {
	if s, _ := g.Settings(); c.Cluster.Listen != "" && len(s.Plans) > 0 {
		return with(c, s)
	}
	c, _ = g.after(c)
	return c
}

// after returns c with the plans that the cluster will have once it has heard of c: see
// account.State.SetPlans. The problems name the plans that stay because accounts are on them.
func (g cluster) after(c config.Config) (_ config.Config, kept []admin.ConfigProblem) {
	s, _ := g.Settings()
	tiers, before := config.TiersOf(s.Plans), config.TiersOf(s.Filed)
	for _, p := range c.RateLimiting.Plans() {
		if !reflect.DeepEqual(p, before[p.Name].Normal()) {
			tiers[p.Name] = p
		}
		delete(before, p.Name)
	}
	for _, name := range slices.Sorted(maps.Keys(before)) {
		n, first := g.OnPlan(name)
		users := fmt.Sprintf("%d accounts, %s among them", n, first)
		switch n {
		case 0:
			delete(tiers, name)
			continue
		case 1:
			users = "account " + first
		}
		const text = "is in use by %s, and stays until no account has it: move each to another " +
			"plan (`forebay account set %s --tier …`), then reload"
		reason := fmt.Sprintf(text, users, first)
		kept = append(kept, admin.ConfigProblem{Key: planKeys + name, Reason: reason})
	}
	c.RateLimiting.Tiers = tiers
	return c, kept
}

const agreeTimeout = 30 * time.Second

// proposal is the step that tells the cluster what the files say.
func (g cluster) proposal(files config.Config, who string) Step {
	settings := SettingsOf(files)
	settings.By = who + " on " + settings.By
	return Step{Name: "cluster", Apply: func(config.Config) error {
		ctx, cancel := context.WithTimeout(context.Background(), agreeTimeout)
		defer cancel()
		return g.Configure(ctx, settings)
	}}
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
func (r *Reloads) PutPlan(
	ctx context.Context, name string, values map[string]any, match, who string,
) (*message.Plan, error) {
	merged := map[string]any{}
	if has, err := r.Plan(name); err == nil {
		text, _ := json.Marshal(has)
		_ = json.Unmarshal(text, &merged)
	}
	maps.Copy(merged, values)
	maps.DeleteFunc(merged, func(key string, _ any) bool { return key == "name" || key == "version" })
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
	return r.cluster.PutPlan(ctx, account.PutPlan{Plan: plan, If: match, By: who})
}
