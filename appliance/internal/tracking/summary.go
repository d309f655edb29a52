package tracking

import (
	"context"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

// The limits on what the summaries add to the cost of one page of messages.
const (
	summariesTimeout        = 2 * time.Second
	maxSummarizedDeliveries = 5000 // divided equally among the page's events
)

// outcomes lists the keys of httpapi.DeliverySummary.Counts, worst first.
var outcomes = []string{"failed", "retrying", "pending", "canceled", "erased", "delivered"}

func outcomeOf(delivery *message.Record) string {
	switch status := delivery.Status; {
	case status == message.Stored: // see message.Record.Tombstone
		return "erased"
	case status.IsSuccessful():
		return "delivered"
	case status == message.Canceled:
		return "canceled"
	case !status.IsPending():
		return "failed"
	case len(delivery.Attempts) > 0:
		return "retrying"
	}
	return "pending"
}

// summary is an httpapi.DeliverySummary before it is reduced to what the caller's role may see.
type summary struct {
	counts    map[string]int
	isPartial bool
	worst     message.Record
}

func summarize(deliveries []message.Record, isPartial bool) summary {
	s, worstRank := summary{counts: map[string]int{}, isPartial: isPartial}, len(outcomes)
	for i := range deliveries {
		outcome := outcomeOf(&deliveries[i])
		s.counts[outcome]++
		if rank := slices.Index(outcomes, outcome); rank < worstRank {
			s.worst, worstRank = deliveries[i], rank
		}
	}
	return s
}

type messageLister interface {
	List(context.Context, message.Query) (message.Page, error)
}

// liveLister adds what only this node's dispatcher knows, such as the attempts during an outage.
type liveLister struct{ tracker *Tracker }

func (l liveLister) List(ctx context.Context, q message.Query) (message.Page, error) {
	page, err := l.tracker.cfg.Store.List(ctx, q)
	for i := range page.Records {
		page.Records[i].State = l.tracker.currentMessageState(&page.Records[i], nil)
	}
	return page, err
}

// summarizeEvents returns the summaries of the stored events among records, as far as it can read
// them in time. Each takes one scan of adjacent IDs, and no request to another node.
func summarizeEvents(
	ctx context.Context, store messageLister, records []message.Record,
) map[message.ID]summary {
	ctx, cancel := context.WithTimeout(ctx, summariesTimeout)
	defer cancel()
	var events []message.ID
	for i := range records {
		if r := &records[i]; r.IsEvent() && r.Status == message.Stored {
			events = append(events, r.ID)
		}
	}
	summaries := map[message.ID]summary{}
	for _, id := range events {
		page, err := store.List(ctx, message.Query{Event: id, OmitContent: true,
			Limit: min(maxEventDeliveries, maxSummarizedDeliveries/len(events))})
		if err != nil {
			break // the list is useful without the remaining summaries
		}
		summaries[id] = summarize(page.Records, !page.Next.IsZero())
	}
	return summaries
}

func (t *Tracker) addSummary(req *admin.Request, event *httpapi.MessageView, s summary) {
	if len(s.counts) == 0 {
		event.NoEndpointMatched = event.Status == message.Stored.String() && !s.isPartial
		return
	}
	worst := req.MessageView(&s.worst)
	t.addEndpointURLs(req, &worst, false)
	event.DeliverySummary = &httpapi.DeliverySummary{
		Counts: s.counts, IsPartial: s.isPartial, Worst: worst}
}
