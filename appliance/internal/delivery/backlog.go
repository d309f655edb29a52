package delivery

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	// The store's queues are counted every minBacklogInterval while this node records status
	// changes, and otherwise every idleBacklogInterval.
	minBacklogInterval  = time.Second
	idleBacklogInterval = 10 * time.Second
	// The pause after a count is backlogPauseFactor times the count's duration. That keeps the
	// counting of a large backlog below 1% of the store's time.
	backlogPauseFactor = 100
	// With fewer deliveries than largeBacklog, a count can be slow only because the store has
	// stalled. The next count is then not postponed beyond idleBacklogInterval.
	largeBacklog = 10_000
	// A count that is older than maxExactBacklogAge is reported as an estimate.
	maxExactBacklogAge = 15 * time.Second
)

// backlogCounts is the result of counting the store's queues. It is immutable.
type backlogCounts struct {
	byService            []sink.Backlog                       // summed over all accounts
	byChannel, byAccount map[string]roster.Waiting            // without test messages
	sharedWaits          map[channelAndPriority]time.Duration // see Service.SharedWait
	total                int
	countedAt            time.Time
	readyBySender        map[dispatch.Sender]int // in this node's queues, for ProviderHealth
	isSampled            bool
	isValid              bool // false before the first count, and if a later count has failed
}

// PollBacklog periodically counts the deliveries waiting in the store's queues and caches the
// result, until ctx is canceled.
func (s *Service) PollBacklog(ctx context.Context) error {
	for wait := time.Duration(0); retry.Sleep(ctx, wait) == nil; {
		wait = minBacklogInterval
		counts := *s.latestBacklogCounts.Load()
		isRecent := counts.isValid && time.Since(counts.countedAt) < idleBacklogInterval
		hasChanged := s.backlogChanged.Swap(false)
		if (isRecent && !hasChanged) || !s.cfg.Store.Health().Up {
			continue
		}
		start := time.Now()
		if backlogs, sampled, err := s.cfg.Store.Backlog(ctx); err == nil {
			counts = s.groupBacklogs(backlogs, sampled)
		} else {
			counts.isValid = false
		}
		s.latestBacklogCounts.Store(&counts)
		wait = max(wait, backlogPauseFactor*time.Since(start))
		if !counts.isValid || counts.total < largeBacklog {
			wait = min(wait, idleBacklogInterval)
		}
	}
	return nil
}

// NotifyBacklogChanged makes PollBacklog count again soon. It does not block.
func (s *Service) NotifyBacklogChanged() { s.backlogChanged.Store(true) }

func (s *Service) groupBacklogs(backlogs []sink.Backlog, sampled bool) backlogCounts {
	counts := backlogCounts{countedAt: time.Now(), isSampled: sampled, isValid: true,
		byChannel: map[string]roster.Waiting{}, byAccount: map[string]roster.Waiting{},
		readyBySender: map[dispatch.Sender]int{}, sharedWaits: s.findSharedWaits(backlogs)}
	serviceIndexes := map[sink.Backlog]int{}
	for _, b := range backlogs {
		key := sink.Backlog{OwnerNode: b.OwnerNode, CreatorNode: b.CreatorNode, Service: b.Service}
		i, ok := serviceIndexes[key]
		if !ok {
			i = len(counts.byService)
			serviceIndexes[key], counts.byService = i, append(counts.byService, key)
		}
		counts.byService[i].ReadyCount += b.ReadyCount
		counts.byService[i].DeferredCount += b.DeferredCount
		counts.byService[i].ScheduledCount += b.ScheduledCount
		counts.byService[i].OldestAge = max(counts.byService[i].OldestAge, b.OldestAge)
		counts.total += b.ReadyCount + b.DeferredCount

		route := sink.ParseRoute(b.Service)
		if route.IsTest {
			continue
		}
		if b.OwnerNode == s.cfg.Node && route.Kind != sink.RouteEndpoint {
			sender := dispatch.Sender{Provider: route.Provider, Account: b.Account}
			counts.readyBySender[sender] += b.ReadyCount
		}
		waiting := roster.Waiting{Count: b.ReadyCount + b.DeferredCount - b.ScheduledCount,
			Scheduled: b.ScheduledCount, OldestSeconds: b.OldestAge.Seconds()}
		channel := s.ChannelOf(route.Provider)
		counts.byChannel[channel] = counts.byChannel[channel].Plus(waiting)
		counts.byAccount[b.Account] = counts.byAccount[b.Account].Plus(waiting)
	}
	return counts
}

// ChannelOf returns the name of a provider's channel. The providers that are no longer configured
// share a placeholder, because their channels are unknown.
func (s *Service) ChannelOf(provider string) string {
	if p, isConfigured := s.cfg.Router.ActiveChannels.Load().providers[provider]; isConfigured {
		return p.Channel
	}
	if c, isChannelName := message.ParseChannel(provider); isChannelName &&
		provider == defaultProvider(c) {
		return provider
	}
	return "removed providers"
}

// ProvidersOf returns the sorted names of a channel's providers. For sms, they include the
// providers of the channel http that take phone numbers.
func (s *Service) ProvidersOf(channel string) (names []string) {
	isSMS := channel == message.ChannelSMS.String()
	for name, p := range s.cfg.Router.ActiveChannels.Load().providers {
		if p.Channel == channel || (isSMS && p.CanSend(message.ChannelSMS)) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// ProviderOf returns the name of the provider that sends r, or of r's channel if that has none. If
// r does not record its provider, that is the account's current default.
func (s *Service) ProviderOf(r *message.Record) string {
	if !r.Channel.HasProviders() {
		return r.Channel.String()
	}
	return cmp.Or(r.CurrentProvider, s.cfg.Router.providerFor(&r.Message))
}

// SharesToken reports whether all accounts use the operator's token at a provider.
func (s *Service) SharesToken(provider string) bool {
	p := s.cfg.Router.ActiveChannels.Load().providers[provider]
	return p.SharesToken()
}

func (s *Service) isCurrent(counts *backlogCounts) bool {
	return counts.isValid && s.cfg.Store.Health().Up
}

func (s *Service) newStoreBacklog(
	counts *backlogCounts, waiting map[string]roster.Waiting,
) roster.Backlog {
	isCounted := s.isCurrent(counts)
	isOld := time.Since(counts.countedAt) > maxExactBacklogAge
	return roster.Backlog{Store: waiting, StoreCounted: isCounted,
		StoreEstimated: isCounted && (counts.isSampled || isOld)}
}

// StoreBacklogByAccount returns the messages that wait in the store, by account ID. The caller must
// not modify the map.
func (s *Service) StoreBacklogByAccount() roster.Backlog {
	counts := s.latestBacklogCounts.Load()
	return s.newStoreBacklog(counts, counts.byAccount)
}

// StoreBacklogByChannel returns the messages that wait in the store, with an entry for every
// enabled channel. No count is lower than the number of deliveries in the dispatcher's cache, which
// may be missing from the last count or from its sample.
func (s *Service) StoreBacklogByChannel() roster.Backlog {
	counts := s.latestBacklogCounts.Load()
	byChannel, cachedCounts := map[string]roster.Waiting{}, map[string]int{}
	maps.Copy(byChannel, counts.byChannel)
	for _, provider := range s.Dispatcher.Stats() {
		cachedCounts[s.ChannelOf(provider.Name)] += provider.QueuedCount
	}
	for channel, cachedCount := range cachedCounts {
		waiting := byChannel[channel]
		waiting.Count = max(waiting.Count, cachedCount)
		byChannel[channel] = waiting
	}
	return s.newStoreBacklog(counts, byChannel)
}

// QueuedByService returns the number of deliveries in the store's queues, by service name. Like
// roster.Waiting.Count, it excludes the messages that are scheduled for later.
func (s *Service) QueuedByService() map[string]int {
	counts := map[string]int{}
	for _, backlog := range s.latestBacklogCounts.Load().byService {
		counts[backlog.Service] += backlog.ReadyCount + backlog.DeferredCount - backlog.ScheduledCount
	}
	return counts
}

// channelBacklog returns the counts of this node's deliveries for a channel.
func (s *Service) channelBacklog(name string) (sum sink.Backlog) {
	for _, backlog := range s.latestBacklogCounts.Load().byService {
		if sink.ParseRoute(backlog.Service).Provider == name && backlog.OwnerNode == s.cfg.Node {
			sum.ReadyCount += backlog.ReadyCount
			sum.DeferredCount += backlog.DeferredCount
			sum.ScheduledCount += backlog.ScheduledCount
		}
	}
	return sum
}

// DisabledChannelBacklog returns the number of this node's deliveries that are waiting for each
// disabled channel, keyed by channel name.
func (s *Service) DisabledChannelBacklog() map[string]int {
	counts, enabledChannels := map[string]int{}, s.cfg.Router.ActiveChannels.Load().enabledByName
	for _, backlog := range s.latestBacklogCounts.Load().byService {
		route := sink.ParseRoute(backlog.Service)
		if backlog.OwnerNode == s.cfg.Node && !route.IsTest && enabledChannels[route.Provider] == nil {
			counts[route.Provider] += backlog.ReadyCount + backlog.DeferredCount
		}
	}
	return counts
}

// QueuesCreatedBy returns how many deliveries are waiting in the delivery queues that the given
// node created. Other nodes may have taken those queues over, so the result has one count for each
// node that now owns any of the queues.
func (s *Service) QueuesCreatedBy(node uint16) (queues []roster.DeliveryQueue) {
	for _, backlog := range s.latestBacklogCounts.Load().byService {
		if backlog.CreatorNode != node {
			continue
		}
		i := slices.IndexFunc(queues, func(q roster.DeliveryQueue) bool { return q.Owner == backlog.OwnerNode })
		if i < 0 {
			i, queues = len(queues), append(queues, roster.DeliveryQueue{Owner: backlog.OwnerNode})
		}
		queues[i].PendingCount += uint64(backlog.ReadyCount + backlog.DeferredCount)
	}
	return queues
}

// ChannelStatuses returns the status of every enabled channel. counterRate is called with the
// name and current value of a counter, and returns how fast that counter is increasing.
func (s *Service) ChannelStatuses(counterRate func(name string, count uint64) float64) []dispatch.ChannelStats {
	worstBreakers := s.cfg.Cluster.Breakers.WorstStatusByName()
	channelStats := s.Dispatcher.Stats()
	for i := range channelStats {
		c := &channelStats[i]
		backlog := s.channelBacklog(c.Name)
		c.QueuedCount, c.DeferredCount = max(c.QueuedCount, backlog.ReadyCount), backlog.DeferredCount
		c.Channel = s.ChannelOf(c.Name)
		c.Failure = s.Health.failureOf(c.Name)
		c.MissingReports = s.cfg.Router.missingReportsOf(c.Name)
		c.SendRate = counterRate("sent by "+c.Name, c.AcceptedCount)
		c.BreakerState = string(worstBreakers[c.Name].State)
		c.ThrottledUntil = c.ThrottledUntil.UTC()
	}
	return channelStats
}
