package delivery

import (
	"context"
	"sync"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/sink/channel/webhook"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// accountDestination identifies one destination of one account.
type accountDestination struct{ account, destination string }

// destinationsToReevaluate holds the destinations whose waiting messages must be re-evaluated. A
// destination is added when its endpoint changes or an operator requests an immediate retry.
type destinationsToReevaluate struct {
	wake chan struct{} // signals that a re-evaluation may be able to start; capacity 1

	mu      sync.Mutex // guards the fields below
	pending map[accountDestination]bool
	running map[accountDestination]bool
}

func newDestinationsToReevaluate() *destinationsToReevaluate {
	return &destinationsToReevaluate{
		wake:    make(chan struct{}, 1),
		pending: map[accountDestination]bool{},
		running: map[accountDestination]bool{},
	}
}

func (s *destinationsToReevaluate) add(account, destination string) {
	s.mu.Lock()
	s.pending[accountDestination{account, destination}] = true
	s.mu.Unlock()
	retry.TrySignal(s.wake)
}

// reevaluationInterval is the least time between two calls for one destination, which make all of
// its retries due. It is also the wait after a store error.
const reevaluationInterval = time.Second

// run calls reevaluate for each added destination, until the call succeeds or ctx is canceled. Each
// destination has its own goroutine, so a destination with a large backlog delays no other. If a
// destination is added while its call is running, one more call follows.
func (s *destinationsToReevaluate) run(
	ctx context.Context, reevaluate func(ctx context.Context, account, destination string) error,
) {
	var calls sync.WaitGroup
	defer calls.Wait()
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.wake:
		}
		for _, d := range s.startPending() {
			calls.Go(func() {
				defer s.finish(d)
				for {
					err := reevaluate(ctx, d.account, d.destination)
					if retry.Sleep(ctx, reevaluationInterval) != nil || err == nil {
						return
					}
				}
			})
		}
	}
}

// startPending marks the pending destinations as running, and returns them. A destination that is
// already running stays pending.
func (s *destinationsToReevaluate) startPending() (started []accountDestination) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for d := range s.pending {
		if !s.running[d] {
			delete(s.pending, d)
			s.running[d] = true
			started = append(started, d)
		}
	}
	return started
}

func (s *destinationsToReevaluate) finish(d accountDestination) {
	s.mu.Lock()
	delete(s.running, d)
	s.mu.Unlock()
	retry.TrySignal(s.wake)
}

// WatchDestinations reacts to changes of endpoints and of accounts' provider settings until ctx is
// canceled. If an endpoint's URL changes, its waiting messages are sent to the new URL. If an
// endpoint is deleted, its waiting messages are canceled. Should the process die before handling a
// change, the change still takes effect for each message at that message's next attempt.
func (s *Service) WatchDestinations(ctx context.Context) error {
	s.cfg.Cluster.Endpoints.OnURLOrStateChange(s.reevaluateEndpoint)
	s.cfg.Cluster.Access.OnProviderSettingsChange(func(id message.AccountID, provider string) {
		s.changedDestinations.add(string(id), account.ProviderService(provider, id))
	})
	s.changedDestinations.run(ctx, s.Dispatcher.DestinationChanged)
	return nil
}

// reevaluateEndpoint schedules a re-evaluation of the messages that wait for e, and lets one of them
// probe an open circuit breaker. It includes the destination for resends even if e is not ordered,
// because e may have been ordered earlier.
func (s *Service) reevaluateEndpoint(e *endpoint.Endpoint) {
	if !e.IsDisabled() {
		s.cfg.Cluster.Breakers.RequestProbe(webhook.ServiceNameForStoredURL(e.URL), e.Account)
	}

	destination := webhook.DestinationFor(e.ID)
	s.changedDestinations.add(e.Account, destination)
	s.changedDestinations.add(e.Account, destination+webhook.ResendDestinationSuffix)
}
