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
func (s *Service) Breakers() []breaker.Status {
	byName := map[string]breaker.Status{}
	for _, name := range breaker.BuiltinNames {
		byName[name] = breaker.Status{Name: name, State: breaker.StateClosed}
	}
	for _, status := range s.cfg.Cluster.Breakers.Statuses() {
		if s.isUnusedDatabaseBreaker(status.Name) {
			continue
		}
		if status.Fatal {
			status.Reason = "The channel has stopped: " + status.Reason
		}
		byName[status.Name] = status
	}
	return slices.SortedFunc(maps.Values(byName), func(x, y breaker.Status) int {
		return strings.Compare(x.Name, y.Name)
	})
}

// isUnusedDatabaseBreaker reports whether a service is the database, although none is configured any more:
// its breaker has no effect.
func (s *Service) isUnusedDatabaseBreaker(service string) bool {
	return service == sink.DatabaseBreakerName && s.cfg.CurrentConfig().UsesEmbeddedStore()
}

// BreakerChecks returns the breakers for /readyz. degraded is true if one is open, except for those
// of webhook hosts.
func (s *Service) BreakerChecks() (checks map[string]admin.BreakerCheck, degraded bool) {
	checks = make(map[string]admin.BreakerCheck, len(breaker.BuiltinNames))
	for name, status := range s.cfg.Cluster.Breakers.WorstStatuses() {
		if s.isUnusedDatabaseBreaker(name) {
			status = breaker.Status{Name: name, State: breaker.StateClosed}
		}
		checks[name] = admin.BreakerCheck{State: string(status.State)}
		degraded = degraded || status.Name == name && status.State != breaker.StateClosed
	}
	return checks, degraded
}

func (s *Service) forceBreaker(req *admin.Request, mode breaker.Mode) (any, error) {
	name := req.Param("breaker")
	if s.isUnusedDatabaseBreaker(name) && mode != breaker.Auto {
		return nil, problem.New(problem.Invalid,
			"there is no database: messages go to the embedded store, which no breaker stops")
	}
	if err := s.cfg.Cluster.ForceBreaker(req.Context(), name, mode, req.Actor()); err != nil {
		return nil, err
	}
	return s.cfg.Cluster.Breakers.Status(name), nil
}
