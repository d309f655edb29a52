package reload

import (
	"context"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate"
	"forebay/raftstate/account"
)

// Group has the settings and plans that all nodes share. raftstate.Plans explains its methods.
type Group interface {
	Settings() (s raftstate.Settings, ready bool)
	Configure(ctx context.Context, s raftstate.Settings, by string) error
	ChangedBy() string

	All() map[string]account.Plan
	After(raftstate.Settings) (all map[string]account.Plan, kept map[string]string)
	Put(context.Context, account.PutPlan) (*account.Plan, error)
	Delete(context.Context, account.DeletePlan) error
}

// agreed returns c with the group's settings, once this node knows them.
func (r *Reloads) agreed(c config.Config) config.Config {
	if s, ready := r.cfg.Group.Settings(); ready {
		return c.Sharing(s)
	}
	return c
}

// inForce is agreed with the plans as they are now, whoever has changed them.
func (r *Reloads) inForce(c config.Config) config.Config {
	if s, ready := r.cfg.Group.Settings(); ready {
		c = c.Sharing(s)
		c.RateLimiting.Tiers = r.cfg.Group.All()
	}
	return c
}

// differ reports whether two configurations say different things of the whole cluster.
func differ(a, b config.Config) bool { return !reflect.DeepEqual(a.Shared(), b.Shared()) }

// begin returns the configuration that is in force after a start with c. A group of several nodes
// keeps its settings; see raftstate.Config.
func (r *Reloads) begin(c config.Config) config.Config {
	keeps := c.Cluster.Listen != "" || r.cfg.Refused != nil
	if s, _ := r.cfg.Group.Settings(); keeps && s.Given() {
		c = c.Sharing(s)
	}
	c, _ = r.after(c)
	return c
}

const planKeys = "rate_limiting.plans."

// after returns c with the plans that the group will have once it has heard of c. The problems name
// the plans that stay because accounts are on them.
func (r *Reloads) after(c config.Config) (_ config.Config, problems config.Problems) {
	plans, kept := r.cfg.Group.After(c.Shared())
	for _, name := range slices.Sorted(maps.Keys(kept)) {
		problems = append(problems, config.Problem{Key: planKeys + name, Message: kept[name]})
	}
	c.RateLimiting.Tiers = plans
	return c, problems
}

const agreeTimeout = 30 * time.Second

// proposal is the step that tells the group what the files say.
func (r *Reloads) proposal(files config.Config, who string) Step {
	return Step{Name: "cluster", Apply: func(config.Config) error {
		ctx, cancel := context.WithTimeout(context.Background(), agreeTimeout)
		defer cancel()
		by := fmt.Sprintf("%s on node %d", who, files.Node)
		return r.cfg.Group.Configure(ctx, files.Shared(), by)
	}}
}

// drift compares this node's files with its own keys as they run, and with the group's settings. It
// returns the keys that differ.
func (r *Reloads) drift(s *state) []string {
	return keysAndPlans(config.Diff(r.agreed(s.runs), s.files))
}

// keysAndPlans returns the keys of changes. A plan counts as one key.
func keysAndPlans(changes []config.Change) []string {
	keys := []string{}
	for _, c := range changes {
		key := c.Key
		if plan, ok := strings.CutPrefix(key, planKeys); ok {
			plan, _, _ = strings.Cut(plan, ".")
			key = planKeys + plan
		}
		keys = append(keys, key)
	}
	return slices.Compact(keys)
}
