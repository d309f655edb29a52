package delivery

import (
	"maps"
	"slices"
	"strings"

	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/breaker"
	"forebay/sink"
)

// Breakers lists those that this node knows, ascending by name. Those of the channels and the
// database are listed even before their first call.
func (d *Service) Breakers() []breaker.Status {
	byName := map[string]breaker.Status{}
	for _, name := range breaker.BuiltinNames {
		byName[name] = breaker.Status{Name: name, State: breaker.StateClosed}
	}
	for _, s := range d.cfg.Cluster.Breakers.Statuses() {
		if d.isUnusedDatabaseBreaker(s.Name) {
			continue
		}
		if s.Fatal {
			s.Reason = "The channel has stopped: " + s.Reason
		}
		byName[s.Name] = s
	}
	return slices.SortedFunc(maps.Values(byName), func(x, y breaker.Status) int {
		return strings.Compare(x.Name, y.Name)
	})
}

// isUnusedDatabaseBreaker reports whether a service is the database, although none is configured any more:
// its breaker has no effect.
func (d *Service) isUnusedDatabaseBreaker(service string) bool {
	return service == sink.DatabaseBreakerName && d.cfg.CurrentConfig().UsesEmbeddedStore()
}

// BreakerChecks returns the breakers for /readyz. degraded is true if one is open, except for those
// of webhook hosts.
func (d *Service) BreakerChecks() (checks map[string]admin.BreakerCheck, degraded bool) {
	checks = make(map[string]admin.BreakerCheck, len(breaker.BuiltinNames))
	for name, s := range d.cfg.Cluster.Breakers.WorstStatuses() {
		if d.isUnusedDatabaseBreaker(name) {
			s = breaker.Status{Name: name, State: breaker.StateClosed}
		}
		checks[name] = admin.BreakerCheck{State: string(s.State)}
		degraded = degraded || s.Name == name && s.State != breaker.StateClosed
	}
	return checks, degraded
}

func (d *Service) forceBreaker(req *admin.Request, mode breaker.Mode) (any, error) {
	name := req.Param("breaker")
	if d.isUnusedDatabaseBreaker(name) && mode != breaker.Auto {
		return nil, problem.New(problem.Invalid,
			"there is no database: messages go to the embedded store, which no breaker stops")
	}
	if err := d.cfg.Cluster.ForceBreaker(req.Context(), name, mode, req.Actor()); err != nil {
		return nil, err
	}
	return d.cfg.Cluster.Breakers.Status(name), nil
}
