package wal

import (
	"slices"
	"strings"
	"time"

	"forebay/wal/message"
)

// DeliveryBacklog describes the messages of one channel or account that are in the WAL and have to
// be delivered. Archive messages, test messages and replicas of other nodes' messages do not count.
// An event counts once, however many endpoints it has.
type DeliveryBacklog struct {
	Count int
	// OldestAge is an upper bound on the age of the oldest message. It is exact if no message has
	// been drained since that message was accepted, as during a database outage.
	OldestAge time.Duration
}

// deliveryCounters is the in-memory source of every DeliveryBacklog. Open rebuilds the counters.
type deliveryCounters struct {
	byChannel [message.NumPriorities]backlogCounters
	byAccount backlogCounters
	reports   message.ReportCounts
}

// backlogCounters has an entry for each name whose count is above zero.
type backlogCounters map[string]*backlogCounter

type backlogCounter struct {
	count         int
	nonEmptySince message.NodeInstant
}

// add counts the message with the given payload. delta is 1 for a new message, and -1 for a drained
// message.
func (c *deliveryCounters) add(
	payload []byte, priority message.Priority, acceptedAt message.NodeInstant, delta int,
) {
	m := message.PeekLeadingFields(payload)
	if m.IsReport() {
		c.reports.All += delta
		if priority == message.Critical {
			c.reports.Failures += delta
		}
	}
	if m.Channel == message.ChannelArchive || m.Test {
		return
	}
	if c.byAccount == nil {
		c.byAccount = backlogCounters{}
		for i := range c.byChannel {
			c.byChannel[i] = backlogCounters{}
		}
	}
	c.byChannel[priority].add(m.Channel.String(), acceptedAt, delta)
	c.byAccount.add(m.Account, acceptedAt, delta)
}

func (c backlogCounters) add(name string, acceptedAt message.NodeInstant, delta int) {
	counter := c[name]
	if counter == nil {
		counter = &backlogCounter{nonEmptySince: acceptedAt}
		c[strings.Clone(name)] = counter // name shares memory with a payload
	}
	counter.count += delta
	counter.nonEmptySince = min(counter.nonEmptySince, acceptedAt)
	if counter.count <= 0 {
		delete(c, name)
	}
}

// DeliveryBacklogByChannel returns the non-empty backlogs of one priority, by channel name.
func (l *Log) DeliveryBacklogByChannel(priority message.Priority) map[string]DeliveryBacklog {
	return l.readBacklogCounters(&l.prefetch.deliveries.byChannel[priority], priority, priority)
}

// DeliveryBacklogByAccount returns the non-empty backlogs, by account ID.
func (l *Log) DeliveryBacklogByAccount() map[string]DeliveryBacklog {
	return l.readBacklogCounters(&l.prefetch.deliveries.byAccount, message.Critical, message.Low)
}

// CountReports counts this node's undrained messages of message.ReportsAccount.
func (l *Log) CountReports() message.ReportCounts {
	l.prefetch.mu.Lock()
	defer l.prefetch.mu.Unlock()
	return l.prefetch.deliveries.reports
}

// readBacklogCounters reads counters that cover the priorities from first to last.
func (l *Log) readBacklogCounters(
	counters *backlogCounters, first, last message.Priority,
) map[string]DeliveryBacklog {
	type namedCounter struct {
		name string
		backlogCounter
	}
	// The writer needs the lock for every commit, so the result is built from a flat copy.
	l.prefetch.mu.Lock()
	copies := make([]namedCounter, 0, len(*counters))
	for name, counter := range *counters {
		copies = append(copies, namedCounter{name, *counter})
	}
	l.prefetch.mu.Unlock()
	if len(copies) == 0 {
		return nil
	}

	_, oldestByPriority := l.prefetch.backlog()
	oldestAcceptedAt := slices.Min(oldestByPriority[first : last+1])
	now := l.Now().Node
	backlogs := make(map[string]DeliveryBacklog, len(copies))
	for _, c := range copies {
		since := min(now, max(c.nonEmptySince, oldestAcceptedAt))
		backlogs[c.name] = DeliveryBacklog{Count: c.count, OldestAge: now.Sub(since)}
	}
	return backlogs
}
