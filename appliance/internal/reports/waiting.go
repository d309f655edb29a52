package reports

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"golang.org/x/sync/errgroup"

	"forebay/httpapi"
	"forebay/raftstate/failover"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/sink/retry"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// Amazon SNS gives up on a report after a minute, and Mailgun never repeats a delivery. While the
// store is down, each report is therefore appended to the WAL, as a message of
// message.ReportsAccount. It is replicated, drained and repaired like any other. Whichever node
// inserts it applies it first, and stores only a tombstone, which keeps its sequence number.
//
// Package stops holds the attempts until the nodes' WALs have no reports left that could stop them.

const (
	// maxWaitingReports limits the reports in one node's WAL, and so how long they hold up the messages
	// after an outage.
	maxWaitingReports = 20_000
	// outcomeDelay is how long after an outage the nodes may still be storing the outcomes of their last
	// attempts. Only those have the providers' IDs by which some reports name their messages.
	outcomeDelay = 3 * failover.MaxBackoff
)

// waitingLimit keeps half of the room from the reports that an account may have invented.
func waitingLimit(mayBeInvented bool) int {
	if mayBeInvented {
		return maxWaitingReports / 2
	}
	return maxWaitingReports
}

// waitingReport is the body of a report in the WAL, from format version 5 on. Either Email or Status
// is set.
type waitingReport struct {
	Source   string          `json:"source"`
	Email    *email.Report   `json:"email,omitzero"`
	Status   *message.Report `json:"status,omitzero"`
	Provider string          `json:"provider,omitzero"` // only for reportSourceHTTP

	index int   // in the batch that is being inserted
	err   error // of the last attempt to apply it
}

// priority lets login codes pass the confirmations, which are most of the reports and stop nobody.
func (r waitingReport) priority() message.Priority {
	if (r.Email != nil && r.Email.Failure != nil) || (r.Status != nil && r.Status.Failure != nil) {
		return message.Critical
	}
	return message.High
}

func newWaitingEmailReport(source string, report email.Report) waitingReport {
	report.Explanation = sink.SanitizedExcerpt(report.Explanation)
	return waitingReport{Source: source, Email: &report}
}

// keepInOutage returns applyErr, the error of applying the reports, unless the store is down and the
// WAL has taken them. It takes none beyond limit.
func (h *Handler) keepInOutage(ctx context.Context, applyErr error, limit int, reports ...waitingReport) error {
	if applyErr == nil {
		return nil
	}
	_, isStoresError := errors.AsType[*sink.UnavailableError](applyErr)
	if (!isStoresError && h.cfg.Store.Health().Up) || h.cfg.Format.Current() < compat.V5 {
		return applyErr
	}

	appending := h.appendingReports.Add(int64(len(reports)))
	defer h.appendingReports.Add(-int64(len(reports)))
	if h.cfg.WAL.CountReports().All+int(appending) > limit {
		return applyErr
	}

	messages := make([]*message.Message, len(reports))
	for i, report := range reports {
		body, err := json.Marshal(report, jsontext.AllowInvalidUTF8(true))
		if err != nil {
			return fmt.Errorf("encode report: %w", err)
		}
		// A callback counts as none of the messages that clients submit.
		messages[i] = &message.Message{Account: message.ReportsAccount, Channel: message.ChannelArchive,
			Priority: report.priority(), IsCallback: true, Body: string(body)}
	}

	// The provider may have given up waiting, and will not try again.
	if h.cfg.WAL.AppendBatch(context.WithoutCancel(ctx), messages, make([]message.Receipt, len(messages))) != nil {
		return applyErr // 503, after which more providers retry than after the WAL's own statuses
	}
	return nil
}

// Inserter is the store, for Handler.Insert.
type Inserter interface {
	Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error)
}

// Insert applies the reports in a batch from the WAL, and then inserts the batch with tombstones in
// their place. A report that can never be applied is rejected, and so stays in the WAL.
func (h *Handler) Insert(ctx context.Context, store Inserter, batch []message.Record) ([]sink.InsertResult, error) {
	if !slices.ContainsFunc(batch, func(r message.Record) bool { return r.IsReport() }) {
		return store.Insert(ctx, batch)
	}

	reports := decodeWaitingReports(batch)
	if err := h.applyWaitingReports(ctx, reports); err != nil {
		return nil, err
	}

	// The caller keeps its reports, because a failover can undo their effects before it tries again.
	records, isRejected := slices.Clone(batch), map[message.ID]bool{}
	for _, report := range reports {
		r := &records[report.index]
		if *r = r.Tombstone(); report.err != nil && !isUnmatched(report.err) {
			h.cfg.Logger.Error("cannot apply a report that has waited for the store", "id", r.ID, "err", report.err)
			isRejected[r.ID] = true
		}
	}
	records = slices.DeleteFunc(records, func(r message.Record) bool { return isRejected[r.ID] })

	results, err := store.Insert(ctx, records)
	if err != nil {
		return nil, err
	}

	for _, report := range reports {
		if isRejected[batch[report.index].ID] {
			results = slices.Insert(results, report.index, sink.InsertResult{Outcome: sink.InsertRejected})
		} else if report.Email != nil && results[report.index].Outcome == sink.InsertStored {
			h.stats.recordMatch(report.Source, report.err)
		}
	}
	return results, nil
}

func decodeWaitingReports(batch []message.Record) (reports []*waitingReport) {
	for i := range batch {
		if r := &batch[i]; r.IsReport() {
			report := &waitingReport{index: i}
			if err := json.Unmarshal([]byte(r.Body), report); err != nil {
				report = &waitingReport{index: i, err: fmt.Errorf("decode report: %w", err)}
			} else if report.Email != nil {
				report.Email.ReceivedAt = r.AcceptedAt()
			}
			reports = append(reports, report)
		}
	}
	return reports
}

// applyWaitingReports sets the error of each report. It fails if any may succeed later.
func (h *Handler) applyWaitingReports(ctx context.Context, reports []*waitingReport) error {
	h.tryWaitingReports(ctx, reports)

	early := slices.DeleteFunc(slices.Clone(reports), func(r *waitingReport) bool {
		return !errors.Is(r.err, message.ErrNotFound)
	})
	if delay := time.Until(h.cfg.Store.Health().UpSince.Add(outcomeDelay)); len(early) > 0 && delay > 0 {
		_ = retry.Sleep(ctx, delay) // if ctx is done, the lookups fail too
		h.tryWaitingReports(ctx, early)
	}

	for _, report := range reports {
		if errors.Is(report.err, message.ErrUnavailable) || ctx.Err() != nil {
			return &sink.UnavailableError{Err: cmp.Or(report.err, context.Cause(ctx))} // nothing was inserted
		}
	}
	return nil
}

// tryWaitingReports applies the reports concurrently, so that they share their transactions.
func (h *Handler) tryWaitingReports(ctx context.Context, reports []*waitingReport) {
	var emails []email.Report
	var emailErrs []error
	var statuses errgroup.Group
	statuses.SetLimit(emailReportBatchSize)
	for _, report := range reports {
		if report.Email != nil {
			emails = append(emails, *report.Email)
		}
	}

	var emailTask sync.WaitGroup
	emailTask.Go(func() { emailErrs = h.applyEmailReports(ctx, "WAL", emails, isTrustedForAll, 0) })
	for _, report := range reports {
		if report.Status != nil {
			statuses.Go(func() error { report.err = h.applyWaitingStatus(ctx, report); return nil })
		}
	}
	_ = statuses.Wait()
	emailTask.Wait()

	for _, report := range reports {
		if report.Email != nil {
			report.err, emailErrs = emailErrs[0], emailErrs[1:]
		}
		// The store lacks the message, and its node may never return.
		if errors.Is(report.err, httpapi.ErrNodeUnreachable) && h.cfg.Store.Health().Up {
			report.err = message.ErrNotFound
		}
	}
}

func (h *Handler) applyWaitingStatus(ctx context.Context, report *waitingReport) error {
	if report.Source == reportSourceWhatsApp {
		return h.writes.reports.Do(ctx, report.Source, *report.Status)
	}

	r, err := h.applyHTTPReport(ctx, report.Provider, *report.Status)
	if err != nil {
		return err
	}

	// The store has added this entry. Only the journal tells the nodes that have cached a message.
	before := r.Status
	r.State = r.MergeReport(report.Status.ToPartialState(), time.Now())
	if entry := r.SuppressionForFailure(); entry.Reason != "" && r.Status != before {
		return h.writes.suppressions.Do(ctx, r.Account, entry)
	}
	return nil
}
