package reports

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/sink/email"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// receiveEmailReport authenticates and applies a report from Amazon SES, from Mailgun, or from a
// relay that presents the configured bounce secret.
func (h *Handler) receiveEmailReport(
	ctx context.Context, header http.Header, body []byte,
) error {
	source := identifyEmailSource(header)
	reports, err := h.parseEmailReport(ctx, source, header, body)
	h.recordReportParseResult(source, reports, err)
	switch {
	case errors.Is(err, email.ErrUnauthenticatedReport):
		return problem.New(problem.Forbidden, "The report could not be authenticated.")
	case errors.Is(err, email.ErrUnreadableReport):
		// Respond with success. After an error response, the source would keep posting the same
		// unreadable report for days.
		return nil
	case err != nil:
		// SNS retries after a 503. Do not attach err to the problem as its cause: httpapi would
		// then log err far more often than h.stats does.
		return problem.New(problem.Unavailable,
			"Amazon SNS could not be reached to verify the report.").WithRetryAfter(5 * time.Second)
	}
	h.waitForProviderID(ctx, reports)
	// The operator configured the source of these reports, so the reports are trusted for the
	// messages of every account.
	for _, report := range reports {
		err = errors.Join(err,
			h.applyEmailReport(ctx, source, report, func(string) bool { return true }))
	}
	return err
}

// identifyEmailSource returns the source from which a request to /hooks/email claims to come.
func identifyEmailSource(header http.Header) string {
	switch {
	case header.Get("X-Amz-Sns-Message-Type") != "":
		return reportSourceSES
	case strings.HasPrefix(header.Get("Content-Type"), "application/json"):
		return reportSourceMailgun
	}
	return reportSourceRelay
}

// parseEmailReport authenticates and parses a request to /hooks/email. It returns the same kinds of
// errors as email.ParseSESNotification.
func (h *Handler) parseEmailReport(
	ctx context.Context, source string, header http.Header, body []byte,
) ([]email.Report, error) {
	c := h.cfg.Settings.RunningConfig().Channels.Bounces
	switch source {
	case reportSourceSES:
		//nolint:forbidigo // The requests go only to Amazon SNS, and no account is involved.
		fetch := h.snsCertificates.Wrap(h.cfg.Channels.WebhookChannel().Fetch)
		return email.ParseSESNotification(ctx, body, c.SESTopic, fetch)
	case reportSourceMailgun:
		return h.mailgunParser.Parse(body, c.MailgunKey.Reveal())
	}
	secret, token := c.Secret.Reveal(), httpapi.BearerToken(header)
	if secret == "" || subtle.ConstantTimeCompare([]byte(secret), []byte(token)) != 1 {
		return nil, fmt.Errorf("%w: its bearer token is missing or is not the secret in "+
			"channels.bounces.secret_file", email.ErrUnauthenticatedReport)
	}
	return email.ParseReports(body)
}

// recordReportParseResult tells h.stats the result of parsing a report. reports and err
// are the return values of a parser in package email.
func (h *Handler) recordReportParseResult(source string, reports []email.Report, err error) {
	switch {
	case err == nil:
		h.stats.recordSuccess(source, len(reports))
	case errors.Is(err, email.ErrUnreadableReport):
		h.stats.recordFailure(source, reportUnreadable, err)
	default:
		h.stats.recordFailure(source, reportRejected, err)
	}
}

// providerIDWaitTimeout is how long a delivery report waits for the provider's message ID to appear
// in the store. The ID can be late because the dispatcher briefly buffers attempt outcomes before
// writing them to the store. The timeout is much longer than this buffering delay.
const providerIDWaitTimeout = time.Second

// waitForProviderID waits briefly for the store to have the provider ID that the reports refer to.
// All of the reports concern the same email.
//
// A provider ID is stored only when the attempt's outcome is recorded. If the provider already
// knows that the address is invalid, its bounce can arrive before then.
func (h *Handler) waitForProviderID(ctx context.Context, reports []email.Report) {
	if len(reports) == 0 || len(reports[0].ProviderIDs) == 0 {
		return
	}
	matches, err := h.cfg.Store.FindByProviderID(ctx, message.ChannelEmail, reports[0].ProviderIDs...)
	if err == nil && len(matches) == 0 {
		// Sleep fails only if ctx is done. The error can be ignored, because the caller's next
		// store operation then fails for the same reason.
		_ = retry.Sleep(ctx, providerIDWaitTimeout)
	}
}

// findMessageForReport returns the message that a delivery report refers to. The provider ID of an
// email is the queue ID that the SMTP relay assigned, and relays reuse queue IDs. A match by
// provider ID therefore counts only if the message was sent to the address in the report.
func (h *Handler) findMessageForReport(ctx context.Context, report email.Report) (message.Record, error) {
	if len(report.ProviderIDs) == 0 {
		return h.cfg.Tracker.Get(ctx, "", report.ID)
	}
	matches, err := h.cfg.Store.FindByProviderID(ctx, message.ChannelEmail, report.ProviderIDs...)
	for _, r := range matches {
		if slices.Contains(r.NormalizedRecipients(), report.Address) {
			return r, nil
		}
	}
	return message.Record{}, cmp.Or(err, message.ErrNotFound)
}

// applyEmailReport applies a bounce, complaint or delivery report to its message. It ignores the
// report if isTrustedFor returns false for the message's account, or if the reported address is not
// one of the message's recipients. A complaint adds the recipient to the suppression list, even
// though the email was delivered. A forgeable report suppresses nobody.
func (h *Handler) applyEmailReport(
	ctx context.Context, source string, report email.Report, isTrustedFor func(account string) bool,
) error {
	r, err := h.findMessageForReport(ctx, report)
	recipientIndex := slices.Index(r.NormalizedRecipients(), report.Address)
	switch {
	case errors.Is(err, message.ErrNotFound), err == nil && r.Channel != message.ChannelEmail,
		err == nil && !isTrustedFor(r.Account):
		// Ignore the report in each of these cases:
		//
		//   - The message is unknown.
		//   - The message is not an email.
		//   - The report's source is not trusted to report on the messages of this account.
		return nil
	case err == nil && report.Address != "" && recipientIndex < 0:
		// The reported address is not one of the email's recipients, so ignore the report. The
		// email reached that address through an alias or by being forwarded.
		return nil
	case err != nil:
		return err
	}
	if f := report.Failure; f != nil && !f.Retryable && report.IsForgeable(&r) {
		if f.Code == message.ReasonComplaint || report.Address == "" {
			return nil
		}
		// The bounce is probably real, so it still sets the status. No store suppresses an address
		// for a retryable failure.
		unproven := *f
		unproven.Retryable = true
		report.Failure = &unproven
	}
	h.stats.recordMessageMatch(source)
	err = h.cfg.Tracker.ApplyReports(ctx, reportsForStore(&r, report))
	r.To = cmp.Or(report.Address, r.To)
	r.State = message.State{Status: message.Undelivered, Error: report.Failure}
	if suppression := r.SuppressionForFailure(); suppression.Reason != "" {
		err = errors.Join(err, h.cfg.Tracker.UpdateSuppressions(ctx, []message.Suppression{suppression}, 0))
	}
	return err
}

// reportsForStore converts a report about the email r. If r has RecipientStates, the report
// concerns only the recipient that it names. Otherwise the first recipient stands for the email.
func reportsForStore(r *message.Record, report email.Report) (reports []message.Report) {
	converted := message.Report{Channel: message.ChannelEmail, ID: r.ID,
		Status: message.Undelivered, At: time.Now(), Failure: report.Failure}
	if report.Failure == nil {
		converted.Status = message.Delivered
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
