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

// Cluster has the settings and plans that all nodes share. raftstate.Plans explains its methods.
type Cluster interface {
	Settings() (s raftstate.Settings, ready bool)
	Configure(ctx context.Context, s raftstate.Settings, by string) error
	ChangedBy() string

	All() map[string]account.Plan
	Preview(raftstate.Settings) (all map[string]account.Plan, kept map[string]string)
	Put(context.Context, account.PutPlan) (*account.Plan, error)
	Delete(context.Context, account.DeletePlan) error
}

// withClusterSettings returns c with the group's settings, once this node knows them.
func (r *Reloader) withClusterSettings(c config.Config) config.Config {
	if s, ready := r.cfg.Cluster.Settings(); ready {
		return c.WithClusterSettings(s)
	}
	return c
}

// effectiveConfig is agreed with the plans as they are now, whoever has changed them.
func (r *Reloader) effectiveConfig(c config.Config) config.Config {
	if s, ready := r.cfg.Cluster.Settings(); ready {
		c = c.WithClusterSettings(s)
		c.RateLimiting.Plans = r.cfg.Cluster.All()
	}
	return c
}

// clusterSettingsDiffer reports whether two configurations say different things of the whole cluster.
func clusterSettingsDiffer(a, b config.Config) bool {
	return !reflect.DeepEqual(a.ClusterSettings(), b.ClusterSettings())
}

// initialConfig returns the configuration that is in force after a start with c. A group of several nodes
// keeps its settings; see raftstate.Config.
func (r *Reloader) initialConfig(c config.Config) config.Config {
	keepsClusterSettings := c.Cluster.Listen != "" || r.cfg.FilesErr != nil
	if s, _ := r.cfg.Cluster.Settings(); keepsClusterSettings && s.IsSet() {
		c = c.WithClusterSettings(s)
	}
	c, _ = r.withResultingPlans(c)
	return c
}

const planKeyPrefix = "rate_limiting.plans."

// withResultingPlans returns c with the plans that the group will have once it has heard of c. The problems name
// the plans that stay because accounts are on them.
func (r *Reloader) withResultingPlans(c config.Config) (_ config.Config, problems config.Problems) {
	plans, plansInUse := r.cfg.Cluster.Preview(c.ClusterSettings())
	for _, name := range slices.Sorted(maps.Keys(plansInUse)) {
		problems = append(problems, config.Problem{Key: planKeyPrefix + name, Message: plansInUse[name]})
	}
	c.RateLimiting.Plans = plans
	return c, problems
}

const proposalTimeout = 30 * time.Second

// proposalStep is the step that tells the group what the files say.
func (r *Reloader) proposalStep(fileConfig config.Config, actor string) Step {
	return Step{Name: "cluster", Apply: func(config.Config) error {
		ctx, cancel := context.WithTimeout(context.Background(), proposalTimeout)
		defer cancel()
		changedBy := fmt.Sprintf("%s on node %d", actor, fileConfig.NodeID)
		return r.cfg.Cluster.Configure(ctx, fileConfig.ClusterSettings(), changedBy)
	}}
}

// driftedKeys compares this node's files with its own keys as they run, and with the group's settings. It
// returns the keys that differ.
func (r *Reloader) driftedKeys(s *state) []string {
	return collapsePlanKeys(config.Diff(r.withClusterSettings(s.running), s.fileConfig))
}

// collapsePlanKeys returns the keys of changes. A plan counts as one key.
func collapsePlanKeys(changes []config.Change) []string {
	keys := []string{}
	for _, c := range changes {
		key := c.Key
		if plan, ok := strings.CutPrefix(key, planKeyPrefix); ok {
			plan, _, _ = strings.Cut(plan, ".")
			key = planKeyPrefix + plan
		}
		keys = append(keys, key)
	}
	return slices.Compact(keys)
}
