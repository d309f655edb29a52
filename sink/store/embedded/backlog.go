package embedded

import (
	"context"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// maxBacklogMessageReads limits how many messages one call of Backlog reads. The queue keys do not
// hold a message's send_at, so Backlog has to read a message to learn when it was first due.
const maxBacklogMessageReads = 10_000

// backlogCounter holds the state of one call of Backlog.
type backlogCounter struct {
	snap      *snapshot
	readCount int
	groups    map[backlogKey]*backlogGroup
}

type backlogKey struct {
	account, service string
	priority         message.Priority
}

type backlogGroup struct {
	sink.Backlog
	oldestID message.ID // the lowest ID of the deliveries that are not scheduled
}

// Backlog implements sink.Queue. It scans the queue keys of all pending messages.
func (s *Store) Backlog(ctx context.Context) (backlogs []sink.Backlog, sampled bool, err error) {
	err = s.withSnapshot(ctx, "count_backlog", func(snap *snapshot) error {
		c := backlogCounter{snap: snap, groups: map[backlogKey]*backlogGroup{}}
		for item := range scanPrefix(ctx, snap.txn, []byte{keyPrefixReadyDelivery}, nil) {
			group := c.groupFor(subqueueFromDeliveryKey(item.Key()))
			group.ReadyCount++
			group.recordWaiting(idFromKey(item.Key()))
		}
		for _, kind := range []byte{keyPrefixDeferredByGroup, keyPrefixDeferredDelivery} {
			for key, subqueue := range s.scanVerifiedValues(ctx, snap.txn, []byte{kind}, nil) {
				c.countDeferred(subqueueFromDeliveryKey(subqueue), key)
			}
		}
		for _, group := range c.groups {
			group.Queue, group.OwnerNode, group.CreatorNode = localQueue, s.cfg.Node, s.cfg.Node
			if !group.oldestID.IsZero() {
				group.OldestAge = max(0, s.cfg.Now().Time().Sub(c.firstDueAt(group.oldestID)))
			}
			backlogs = append(backlogs, group.Backlog)
		}
		return nil
	})
	return backlogs, false, err
}

func (c *backlogCounter) groupFor(subqueue sink.Subqueue) *backlogGroup {
	key := backlogKey{subqueue.Account, sink.ParseRoute(subqueue.Destination).Service,
		subqueue.Priority}
	group := c.groups[key]
	if group == nil {
		group = &backlogGroup{Backlog: sink.Backlog{
			Account: key.account, Service: key.service, Priority: key.priority}}
		c.groups[key] = group
	}
	group.HasRetries = group.HasRetries || subqueue.IsRetry
	return group
}

func (c *backlogCounter) countDeferred(subqueue sink.Subqueue, key []byte) {
	group := c.groupFor(subqueue)
	group.DeferredCount++
	if !subqueue.IsRetry && c.isScheduled(key) {
		group.ScheduledCount++
	} else {
		group.recordWaiting(idFromKey(key))
	}
}

// isScheduled takes the key of a deferred delivery without attempts. Such a delivery is usually
// scheduled, but a recipient's rate limit can also defer it briefly. A key of format version 2 does
// not tell which. Those keys are counted in order of due time, so the ones beyond
// maxBacklogMessageReads are assumed to be scheduled.
func (c *backlogCounter) isScheduled(key []byte) bool {
	if key[0] == keyPrefixDeferredByGroup {
		return key[len(key)-positionLen-1] == scheduledGroup
	}
	r, ok := c.readEnvelope(idFromKey(key))
	return !ok || r.Status == message.Scheduled
}

func (c *backlogCounter) firstDueAt(id message.ID) time.Time {
	if r, ok := c.readEnvelope(id); ok && r.DueAt().After(id.Time()) {
		return r.DueAt()
	}
	return id.Time()
}

func (c *backlogCounter) readEnvelope(id message.ID) (r record, ok bool) {
	if c.readCount == maxBacklogMessageReads {
		return r, false
	}
	c.readCount++
	r, err := c.snap.readEnvelope(id)
	return r, err == nil
}

func (g *backlogGroup) recordWaiting(id message.ID) {
	if g.oldestID.IsZero() || id.Compare(g.oldestID) < 0 {
		g.oldestID = id
	}
}
