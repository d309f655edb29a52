package delivery

import (
	"context"
	"slices"
	"time"

	"forebay/httpapi/admin"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/sink/channel/webhook"
)

const (
	routeLatestAttempts = "NODE /endpoints/attempts"
	routeRetryReceiver  = "POST /receivers/:receiver/retry"

	// endpointCallTimeout is how long a client's request waits for a node that does not respond.
	endpointCallTimeout = 500 * time.Millisecond
)

// LatestAttempts implements httpapi.EndpointDeliveries.
func (s *Service) LatestAttempts(
	ctx context.Context, endpoints ...*endpoint.Endpoint,
) []endpoint.Attempt {
	ids := make([]string, len(endpoints))
	for i, e := range endpoints {
		ids[i] = e.ID
	}
	attempts := s.localAttempts(ids)
	if len(ids) == 0 {
		return attempts
	}

	ctx, cancel := context.WithTimeout(ctx, endpointCallTimeout)
	defer cancel()
	req := admin.NodeRequest{Route: routeLatestAttempts, Body: ids}
	admin.CallOtherNodes(ctx, s.cfg.Nodes, req, func(remote []endpoint.Attempt, _ error) {
		for i := range remote {
			attempts[i] = attempts[i].Latest(remote[i])
		}
	})
	return attempts
}

func (s *Service) localAttempts(ids []string) []endpoint.Attempt {
	attempts := make([]endpoint.Attempt, len(ids))
	for i, id := range ids {
		if e, _ := s.cfg.Cluster.Endpoints.Get(id); e != nil {
			attempts[i] = s.cfg.Router.EndpointHealth.Latest.Of(e)
		}
	}
	return attempts
}

// IsUnreachable implements httpapi.EndpointDeliveries.
func (s *Service) IsUnreachable(e *endpoint.Endpoint) bool {
	status := s.cfg.Cluster.Breakers.Status(webhook.ServiceNameForStoredURL(e.URL))
	isOpen := status.State != breaker.StateClosed || len(status.OpenOnNodes) > 0
	return isOpen && status.ForcedState == ""
}

// ProbeIfUnreachable implements httpapi.EndpointDeliveries.
func (s *Service) ProbeIfUnreachable(ctx context.Context, e *endpoint.Endpoint) {
	if s.IsUnreachable(e) {
		s.RetryNow(ctx, e)
	}
}

// RetryNow implements httpapi.EndpointDeliveries. A node that misses the call keeps its schedule.
func (s *Service) RetryNow(ctx context.Context, e *endpoint.Endpoint) {
	s.reevaluateEndpoint(e)

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), endpointCallTimeout)
	defer cancel()
	req := admin.NodeRequest{Route: routeRetryReceiver,
		Params: map[string]string{"receiver": webhook.DestinationFor(e.ID)}}
	admin.CallOtherNodes(ctx, s.cfg.Nodes, req, func(bool, error) {})
}

// withLatestHealth returns e, or a copy with the health that this node's latest attempt shows.
func (rt *Router) withLatestHealth(e *endpoint.Endpoint) *endpoint.Endpoint {
	if e.State() != endpoint.StateHealthy {
		return e
	}
	current := *e
	current.Health = e.Health.After(rt.EndpointHealth.Latest.Of(e))
	return &current
}

// CountAndListUnhealthy is like the method of raftstate.Endpoints, but adds the endpoints whose
// failures this node has not reported yet.
func (e Endpoints) CountAndListUnhealthy() (total int, unhealthy []*endpoint.Endpoint) {
	total, unhealthy = e.Endpoints.CountAndListUnhealthy()
	for _, id := range slices.Sorted(slices.Values(e.router.EndpointHealth.Latest.RecentlyFailed())) {
		replicated, _ := e.Get(id)
		if replicated == nil || replicated.State() != endpoint.StateHealthy {
			continue
		}
		if current := e.router.withLatestHealth(replicated); current.State() != endpoint.StateHealthy {
			unhealthy = append(unhealthy, current)
		}
	}
	return total, unhealthy
}
