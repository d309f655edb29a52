package postgres

import (
	"context"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgtype"

	"forebay/sink"
)

// This file determines which deliveries may have been sent without a record. sink.Queue defines
// when a queue is interrupted. An interruption costs one write to the queue's row, however many
// deliveries the queue has.

// interruptedAtSQL returns an SQL expression for the time of a queue's latest interruption, given a
// row of the queues table. ownerSurvived is the condition under which the queue's owner is known to
// have lost no outcomes. The expression compares the server's identity itself, so the result is
// correct even before the next heartbeat has recorded a failover.
func interruptedAtSQL(ownerSurvived string) string {
	return "CASE WHEN " + ownerSurvived + " AND server_id = " + serverFingerprintSQL +
		" THEN interrupted_at ELSE now() END"
}

// recordInterruptionSQL returns the SET clauses that store the result of interruptedAtSQL.
func recordInterruptionSQL(ownerSurvived string) string {
	return "interrupted_at = " + interruptedAtSQL(ownerSurvived) +
		", server_id = " + serverFingerprintSQL
}

// readInterruptionsSQL treats a queue of another process as interrupted at this moment, because
// that process may have attempts in flight.
var readInterruptionsSQL = "/* read_interruptions */ SELECT queue, " +
	interruptedAtSQL("owner = $1") + " FROM queues"

// interruptions maps each queue to the time of its latest interruption, on the database's clock.
// The time is zero if the queue was never interrupted.
type interruptions map[sink.QueueID]time.Time

func (o *ownershipManager) readInterruptions(
	ctx context.Context, conn *pgx.Conn,
) (interruptions, error) {
	timesByQueue := interruptions{}
	// Ignore the error from Query, because ForEachRow below returns the same error.
	rows, _ := conn.Query(ctx, readInterruptionsSQL, o.processID)
	var queue sink.QueueID
	var interruptedAt pgtype.Timestamptz // Time is zero for -infinity
	_, err := pgx.ForEachRow(rows, []any{&queue, &interruptedAt}, func() error {
		timesByQueue[queue] = interruptedAt.Time
		return nil
	})
	return timesByQueue, err
}

// mayHaveLostOutcome reports whether a delivery in the given queue may have been attempted without
// a record. eligibleAt is the delivery's column eligible_at. Its value -infinity, which marks a
// delivery that was quarantined, counts as the zero time.
func (i interruptions) mayHaveLostOutcome(queue sink.QueueID, eligibleAt pgtype.Timestamptz) bool {
	return !eligibleAt.Time.After(i[queue])
}
