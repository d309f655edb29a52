package delivery

import (
	"cmp"
	"slices"
	"strings"

	"forebay/httpapi/admin"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// IsProviderDown implements sink.Router. It judges by this node's circuit breakers, so throttling
// is no outage, and neither is another node's trouble.
func (rt *Router) IsProviderDown(r *message.Record) bool {
	if r.Test {
		return false
	}
	channels := rt.ActiveChannels.Load()
	isOpen := func(service string) bool {
		s := rt.cfg.Cluster.Breakers.Status(service)
		return s.State != breaker.StateClosed && s.ForcedState != breaker.ForcedClosed
	}
	isDown := func(provider string) bool {
		return channels.enabledByName[provider] == nil || isOpen(provider) ||
			(channels.isPerAccount(provider) &&
				isOpen(account.ProviderService(provider, message.AccountID(r.Account))))
	}
	provider := rt.providerFor(&r.Message)
	if sink.OutcomeUnknown.CountIn(r.Attempts) > 0 { // r stays with the provider that may have it
		return isDown(cmp.Or(r.CurrentProvider, provider))
	}
	for range channels.providers { // the chain of fallbacks may contain a cycle
		next := channels.providers[provider].Fallback
		if next == "" || !isDown(provider) {
			break
		}
		provider = next
	}
	return isDown(provider)
}

// Breakers returns the status of every circuit breaker known to this node, sorted by name. The
// built-in breakers (for the channels and the database) are always included, even if they have not
// handled a request yet.
func (s *Service) Breakers() []breaker.Status {
	return s.completeBreakers(s.cfg.Cluster.Breakers.Statuses())
}

// NotableBreakers is like Breakers, for breaker.Registry.NotableStatuses.
func (s *Service) NotableBreakers() []breaker.Status {
	return s.completeBreakers(s.cfg.Cluster.Breakers.NotableStatuses())
}

func (s *Service) completeBreakers(statuses []breaker.Status) []breaker.Status {
	for i := range statuses {
		if status := &statuses[i]; status.LastFailureWasFatal {
			status.Reason = "The provider has stopped: " + status.Reason
		}
	}
	compareName := func(b breaker.Status, name string) int { return strings.Compare(b.Name, name) }
	for _, name := range breaker.BuiltinServiceNames {
		closed := breaker.Status{Name: name, State: breaker.StateClosed}
		if i, isListed := slices.BinarySearchFunc(statuses, name, compareName); !isListed {
			statuses = slices.Insert(statuses, i, closed)
		} else if s.isInapplicableDatabaseBreaker(name) {
			statuses[i] = closed
		}
	}
	return statuses
}

// isInapplicableDatabaseBreaker reports whether service names the database's circuit breaker on a
// node that uses the embedded store. On such a node, that breaker has no effect.
func (s *Service) isInapplicableDatabaseBreaker(service string) bool {
	return service == sink.DatabaseBreakerName && s.cfg.Settings.RunningConfig().UsesEmbeddedStore()
}

// BreakerReadinessByName returns the circuit breaker states for /readyz. degraded is true if any
// breaker is not closed, ignoring the breakers of individual webhook hosts.
func (s *Service) BreakerReadinessByName() (checks map[string]admin.BreakerReadiness, degraded bool) {
	worstByName := s.cfg.Cluster.Breakers.WorstStatusByName()
	checks = make(map[string]admin.BreakerReadiness, len(worstByName))
	for name, status := range worstByName {
		if s.isInapplicableDatabaseBreaker(name) {
			status = breaker.Status{Name: name, State: breaker.StateClosed}
		}
		checks[name] = admin.BreakerReadiness{State: string(status.State)}
		degraded = degraded || (status.Name == name && status.State != breaker.StateClosed)
	}
	return checks, degraded
}
