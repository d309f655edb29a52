package client

import (
	"container/list"
	"context"
	"fmt"
	"sync"
	"time"
)

// maxSilence is how long the submissions in flight may go without any response before their
// failures also count for the queued ones. Those would otherwise take turns at timing out.
const maxSilence = 5 * time.Second

var errQueueStalled = fmt.Errorf("%w to the submissions ahead of this one", ErrNoResponse)

// slots bounds the submissions in flight. A free slot goes to the highest priority, and within a
// priority to the submission that has waited longest.
type slots struct {
	mu          sync.Mutex
	free        int
	queues      [len(priorities)]list.List // of chan bool, which tells whether a slot is granted
	silentSince time.Time
}

func (s *slots) acquire(ctx context.Context, rank int) error {
	s.mu.Lock()
	if s.free > 0 {
		s.free--
		s.silentSince = time.Now() // nothing is queued yet
		s.mu.Unlock()
		return nil
	}
	granted := make(chan bool, 1)
	place := s.queues[rank].PushBack(granted)
	s.mu.Unlock()

	select {
	case ok := <-granted:
		if !ok {
			return errQueueStalled
		}
		return nil
	case <-ctx.Done():
		s.mu.Lock()
		s.queues[rank].Remove(place)
		s.mu.Unlock()
		if len(granted) > 0 && <-granted {
			s.release()
		}
		return fmt.Errorf("wait for a slot: %w", ctx.Err())
	}
}

func (s *slots) release() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.wakeNext(true) {
		s.free++
	}
}

// recordOutcome fails the queued submissions if the server has fallen silent.
func (s *slots) recordOutcome(responded bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if responded {
		s.silentSince = time.Now()
	}
	for mustFail := time.Since(s.silentSince) > maxSilence; mustFail; {
		mustFail = s.wakeNext(false)
	}
}

// wakeNext reports whether a submission was queued. The caller must hold s.mu.
func (s *slots) wakeNext(granted bool) bool {
	for rank := range s.queues {
		if first := s.queues[rank].Front(); first != nil {
			s.queues[rank].Remove(first).(chan bool) <- granted
			return true
		}
	}
	return false
}
