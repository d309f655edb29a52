package delivery

import (
	"cmp"
	"slices"
	"strings"

	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/sink/channel/webhook"
	"forebay/wal/message"
)

const (
	maxShownFailingReceivers = 10
	// maxURLsPerManualRetry limits the work done when an operator asks to retry the messages for a
	// failing webhook host. At most this many of the host's URLs are retried. Each URL costs at
	// least one store query.
	maxURLsPerManualRetry = 100
)

// ReceiverStatus describes this node's webhook receivers, and the messages that wait for them.
func (s *Service) ReceiverStatus() (webhook.ReceiverCounts, webhook.FailingReceiverBacklog) {
	backlog := s.failingReceiverBacklog()
	return s.cfg.Router.EndpointHealth.CountRecentReceivers(backlog.MessageCount > 0), backlog
}

// failingReceiverBacklog summarizes this node's webhook messages that are waiting for receivers
// whose last request failed.
func (s *Service) failingReceiverBacklog() (blocked webhook.FailingReceiverBacklog) {
	waitingCountByService := map[string]int{}
	for _, backlog := range s.latestBacklogCounts.Load().byService {
		if backlog.OwnerNode == s.cfg.Node {
			waitingCountByService[backlog.Service] += backlog.ReadyCount + backlog.DeferredCount
		}
	}

	for _, f := range s.cfg.Router.webhookFailures.List() {
		name := sink.ParseRoute(f.Destination).Service
		if waitingCountByService[name] == 0 {
			continue
		}

		r := webhook.FailingReceiver{Name: name, PendingMessages: waitingCountByService[name],
			Since: f.FailingSince, Cause: f.Cause}
		// Remove the host from waitingCountByService, so that the loop skips any further failures
		// of this host. webhookFailures.List returns the newest failures first, so the one failure
		// that is reported is the host's most recent.
		delete(waitingCountByService, name)
		if !s.fillReceiverDetails(&r) {
			continue
		}

		blocked.MessageCount += r.PendingMessages
		blocked.ReceiverCount++
		blocked.TopReceivers = append(blocked.TopReceivers, r)
	}

	slices.SortFunc(blocked.TopReceivers, func(a, b webhook.FailingReceiver) int {
		return cmp.Or(b.PendingMessages-a.PendingMessages, strings.Compare(a.Name, b.Name))
	})
	blocked.TopReceivers = blocked.TopReceivers[:min(len(blocked.TopReceivers), maxShownFailingReceivers)]
	return blocked
}

// RecordExpiredWebhooks counts the expired webhooks among changes toward webhooks_failing.
func (s *Service) RecordExpiredWebhooks(changes []sink.OutcomeChange) {
	for _, c := range changes {
		if c.After.Status == message.Expired && c.Record.Channel == message.ChannelWebhook {
			s.cfg.Router.EndpointHealth.ObserveExpiry(c.Record)
		}
	}
}

// fillReceiverDetails sets r.Host. If the receiver is a registered endpoint, it also sets
// r.EndpointID and r.Account. An endpoint's health decides whether and since when the
// endpoint is failing, so that the status page agrees with the portal and the CLI.
func (s *Service) fillReceiverDetails(r *webhook.FailingReceiver) (isFailing bool) {
	route := sink.ParseRoute(r.Name)
	id, ok := webhook.EndpointIDOf(route)
	if !ok {
		r.Host = webhook.HostFromServiceName(s.cfg.Router.serviceOf(route))
		return true
	}
	e, _ := s.cfg.Cluster.Endpoints.Get(id)
	if e == nil {
		return false
	}
	if e = s.cfg.Router.withLatestHealth(e); e.State() != endpoint.StateFailing {
		return false
	}
	view := operatorEndpointView(e)
	r.EndpointID, r.Account, r.Host, r.Since = id, view.Account, view.Host, e.FailingSince
	return true
}

// scheduleLocalRetryForReceiver schedules a background retry of this node's messages for a
// receiver. It reports whether this node knows the receiver.
func (s *Service) scheduleLocalRetryForReceiver(name string) bool {
	if id, ok := webhook.EndpointIDOf(sink.ParseRoute(name)); ok {
		e, _ := s.cfg.Cluster.Endpoints.Get(id)
		if e != nil {
			s.reevaluateEndpoint(e)
		}
		return e != nil
	}
	failures := slices.DeleteFunc(s.cfg.Router.webhookFailures.List(), func(f webhook.FailingDestination) bool {
		return sink.ParseRoute(f.Destination).Service != name
	})
	for _, f := range failures[:min(len(failures), maxURLsPerManualRetry)] {
		s.changedDestinations.add(f.Account, f.Destination)
	}
	return len(failures) > 0
}
