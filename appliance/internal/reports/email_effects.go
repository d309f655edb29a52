package reports

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"forebay/httpapi"
	"forebay/sink"
	"forebay/sink/channel/email"
	"forebay/wal/message"
)

// emailEffects collects what reports and unsubscribes change. Each part is idempotent, so the
// repeat of a request completes what a crash has left undone.
type emailEffects struct {
	tenant       string // the account of the first email, toward whose share of a batch all count
	reports      []message.Report
	suppressions []message.Suppression
	callbacks    []sink.UniqueCallback
}

// storeEffects adds the callbacks last, so that their receiver finds the other effects.
func (h *Handler) storeEffects(ctx context.Context, e *emailEffects) error {
	err := h.writes.reports.Do(ctx, e.tenant, e.reports...)
	byAccount := map[string][]message.Suppression{}
	for _, entry := range e.suppressions {
		byAccount[entry.Account] = append(byAccount[entry.Account], entry)
	}
	for account, entries := range byAccount {
		err = errors.Join(err, h.writes.suppressions.Do(ctx, account, entries...))
	}
	if err != nil {
		return err
	}
	return h.writes.callbacks.Do(ctx, e.tenant, e.callbacks...)
}

// addReportEffects adds the effects of a report about the email r. A complaint suppresses the
// recipient, even though the email was delivered. A forgeable report suppresses nobody.
func (h *Handler) addReportEffects(e *emailEffects, r message.Record, report email.Report) {
	e.tenant = cmp.Or(e.tenant, r.Account)
	if report.Failure != nil {
		h.addFailureCallback(e, &r, report)
	}
	if f := report.Failure; f != nil && !f.Retryable && report.IsForgeable(&r) {
		if f.Code == message.ReasonComplaint || report.Address == "" {
			return
		}
		// The bounce is probably real, so it still sets the status. No store suppresses an address
		// for a retryable failure.
		unproven := *f
		unproven.Retryable = true
		report.Failure = &unproven
	}
	e.reports = append(e.reports, reportsForStore(&r, report)...)
	r.To = cmp.Or(report.Address, r.To)
	r.State = message.State{Status: message.Undelivered, Error: report.Failure}
	if suppression := r.SuppressionForFailure(); suppression.Reason != "" {
		e.suppressions = append(e.suppressions, suppression)
	}
}

func (h *Handler) addFailureCallback(e *emailEffects, r *message.Record, report email.Report) {
	updateType := httpapi.UpdateTypeRecipientBounced
	if report.Failure.Code == message.ReasonComplaint {
		updateType = httpapi.UpdateTypeRecipientComplained
	}
	if !r.HasSeveralRecipients() {
		report.Address = r.NormalizedRecipients()[0]
	}
	h.addRecipientCallback(e, r, updateType, httpapi.RecipientReportView{
		Address: report.Address, IsForgeable: report.IsForgeable(r), Error: report.Failure})
}

// addRecipientCallback adds a callback, unless r has no callback URL. Whatever is reported, an
// email gets at most one of each type for each recipient, and one that names no recipient.
func (h *Handler) addRecipientCallback(
	e *emailEffects, r *message.Record, updateType string, view httpapi.RecipientReportView,
) {
	view.Message = httpapi.NewQuotedMessageView(r)
	update := httpapi.NewStatusUpdate(updateType, r.Account, time.Now(), view)
	if record := h.cfg.Channels.NewCallbackWith(r, update); record != nil {
		// The key has no address, because its hash outlasts an erasure.
		key := fmt.Sprint(updateType, slices.Index(r.NormalizedRecipients(), view.Address))
		e.callbacks = append(e.callbacks,
			sink.UniqueCallback{About: r.ID, Key: key, Record: record})
	}
}

// reportsForStore converts a report about the email r. If r has RecipientStates, the report
// concerns only the recipient that it names. Otherwise the first recipient stands for the email.
func reportsForStore(r *message.Record, report email.Report) (reports []message.Report) {
	converted := message.Report{Channel: message.ChannelEmail, ID: r.ID,
		Status: message.Undelivered, At: cmp.Or(report.ReceivedAt, time.Now()), Failure: report.Failure}
	if report.Failure == nil {
		converted.Status = message.Delivered
	} else if report.Failure.Code == message.ReasonBounce {
		converted.Response = cmp.Or(sink.SanitizedExcerpt(report.Explanation), "no reason given")
	}
	addresses := r.NormalizedRecipients()
	if len(r.RecipientStates) == 0 {
		if report.Address == "" || report.Address == addresses[0] {
			reports = append(reports, converted)
		}
		return reports
	}
	for i, address := range addresses {
		// A recipient who waits for a retry has no copy that could bounce. Another recipient must
		// not be able to stop that retry.
		isDeferred := r.RecipientStates[i].Status.IsPending() && r.RecipientStates[i].Error != nil
		if address == report.Address && (!isDeferred || !report.IsForgeable(r)) {
			converted.RecipientNumber = i + 1
			reports = append(reports, converted)
		}
	}
	return reports
}
