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

// outcomeOf counts a delivery that was resent by what became of the resends.
func outcomeOf(delivery *message.Record, resends message.Resends) string {
	history := resends[delivery.ResendGroup()]
	switch status := delivery.Status; {
	case status == message.Stored: // see message.Record.Tombstone
		return "erased"
	case status.IsSuccessful(), history.Arrived:
		return "delivered"
	case history.Pending:
		return "retrying"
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
	resends   message.Resends
}

func summarize(deliveries []message.Record, resends message.Resends, isPartial bool) summary {
	s := summary{counts: map[string]int{}, isPartial: isPartial, resends: resends}
	worstRank := len(outcomes)
	for i := range deliveries {
		outcome := outcomeOf(&deliveries[i], resends)
		s.counts[outcome]++
		if rank := slices.Index(outcomes, outcome); rank < worstRank {
			s.worst, worstRank = deliveries[i], rank
		}
	}
	return s
}

type messageLister interface {
	List(context.Context, message.Query) (message.Page, error)
	FindResends(context.Context, string, ...message.Record) (message.Resends, error)
}

// liveLister adds what only this node's dispatcher knows, such as the attempts during an outage.
type liveLister struct{ *Tracker }

func (l liveLister) List(ctx context.Context, q message.Query) (message.Page, error) {
	page, err := l.cfg.Store.List(ctx, q)
	for i := range page.Records {
		page.Records[i].State = l.currentMessageState(&page.Records[i], nil)
	}
	return page, err
}

// summarizeEvents returns the summaries of the stored events among records, as far as it can read
// them in time. Each takes one scan of adjacent IDs, and no request to another node. The resends of
// all their deliveries take one more query.
func summarizeEvents(
	ctx context.Context, store messageLister, records []message.Record,
) map[message.ID]summary {
	scanCtx, cancel := context.WithTimeout(ctx, summariesTimeout)
	defer cancel()
	var events []message.ID
	for i := range records {
		if r := &records[i]; r.IsEvent() && r.Status == message.Stored {
			events = append(events, r.ID)
		}
	}

	pages := map[message.ID]message.Page{}
	var unsuccessful []message.Record
	for _, id := range events {
		page, err := store.List(scanCtx, message.Query{Event: id, OmitContent: true,
			Limit: min(maxEventDeliveries, maxSummarizedDeliveries/len(events))})
		if err != nil {
			break // the list is useful without the remaining summaries
		}
		pages[id] = page
		for _, r := range page.Records {
			if !r.Status.IsSuccessful() {
				unsuccessful = append(unsuccessful, r)
			}
		}
	}

	resends, err := store.FindResends(ctx, "", unsuccessful...)
	if err != nil {
		return nil
	}
	summaries := map[message.ID]summary{}
	for id, page := range pages {
		summaries[id] = summarize(page.Records, resends, !page.Next.IsZero())
	}
	return summaries
}

func (t *Tracker) addSummary(req *admin.Request, event *httpapi.MessageView, s summary) {
	if len(s.counts) == 0 {
		event.NoEndpointMatched = event.Status == message.Stored.String() && !s.isPartial
		return
	}
	worst := req.MessageView(&s.worst)
	worst.AddResends(&s.worst, s.resends)
	t.addEndpointURLs(req, &worst, false)
	event.DeliverySummary = &httpapi.DeliverySummary{
		Counts: s.counts, IsPartial: s.isPartial, Worst: worst}
}
