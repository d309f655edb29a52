package postgres

import (
	"context"
	"slices"

	"github.com/jackc/pgx/v5"

	"forebay/sink"
	"forebay/wal/message"
)

// maxPredecessorsPerQueue bounds the search in another queue for a delivery's predecessor. See
// otherQueueHead.mayPrecede.
const maxPredecessorsPerQueue = 100

// readOtherQueuesSQL returns a row for each given subqueue and each other queue. The row lists the
// oldest ready first attempts with the same priority, account and destination. The condition on
// "attempted" is an inequality for the same reason as in readSubqueuesSQL.
const readOtherQueuesSQL = `/* read_other_queues */ SELECT ordinal, ARRAY(SELECT id FROM deliveries
		WHERE queue = other.queue AND priority = p AND due_at = '-infinity' AND account = a
			AND destination = d AND attempted <= false
		ORDER BY attempted, id LIMIT $5)
	FROM unnest($1::int4[], $2::int4[], $3::text[], $4::text[])
		WITH ORDINALITY subqueue (q, p, a, d, ordinal)
	JOIN queues other ON other.queue <> q`

// otherQueueHead is a row of readOtherQueuesSQL.
type otherQueueHead struct {
	Ordinal int          // the subqueue's position in the statement's arguments, starting at 1
	IDs     []message.ID // in ascending order
}

// mayPrecede reports whether the delivery with the given ID must wait for the queue. It must if the
// queue has an earlier delivery from the same node, or if most of the queue's head is earlier, as
// it is after a load balancer has moved the account to another node.
//
// Waiting for every earlier delivery would cost a poll for each message of an account whose
// requests are spread over the nodes. Such an account's queues have later deliveries too, and so
// advance side by side.
func (h otherQueueHead) mayPrecede(id message.ID) bool {
	earlierCount, _ := slices.BinarySearchFunc(h.IDs, id, message.ID.Compare)
	hasSameNode := func(other message.ID) bool { return other.Node() == id.Node() }
	return 2*earlierCount > len(h.IDs) ||
		slices.ContainsFunc(h.IDs[:earlierCount], hasSameNode)
}

// markPredecessorsElsewhere sets HasPredecessorElsewhere in the deliveries that were read for
// ordered cursors. A node's messages are in several queues after the node has forwarded messages,
// or has lost its queue to another node.
func (s *Store) markPredecessorsElsewhere(
	ctx context.Context, conn *pgx.Conn, cursors []sink.SubqueueCursor, deliveries []*sink.Delivery,
) error {
	var subqueues []sink.Subqueue
	var queues, priorities []int32
	var accounts, destinations []string
	for _, c := range cursors {
		if c.Ordered {
			subqueues = append(subqueues, c.Subqueue)
			queues = append(queues, int32(c.Queue))
			priorities = append(priorities, int32(c.Priority))
			accounts = append(accounts, c.Account)
			destinations = append(destinations, c.Destination)
		}
	}
	if len(subqueues) == 0 || len(deliveries) == 0 {
		return nil
	}

	heads, err := queryRows(ctx, s.logger, conn, pgx.RowToStructByPos[otherQueueHead],
		readOtherQueuesSQL, queues, priorities, accounts, destinations, maxPredecessorsPerQueue)
	headsBySubqueue := map[sink.Subqueue][]otherQueueHead{}
	for _, head := range heads {
		key := subqueues[head.Ordinal-1]
		headsBySubqueue[key] = append(headsBySubqueue[key], head)
	}

	for _, d := range deliveries {
		d.HasPredecessorElsewhere = s.mayLackEarlierMessages(d.Queue) ||
			slices.ContainsFunc(headsBySubqueue[d.Subqueue()],
				func(head otherQueueHead) bool { return head.mayPrecede(d.Record.ID) })
	}
	return err
}
