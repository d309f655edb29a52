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
func (d *Delivery) Breakers() []breaker.Status {
	known := map[string]breaker.Status{}
	for _, name := range breaker.BuiltinNames {
		known[name] = breaker.Status{Name: name, State: breaker.StateClosed}
	}
	for _, s := range d.cfg.Group.Breakers.Statuses() {
		if d.formerDatabase(s.Name) {
			continue
		}
		if s.Fatal {
			s.Reason = "The channel has stopped: " + s.Reason
		}
		known[s.Name] = s
	}
	return slices.SortedFunc(maps.Values(known), func(x, y breaker.Status) int {
		return strings.Compare(x.Name, y.Name)
	})
}

// formerDatabase reports whether a service is the database, although none is configured any more:
// its breaker has no effect.
func (d *Delivery) formerDatabase(service string) bool {
	return service == sink.DatabaseBreakerName && d.cfg.Current().UsesEmbeddedStore()
}

// BreakerChecks returns the breakers for /readyz. degraded is true if one is open, except for those
// of webhook hosts.
func (d *Delivery) BreakerChecks() (checks map[string]admin.BreakerCheck, degraded bool) {
	checks = make(map[string]admin.BreakerCheck, len(breaker.BuiltinNames))
	for name, s := range d.cfg.Group.Breakers.WorstStatuses() {
		if d.formerDatabase(name) {
			s = breaker.Status{Name: name, State: breaker.StateClosed}
		}
		checks[name] = admin.BreakerCheck{State: string(s.State)}
		degraded = degraded || s.Name == name && s.State != breaker.StateClosed
	}
	return checks, degraded
}

func (d *Delivery) forceBreaker(x *admin.Request, position breaker.Mode) (any, error) {
	name := x.Param("breaker")
	if d.formerDatabase(name) && position != breaker.Auto {
		return nil, problem.New(problem.Invalid,
			"there is no database: messages go to the embedded store, which no breaker stops")
	}
	if err := d.cfg.Group.ForceBreaker(x.Context(), name, position, x.Actor()); err != nil {
		return nil, err
	}
	return d.cfg.Group.Breakers.Status(name), nil
}
