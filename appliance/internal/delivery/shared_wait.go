package delivery

import (
	"time"

	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/sink/channel/webhook"
	"forebay/wal/message"
)

type channelAndPriority struct {
	channel  string
	priority message.Priority
}

// SharedWait returns the longest wait in the store's queues that is not a customer's own trouble,
// or 0 while this node cannot count the queues. A suspended account's messages never count. Those
// for a customer's receiver or own number count only if it is not known to be at fault, and only
// for as long as another account's messages have waited at the same provider.
//
// It uses only the store's count and replicated state, so that all nodes agree.
func (s *Service) SharedWait(channel string, priority message.Priority) time.Duration {
	counts := s.latestBacklogCounts.Load()
	if !s.isCurrent(counts) {
		return 0
	}
	return counts.sharedWaits[channelAndPriority{channel, priority}]
}

func (s *Service) findSharedWaits(backlogs []sink.Backlog) map[channelAndPriority]time.Duration {
	isAtFault := s.findCustomersAtFault(backlogs)
	var unexplained []*sink.Backlog
	longestByProvider := map[string]longestWaits{}
	for i := range backlogs {
		b := &backlogs[i]
		route := sink.ParseRoute(b.Service)
		if !route.IsTest && !isAtFault[b.Service] && !s.cfg.Router.IsAccountSuspended(b.Account) {
			unexplained = append(unexplained, b)
			longestByProvider[route.Provider] = longestByProvider[route.Provider].with(b)
		}
	}
	waits := map[channelAndPriority]time.Duration{}
	for _, b := range unexplained {
		route, wait := sink.ParseRoute(b.Service), b.OldestAge
		longest := longestByProvider[route.Provider]
		if route.Kind != sink.RouteSharedProvider && b.Account == longest.account {
			wait = min(wait, longest.ofOthers)
		}
		key := channelAndPriority{s.ChannelOf(route.Provider), b.Priority}
		waits[key] = max(waits[key], wait)
	}
	return waits
}

// longestWaits holds the account that has waited longest, and the longest wait of all others.
type longestWaits struct {
	account             string
	ofAccount, ofOthers time.Duration
}

func (w longestWaits) with(b *sink.Backlog) longestWaits {
	switch {
	case b.Account == w.account:
		w.ofAccount = max(w.ofAccount, b.OldestAge)
	case b.OldestAge > w.ofAccount:
		w = longestWaits{b.Account, b.OldestAge, w.ofAccount}
	default:
		w.ofOthers = max(w.ofOthers, b.OldestAge)
	}
	return w
}

// findCustomersAtFault reports, by service, whether a webhook receiver is failing or throttling, or
// whether an account's own token is rejected.
func (s *Service) findCustomersAtFault(backlogs []sink.Backlog) map[string]bool {
	isAtFault := map[string]bool{}
	for _, b := range backlogs {
		_, isKnown := isAtFault[b.Service]
		switch route := sink.ParseRoute(b.Service); {
		case route.Kind == sink.RouteEndpoint && b.HasRetries:
			isAtFault[b.Service] = true
		case isKnown, route.IsTest:
		case route.Kind == sink.RouteEndpoint:
			isAtFault[b.Service] = s.isReceiverFailing(route)
		case route.Kind == sink.RouteOwnAccount:
			isAtFault[b.Service] = !s.SharesToken(route.Provider) &&
				s.cfg.Cluster.Breakers.Status(b.Service).LastFailureWasFatal
		}
	}
	return isAtFault
}

func (s *Service) isReceiverFailing(route sink.Route) bool {
	if id, ok := webhook.EndpointIDOf(route); ok {
		if e, _ := s.cfg.Cluster.Endpoints.Get(id); e == nil || e.State() != endpoint.StateHealthy {
			return true
		}
	}
	service, _ := s.cfg.Router.ResolveBreakerService(route)
	host := s.cfg.Cluster.Breakers.Status(service)
	return host.ForcedState == "" && (host.State != breaker.StateClosed || len(host.OpenOnNodes) > 0)
}
