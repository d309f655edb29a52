package dispatch

import (
	"context"
	"errors"
	"slices"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// hasReportedFailure reports whether the store has queued a sent message again because of a
// delivery report, and the dispatcher has not handled the report's error yet. In a message of
// format version 1, the accepted attempt's Cause marks the report as handled.
func (c *channel) hasReportedFailure(s *message.State) bool {
	last := lastAttempt(s)
	if s.Status != message.Queued || !wasAccepted(last) || last.Cause != "" || s.Error == nil {
		return false
	}
	_, ok := c.settings.Channel.(sink.ReportClassifier)
	return ok
}

// wasAccepted reports whether the provider accepted an attempt. If the message is pending, the
// provider has reported a failure since.
func wasAccepted(a message.Attempt) bool { return a.Outcome == sink.OutcomeSent.String() }

// mayFailAgainInReport reports whether a message has been accepted and then reported as failed. The
// acceptance of its retry is no evidence that the provider has recovered. An email with several
// recipients is retried after an accepted attempt only for those who were deferred.
func mayFailAgainInReport(s *message.State) bool {
	return len(s.RecipientStates) == 0 && slices.ContainsFunc(s.Attempts, wasAccepted)
}

// handleReportedFailureLocked handles the error of a delivery for which hasReportedFailure is true.
// The delivery stays reserved until the storeReader has recorded the resulting change.
func (d *Dispatcher) handleReportedFailureLocked(c *channel, delivery *sink.Delivery) {
	if !d.reserveMessageLocked(delivery.Record.ID) {
		return
	}
	change, err := c.changeForReportedFailure(d.retryRulesLocked(c), delivery)

	// As after a response, a critical message tries the next provider at once.
	isUrgent := delivery.Record.Priority == message.Critical && mayBeProvidersFault(err)
	if isUrgent && change.State.Status == message.Queued && !mayHaveBeenSent(&change.State) {
		next := d.firstAvailableFallbackLocked(c, time.Now())
		if next != "" && next != d.ownProviderOf(&delivery.Record) {
			change = moveRetryToFallback(change, err, next)
		}
	}

	d.reportedFailures = append(d.reportedFailures, change)
}

// changeForReportedFailure handles a reported error as if it had been the response to the
// message's last attempt. The list of attempts keeps that attempt, followed by the error, which is
// also returned.
func (c *channel) changeForReportedFailure(
	r retryRules, d *sink.Delivery,
) (sink.DeliveryChange, *sink.DeliveryError) {
	accepted, failure := lastAttempt(&d.Record.State), d.Record.Error
	err := &sink.DeliveryError{
		Classification:  c.settings.Channel.(sink.ReportClassifier).ClassifyReport(failure),
		ChannelCode:     failure.ChannelCode,
		ResponseExcerpt: accepted.Response,
		Source:          sink.InReport,
	}
	err.Cause = errors.New(sink.SummarizeResponse(
		"The provider reported the error " + err.ChannelCode + ". " + err.Text))
	accepted.Response = ""

	before := *d
	before.Record.Attempts = d.Record.Attempts[:len(d.Record.Attempts)-1]
	entry := &cacheEntry{Delivery: &before, subqueue: &deliverySubqueue{
		Subqueue: before.Subqueue(), destination: newDestination(nil, d.Record.Destination, nil),
	}}
	entry.isFreeRetry = isFreeRetry(&before.Record)
	res := attemptResult{startedAt: nowInStorePrecision(), err: err}
	c.classifyResult(entry, &res, time.Now()) // for the breaker, see HandleReportedError
	change := r.changeForAttemptResult(&before, res)

	change.Delivery = d
	s := &change.State
	if res.err.Outcome == sink.OutcomeChannelStopped {
		// Such a response leaves no record, but a report must, or it would be handled again.
		s.Attempts = appendAttempt(s, res)
	}
	s.Attempts = slices.Insert(s.Attempts, len(s.Attempts)-1, accepted)
	s.Attempts = s.Attempts[max(len(s.Attempts)-maxStoredAttempts, 0):]
	message.DropOldAttemptText(s.Attempts)
	if s.Status == message.Failed {
		s.Status = message.Undelivered
	}
	return change, res.err
}

// recordReportedFailuresLocked writes the changes that handleReportedFailureLocked has collected.
func (r *storeReader) recordReportedFailuresLocked(ctx context.Context) (didWork bool, _ error) {
	d := r.dispatcher
	batch := d.reportedFailures
	d.reportedFailures = nil
	for changes := range slices.Chunk(batch, maxOutcomesPerTransaction) {
		r.callStoreWithoutLock(func() {
			if d.outcomeWriter.writeBatch(ctx, changes) {
				d.onChangesRecorded(changes)
			}
		})
	}
	return len(batch) > 0, nil
}
