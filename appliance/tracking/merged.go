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

// This file merges lists and usage counts across nodes, for clusters in which each node has its own
// store.

// remoteListTimeout is how long another node has to return its page of a message list. If a node
// takes longer, its messages are omitted and the node is reported as unreachable.
const remoteListTimeout = time.Second

// List returns a page of the account's messages. If each node has its own store, List
// merges the pages from all nodes.
func (t *Tracker) List(ctx context.Context, q message.Query) (message.Page, error) {
	return t.listFromAllNodes(ctx, q.Account, q)
}

// listFromAllNodes lists the messages of all nodes that match q. It acts on behalf of the account
// accountID, or on behalf of an operator if accountID is empty.
func (t *Tracker) listFromAllNodes(
	ctx context.Context, accountID string, q message.Query,
) (message.Page, error) {
	if t.cfg.NodesShareStore {
		return t.listLocalMessages(ctx, accountID, q)
	}
	nodes := []roster.Member{{Node: t.cfg.Node}}
	for _, m := range t.cfg.Nodes.Peers.Members() {
		if m.Node != t.cfg.Node {
			nodes = append(nodes, m)
		}
	}
	var merged message.Page
	var errs error
	forEachConcurrently(nodes, func(m roster.Member) (message.Page, error) {
		if m.Node == t.cfg.Node {
			return t.listLocalMessages(ctx, accountID, q)
		}
		err := httpapi.ErrNodeUnreachable
		if m.Reachable {
			var page message.Page
			page, err = t.listMessagesOnNode(ctx, m.Node, newNodeRequest(routeListMessages, accountID, q))
			if err == nil {
				return page, nil
			}
		}
		t.cfg.Logger.Debug("A node did not return its messages; it is omitted from the list.",
			"node", m.Node, "err", err)
		return message.Page{UnreachableNodes: []uint16{m.Node}}, nil
	}, func(page message.Page, err error) {
		errs = errors.Join(errs, err)
		merged.Records = append(merged.Records, page.Records...)
		merged.UnreachableNodes = append(merged.UnreachableNodes, page.UnreachableNodes...)
		// A node has listed its messages only up to the cursor that it returned. The merged page is
		// therefore complete only up to the earliest of these cursors in list order, and must end
		// there.
		if !page.Next.IsZero() && precedesCursor(&q, page.Next, merged.Next) {
			merged.Next = page.Next
		}
	})
	slices.Sort(merged.UnreachableNodes)
	return trimPage(merged, &q), errs
}

// precedesCursor reports whether id comes before cursor in the order of q. A zero cursor stands for
// the end of the list.
func precedesCursor(q *message.Query, id, cursor message.ID) bool {
	return cursor.IsZero() || q.CompareIDs(id, cursor) < 0
}

// trimPage turns the combined results of several queries into one page, sorted in the order that q
// asks for. It keeps at most q.Limit records.
//
// It also drops the records that sort after the cursor page.Next. Some of the queries have not read
// past that cursor, so the combined results may have gaps beyond it. The dropped records appear on
// a later page.
func trimPage(page message.Page, q *message.Query) message.Page {
	slices.SortFunc(page.Records, func(x, y message.Record) int { return q.CompareIDs(x.ID, y.ID) })
	if len(page.Records) > q.Limit && precedesCursor(q, page.Records[q.Limit-1].ID, page.Next) {
		page.Next = page.Records[q.Limit-1].ID
	}
	page.Records = slices.DeleteFunc(page.Records, func(r message.Record) bool {
		return r.ID != page.Next && !precedesCursor(q, r.ID, page.Next)
	})
	return page
}

// listLocalMessages lists the messages in this node's store.
func (t *Tracker) listLocalMessages(
	ctx context.Context, accountID string, q message.Query,
) (message.Page, error) {
	if q.Cursor.IsZero() {
		t.awaitNewestMessageStored(ctx)
	}
	return withQuerySlot(ctx, t, accountID, func(ctx context.Context) (message.Page, error) {
		return t.listWithLiveState(ctx, q)
	})
}

func (t *Tracker) listMessagesOnNode(
	ctx context.Context, node uint16, q admin.NodeRequest,
) (message.Page, error) {
	ctx, cancel := context.WithTimeout(ctx, remoteListTimeout)
	defer cancel()
	p, err := admin.CallNode[message.Page](ctx, t.cfg.Nodes, node, q)
	if err != nil {
		return message.Page{}, err
	}
	for i := range p.Records {
		p.Records[i].Destination = t.cfg.Router.Destination(&p.Records[i].Message)
	}
	return p, nil
}

// Usage counts the account's messages. If the nodes do not share a store, Usage adds up the counts
// of all nodes, and returns an error if any node does not respond. It never returns a partial
// total, because the counts are used for billing and the caller could not tell that some are
// missing.
func (t *Tracker) Usage(ctx context.Context, q message.UsageQuery) ([]message.UsageCount, error) {
	totals, err := t.localUsage(ctx, q.Account, q)
	if t.cfg.NodesShareStore || err != nil {
		return totals, err
	}
	// totalsByGroup sums the counts for each combination of day, channel and status. The map key is
	// a UsageCount whose Count field is set to 0.
	totalsByGroup := map[message.UsageCount]uint64{}
	add := func(counts []message.UsageCount, nodeErr error) {
		err = errors.Join(err, nodeErr)
		for _, c := range counts {
			n := c.Count
			c.Count, c.Day = 0, c.Day.UTC()
			totalsByGroup[c] += n
		}
	}
	add(totals, nil)
	admin.CallOtherNodes(ctx, t.cfg.Nodes, newNodeRequest(routeUsage, q.Account, q), add)
	totals = totals[:0]
	for c, n := range totalsByGroup {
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

func (t *Tracker) localUsage(
	ctx context.Context, accountID string, q message.UsageQuery,
) ([]message.UsageCount, error) {
	return withQuerySlot(ctx, t, accountID, func(ctx context.Context) ([]message.UsageCount, error) {
		return t.cfg.Store.Usage(ctx, q)
	})
}
