package tracking

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/raftstate/roster"
	"forebay/wal/message"
)

// This file has what the nodes put together if each has a store of its own.

// remoteListTimeout is how long other nodes get for a page. A list goes without those that take longer.
const remoteListTimeout = time.Second

// List returns a page of the account's messages, the newest first. Without a common store, each
// node adds those that it has.
func (t *Tracker) List(ctx context.Context, q message.Query) (message.Page, error) {
	return t.listAllNodes(ctx, q.Account, q)
}

// listAllNodes lists messages for the account that asks or, without one, for an operator.
func (t *Tracker) listAllNodes(
	ctx context.Context, accountID string, q message.Query,
) (message.Page, error) {
	if t.cfg.SharedStore {
		return t.listLocal(ctx, accountID, q)
	}
	nodes := []roster.Member{{Node: t.cfg.Node}}
	for _, m := range t.cfg.Nodes.Members() {
		if m.Node != t.cfg.Node {
			nodes = append(nodes, m)
		}
	}
	var merged message.Page
	var errs error
	forEachConcurrently(len(nodes), nodes, func(m roster.Member) (message.Page, error) {
		if m.Node == t.cfg.Node {
			return t.listLocal(ctx, accountID, q)
		}
		err := httpapi.ErrNodeUnreachable
		if m.Reachable {
			var page message.Page
			page, err = t.listRemote(ctx, m.Node, newNodeRequest(routeList, accountID, q))
			if err == nil {
				return page, nil
			}
		}
		t.cfg.Logger.Debug("A node lists no messages.", "node", m.Node, "err", err)
		return message.Page{Unanswered: []uint16{m.Node}}, nil
	}, func(page message.Page, err error) {
		errs = errors.Join(errs, err)
		merged.Records = append(merged.Records, page.Records...)
		merged.Unanswered = append(merged.Unanswered, page.Unanswered...)
		if page.Next.Compare(merged.Next) > 0 {
			merged.Next = page.Next // that node may have others that are older than this
		}
	})
	slices.Sort(merged.Unanswered)
	return trimPage(merged, q.Limit), errs
}

// trimPage returns the messages with which a page begins. What is older than its end comes with the
// next one.
func trimPage(page message.Page, limit int) message.Page {
	slices.SortFunc(page.Records, func(x, y message.Record) int { return y.ID.Compare(x.ID) })
	if len(page.Records) > limit && page.Records[limit-1].ID.Compare(page.Next) > 0 {
		page.Next = page.Records[limit-1].ID
	}
	page.Records = slices.DeleteFunc(page.Records, func(r message.Record) bool {
		return r.ID.Compare(page.Next) < 0
	})
	return page
}

// listLocal lists what the store of this node has.
func (t *Tracker) listLocal(
	ctx context.Context, accountID string, q message.Query,
) (message.Page, error) {
	t.waitForNewestStored(ctx, &q)
	return withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
		return t.listWithLiveState(ctx, q)
	})
}

func (t *Tracker) listRemote(
	ctx context.Context, node uint16, q admin.NodeRequest,
) (message.Page, error) {
	ctx, cancel := context.WithTimeout(ctx, remoteListTimeout)
	defer cancel()
	p, err := admin.CallNode[message.Page](ctx, t.cfg.Nodes, node, q)
	if err != nil {
		return message.Page{}, err
	}
	for i := range p.Records {
		p.Records[i].Destination = t.cfg.Destination(&p.Records[i].Message)
	}
	return p, nil
}

// Usage counts the account's messages. Without a common store, it adds up the counts of all nodes:
// if one does not answer, there is no answer, as a part of a bill looks like a whole one.
func (t *Tracker) Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error) {
	totals, err := t.usageLocal(ctx, q.Account, q)
	if t.cfg.SharedStore || err != nil {
		return totals, err
	}
	sums := map[message.UsageCount]uint64{} // by what is counted
	add := func(counts []message.UsageCount, nodeErr error) {
		err = errors.Join(err, nodeErr)
		for _, c := range counts {
			n := c.Count
			c.Count, c.Day = 0, c.Day.UTC()
			sums[c] += n
		}
	}
	add(totals, nil)
	admin.CallOtherNodes(ctx, t.cfg.Nodes, newNodeRequest(routeUsage, q.Account, q), add)
	totals = totals[:0]
	for c, n := range sums {
		c.Count = n
		totals = append(totals, c)
	}
	slices.SortFunc(totals, func(a, b message.UsageCount) int {
		return cmp.Or(
			a.Day.Compare(b.Day),
			cmp.Compare(a.Channel, b.Channel),
			cmp.Compare(a.Status, b.Status),
		)
	})
	return totals, err
}

func (t *Tracker) usageLocal(
	ctx context.Context, accountID string, q message.UsageQuery,
) ([]message.UsageCount, error) {
	return withQuerySlot(ctx, t, accountID, func(ctx context.Context) ([]message.UsageCount, error) {
		return t.cfg.Store.Usage(ctx, q)
	})
}
