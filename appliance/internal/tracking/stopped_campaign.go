package tracking

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// A request to cancel a large campaign stops it on every node: the node pauses the messages that
// have been accepted so far. If no further request comes, the node cancels them, and only then ends
// the pause. The nodes need no agreement, because each sees each request. None of this is stored.

const (
	// finishDelay is how long a node leaves the cancellation to the client, whose total would lack
	// the messages that the node cancels.
	finishDelay      = 30 * time.Second
	finishRetryDelay = 5 * time.Second
	finishBatchSize  = 500
	// maxStoppedCampaigns applies to each account. Further campaigns rely on their clients.
	maxStoppedCampaigns = 100
)

// stoppedCampaigns owns one goroutine for each stopped campaign.
type stoppedCampaigns struct {
	goroutines sync.WaitGroup

	mu        sync.Mutex // guards the fields below, and orders the calls that pause and resume
	byAccount map[string]*accountCampaigns
	isClosed  bool
}

type accountCampaigns struct {
	endFuncs map[dispatch.Campaign]context.CancelFunc // each ends its campaign's goroutine
	turn     chan struct{}                            // a semaphore: one goroutine works at a time
}

// cutoff separates the messages that were accepted before a request from the later ones.
type cutoff struct {
	at   time.Time  // in whole milliseconds
	last message.ID // the last that this node had accepted; zero if there was none
}

// includes relies on clocks only for other nodes' messages, which a node rarely has in its queues.
func (c cutoff) includes(id message.ID) bool {
	if id.Node() != c.last.Node() {
		return id.Time().Before(c.at)
	}
	// The rest of the ID differs for an event's deliveries and for a fallback.
	order := cmp.Or(id.Time().Compare(c.last.Time()), cmp.Compare(id.Counter(), c.last.Counter()))
	return order <= 0
}

// end returns a time after that of every included ID.
func (c cutoff) end() time.Time {
	return time.UnixMilli(max(c.at.UnixMilli(), c.last.Time().UnixMilli()+1))
}

// Run waits until ctx is canceled, and then ends the work on stopped campaigns. They stay paused.
func (t *Tracker) Run(ctx context.Context) error {
	<-ctx.Done()
	s := &t.stopped
	s.mu.Lock()
	s.isClosed = true
	for _, account := range s.byAccount {
		for _, end := range account.endFuncs {
			end()
		}
	}
	s.mu.Unlock()
	s.goroutines.Wait()
	return nil
}

func (s *stoppedCampaigns) has(c dispatch.Campaign) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	account := s.byAccount[c.Account]
	return account != nil && account.endFuncs[c] != nil
}

// stopCampaign pauses the campaign's messages up to the cutoff, and cancels them after finishDelay.
// It replaces an earlier call for the campaign.
func (t *Tracker) stopCampaign(c dispatch.Campaign, upTo cutoff) {
	s := &t.stopped
	s.mu.Lock()
	defer s.mu.Unlock()

	account := s.byAccount[c.Account]
	switch {
	case account == nil:
		account = &accountCampaigns{map[dispatch.Campaign]context.CancelFunc{}, make(chan struct{}, 1)}
		s.byAccount[c.Account] = account
	case account.endFuncs[c] != nil:
		account.endFuncs[c]()
	case len(account.endFuncs) == maxStoppedCampaigns:
		return
	}

	t.cfg.Dispatcher.PauseCampaign(c, upTo.includes)
	if s.isClosed {
		return
	}

	ctx, end := context.WithCancel(context.Background())
	account.endFuncs[c] = end
	s.goroutines.Go(func() {
		defer end()
		for delay := finishDelay; retry.Sleep(ctx, delay) == nil; delay = finishRetryDelay {
			select {
			case account.turn <- struct{}{}:
			case <-ctx.Done():
				return
			}
			isDone, err := t.cancelRemaining(ctx, c, upTo)
			<-account.turn

			if err != nil {
				t.cfg.Logger.Debug("A stopped campaign is not canceled yet.", "err", err)
			} else if isDone {
				t.resumeCampaign(ctx, c)
				return
			}
		}
	})
}

// resumeCampaign ends the pause, unless the goroutine that has ctx has been ended or replaced.
func (t *Tracker) resumeCampaign(ctx context.Context, c dispatch.Campaign) {
	s := &t.stopped
	s.mu.Lock()
	defer s.mu.Unlock()
	if ctx.Err() != nil {
		return
	}
	t.cfg.Dispatcher.ResumeCampaign(c)
	endFuncs := s.byAccount[c.Account].endFuncs
	delete(endFuncs, c)
	if len(endFuncs) == 0 {
		delete(s.byAccount, c.Account)
	}
}

// cancelRemaining makes one pass over the campaign's pending messages up to the cutoff. It cancels
// those that this node has accepted, wherever they wait, and the others if they are in this node's
// queues. The former can be on their way to a queue, so the work is done once a pass finds none.
func (t *Tracker) cancelRemaining(
	ctx context.Context, c dispatch.Campaign, upTo cutoff,
) (isDone bool, _ error) {
	isLater := func(id message.ID) bool { return !upTo.includes(id) }
	isForeign := func(id message.ID) bool { return id.Node() != t.cfg.Node }
	var cancelErr error
	hasFoundOwn := false
	cancel := func(ids []message.ID) bool {
		for batch := range slices.Chunk(slices.DeleteFunc(ids, isLater), finishBatchSize) {
			if cancelErr = cmp.Or(cancelErr, ctx.Err()); cancelErr != nil {
				break
			}
			own := slices.DeleteFunc(slices.Clone(batch), isForeign)
			hasFoundOwn = hasFoundOwn || len(own) > 0
			t.CancelBatch(ctx, c.Account, own)
			foreign := slices.DeleteFunc(batch, func(id message.ID) bool { return !isForeign(id) })
			_, cancelErr = t.cancelLocalBatch(ctx, c.Account, foreign)
		}
		return cancelErr == nil
	}

	// The WAL comes first, so that a message that moves to the store is found in one of them.
	inWAL, walErr := t.withWALSearchSlot(ctx, c.Account, func() ([]message.ID, error) {
		pending, _, err := t.cfg.WAL.FindByClientRef(ctx, c.Account, c.ClientRef, c.Mode)
		return slices.DeleteFunc(pending, isLater), err
	})
	if !t.cfg.Store.Health().Up {
		cancel(inWAL) // otherwise a later pass finds them in the store
		return false, errors.Join(walErr, cancelErr)
	}
	q := message.Query{Account: c.Account, ClientRef: c.ClientRef, Mode: c.Mode,
		AcceptedBefore: upTo.end(), Limit: maxListLimit, OldestFirst: true, OmitContent: true}
	err := t.visitCampaign(ctx, q, func(page []message.Record) bool {
		return cancel(pendingIDsOf(page))
	})
	if err == nil {
		err = t.visitPendingDeliveries(ctx, q, cancel)
	}
	return !hasFoundOwn && len(inWAL) == 0, errors.Join(walErr, err, cancelErr)
}
