package delivery

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/subtle"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/sink"
	"forebay/sink/email"
	"forebay/sink/retry"
	"forebay/sink/whatsapp"
	"forebay/wal/message"
)

// ReportHandler processes incoming delivery reports, bounces, complaints and opt-outs, regardless
// of which node sent the original message. It implements httpapi.ProviderWebhookHandler.
type ReportHandler struct {
	*Service
	MessageTracker interface { // finds and updates messages on any node; see package tracking
		Get(ctx context.Context, accountID string, id message.ID) (message.Record, error)
		ApplyReports(ctx context.Context, entries []message.Report) error
		UpdateSuppressions(ctx context.Context, entries []message.Suppression, maxEntries int) error
	}
}

// VerifySubscription handles Meta's webhook verification request. It accepts the verify token of
// any WhatsApp provider.
func (h ReportHandler) VerifySubscription(query url.Values) (challenge string, ok bool) {
	for _, provider := range h.ActiveChannels.Load().whatsAppProviders() {
		if challenge, ok = whatsapp.VerifySubscription(provider.WhatsApp.VerifyToken.Reveal(), query); ok {
			break
		}
	}
	return challenge, ok
}

// whatsAppProviders returns, by name, the providers whose WhatsApp credentials can authenticate an
// incoming status report. The result includes the provider configured in channels.whatsapp even if
// that channel is currently disabled.
func (s *ChannelSet) whatsAppProviders() map[string]config.Provider {
	providers := map[string]config.Provider{}
	maps.Copy(providers, s.providers)
	providers["whatsapp"] = config.Provider{WhatsApp: s.Config.WhatsApp}
	return providers
}

// ReceiveReport authenticates and applies a report that an email or WhatsApp provider has posted.
// It returns a problem.Forbidden error if authentication fails. Reports that are rejected or
// unreadable are counted and logged; see reportTracker.
func (h ReportHandler) ReceiveReport(ctx context.Context, channel string, header http.Header, body []byte) error {
	if channel == message.ChannelEmail.String() {
		return h.receiveEmailReport(ctx, header, body)
	}
	app := h.ActiveChannels.Load().whatsAppApps.findSigner(header.Get("X-Hub-Signature-256"), body)
	if app == nil {
		h.reportTracker.recordFailure(reportSourceWhatsApp, reportRejected, errors.New(
			"X-Hub-Signature-256 is missing or matches no WhatsApp provider's app_secret_file"))
		return problem.New(problem.Forbidden, "The signature does not match the request body.")
	}
	sign, err := h.messageSigner()
	if err != nil {
		return err // the response is 503, so Meta sends the report again
	}
	reports, preferences, skippedErrs, err := whatsapp.ParseReports(body, sign)
	if err != nil {
		h.reportTracker.recordFailure(reportSourceWhatsApp, reportUnreadable, err)
		return problem.New(problem.Malformed, "The request body is not a valid WhatsApp webhook.")
	}
	if len(skippedErrs) > 0 {
		h.reportTracker.recordFailure(reportSourceWhatsApp, reportUnreadable, skippedErrs[0])
	} else {
		h.reportTracker.recordSuccess(reportSourceWhatsApp, len(reports)+len(preferences))
	}
	// The signature proves only which WhatsApp app sent the request. Accept only the updates for
	// that app's phone numbers.
	providersByNumber := app.providersByNumber
	reports = slices.DeleteFunc(reports, func(r message.Report) bool { return providersByNumber[r.PhoneNumberID] == nil })
	preferences = slices.DeleteFunc(preferences, func(pref whatsapp.MarketingPreference) bool { return providersByNumber[pref.PhoneNumberID] == nil })
	for i := range reports {
		if deliveryErr := whatsapp.DeliveryErrorFromReport(&reports[i]); deliveryErr != nil {
			for _, name := range providersByNumber[reports[i].PhoneNumberID] {
				h.HandleReportedError(name, deliveryErr)
			}
		}
	}
	for _, pref := range preferences {
		err = errors.Join(err, h.applyMarketingPreference(ctx, pref))
	}
	return errors.Join(err, h.MessageTracker.ApplyReports(ctx, reports))
}

// RecordRejectedReport counts and logs a delivery report that was rejected before its body was
// read.
func (h ReportHandler) RecordRejectedReport(channel string, header http.Header, cause error) {
	source := reportSourceWhatsApp
	if channel == message.ChannelEmail.String() {
		source = identifyEmailSource(header)
	}
	h.reportTracker.recordFailure(source, reportRejected, cause)
}

// applyMarketingPreference applies a WhatsApp user's opt-out or opt-in. The preference refers to
// one business phone number, and applies to every account that has messaged the user from that
// number. An opt-out adds the user to these accounts' suppression lists, and an opt-in removes the
// user. Suppression list entries that were added for another reason are left unchanged.
func (h ReportHandler) applyMarketingPreference(ctx context.Context, pref whatsapp.MarketingPreference) error {
	sentMessages, err := h.cfg.Store.List(ctx, message.Query{To: pref.To, Channel: message.ChannelWhatsApp, Limit: 100})
	senderAccounts := map[string]bool{}
	for _, r := range sentMessages.Records {
		if whatsapp.IsSentFromPhoneNumber(pref.PhoneNumberID, r.ProviderID) {
			senderAccounts[r.Account] = true
		}
	}
	var changes []message.Suppression
	// If the recipient's preference is "resume", reason stays empty. An empty reason removes the
	// suppression.
	reason := ""
	if pref.Value == "stop" {
		reason = message.ReasonUnsubscribe
	}
	for account := range senderAccounts {
		suppressions, listErr := h.cfg.Store.ListSuppressions(ctx, account, pref.To, 1)
		hasOtherReason := len(suppressions) > 0 && suppressions[0].Address == pref.To &&
			suppressions[0].Reason != message.ReasonUnsubscribe
		err = errors.Join(err, listErr)
		if !hasOtherReason {
			changes = append(changes, message.Suppression{Account: account, Address: pref.To, Reason: reason, CreatedAt: time.Now()})
		}
	}
	return errors.Join(err, h.cfg.Store.UpdateSuppressions(ctx, changes, 0))
}

// receiveEmailReport authenticates and applies a report from Amazon SES, from Mailgun, or from a
// relay that presents the configured bounce secret.
func (h ReportHandler) receiveEmailReport(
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
		// then log err far more often than reportTracker does.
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
func (h ReportHandler) parseEmailReport(
	ctx context.Context, source string, header http.Header, body []byte,
) ([]email.Report, error) {
	c := h.cfg.Settings.RunningConfig().Channels.Bounces
	switch source {
	case reportSourceSES:
		//nolint:forbidigo // The requests go only to Amazon SNS, and no account is involved.
		fetch := h.snsCertificates.Wrap(h.ActiveChannels.Load().Webhook.Fetch)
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

// recordReportParseResult tells the reportTracker the result of parsing a report. reports and err
// are the return values of a parser in package email.
func (s *Service) recordReportParseResult(source string, reports []email.Report, err error) {
	switch {
	case err == nil:
		s.reportTracker.recordSuccess(source, len(reports))
	case errors.Is(err, email.ErrUnreadableReport):
		s.reportTracker.recordFailure(source, reportUnreadable, err)
	default:
		s.reportTracker.recordFailure(source, reportRejected, err)
	}
}

// ReportFailures describes each source of delivery reports whose latest reports were rejected or
// unreadable. The result is sorted by source. A source is omitted if its channel (WhatsApp or
// email) has no provider configured, because no genuine report can then come from that source.
func (s *Service) ReportFailures() []sink.ReportFailureStreak {
	streaks := s.reportTracker.listConsecutiveFailures()
	if len(streaks) == 0 {
		return streaks
	}
	hasProvider := map[string]bool{}
	for _, provider := range s.ActiveChannels.Load().providers {
		hasProvider[provider.Channel] = true
	}
	return slices.DeleteFunc(streaks, func(run sink.ReportFailureStreak) bool {
		if run.Source == reportSourceWhatsApp {
			return !hasProvider[message.ChannelWhatsApp.String()]
		}
		return !hasProvider[message.ChannelEmail.String()]
	})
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
func (h ReportHandler) waitForProviderID(ctx context.Context, reports []email.Report) {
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
func (h ReportHandler) findMessageForReport(ctx context.Context, report email.Report) (message.Record, error) {
	if len(report.ProviderIDs) == 0 {
		return h.MessageTracker.Get(ctx, "", report.ID)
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
// one of the message's recipients. Only a report about the first recipient changes the
// message's status. A complaint adds the recipient to the suppression list, even though the email
// was delivered. A forgeable report suppresses nobody.
func (h ReportHandler) applyEmailReport(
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
	h.reportTracker.recordMessageMatch(source)
	r.Status, r.Error = message.Undelivered, report.Failure
	if report.Failure == nil {
		r.Status = message.Delivered
	}
	if recipientIndex <= 0 {
		err = h.MessageTracker.ApplyReports(ctx, []message.Report{{Channel: message.ChannelEmail, ID: r.ID, Status: r.Status,
			At: time.Now(), Failure: report.Failure}})
	} else {
		r.To = report.Address
	}
	if suppression := r.SuppressionForFailure(); suppression.Reason != "" {
		err = errors.Join(err, h.MessageTracker.UpdateSuppressions(ctx, []message.Suppression{suppression}, 0))
	}
	return err
}

// mailboxAccountFilter returns a function that reports whether the provider's mailbox is trusted
// for a given account. Bounce reports from the mailbox may affect an account's messages only if the
// mailbox is trusted for that account.
//
// If the provider is assigned directly to some accounts, the users of those accounts may be able to
// put emails into the mailbox. The mailbox is then trusted only for those accounts. If the provider
// is not assigned directly to any account, its mailbox belongs to the operator and is trusted for
// all accounts.
func (h ReportHandler) mailboxAccountFilter(provider string) func(account string) bool {
	// assignedAccounts returns the accounts to which the provider is directly assigned. Finding
	// them may mean searching many accounts, so the search is put off until a report arrives.
	assignedAccounts := sync.OnceValue(func() map[string]bool {
		ids := map[string]bool{}
		for _, a := range h.cfg.Cluster.Access.Accounts() {
			if slices.Contains(a.ProviderNames, provider) {
				ids[a.ID] = true
			}
		}
		return ids
	})
	return func(account string) bool { return len(assignedAccounts()) == 0 || assignedAccounts()[account] }
}

// PollMailboxes periodically reads the bounce mailbox of every email provider until ctx is
// canceled. Only the Raft leader reads the mailboxes.
func (h ReportHandler) PollMailboxes(ctx context.Context) error {
	onParsed := func(reports []email.Report, err error) {
		h.recordReportParseResult(reportSourceIMAP, reports, err)
	}
	return retry.RunPeriodically(ctx, 0, 4*time.Second, func() {
		var wg sync.WaitGroup
		for name, c := range h.ActiveChannels.Load().enabledByName {
			emailChannel, isEmail := c.(*email.Channel)
			if !isEmail || h.cfg.Cluster.Members.Leader() != h.cfg.Node {
				h.mailboxErrors.Delete(name)
			} else if lastErr, _ := h.mailboxErrors.Load(name); lastErr == nil || rand.N(15) == 0 {
				// After a failed poll, the condition above skips about 14 of every 15 polls of this
				// mailbox. Frequent failed logins could get the mailbox locked.
				isTrustedFor := h.mailboxAccountFilter(name)
				apply := func(ctx context.Context, report email.Report) error {
					return h.applyEmailReport(ctx, reportSourceIMAP, report, isTrustedFor)
				}
				wg.Go(func() {
					h.mailboxErrors.Store(name, emailChannel.ReadMailbox(ctx, onParsed, apply))
				})
			}
		}
		wg.Wait()
	})
}

// maxConcurrentUnsubscribes limits the unsubscribe requests that use the store at the same time. No
// plan limits these requests, and every recipient of an email has a valid link.
const maxConcurrentUnsubscribes = 2

// Unsubscribe verifies the token of an unsubscribe link. If confirmed is set, it also adds the
// message's recipient to the account's suppression list. An invalid token yields a problem.NotFound
// error.
func (h ReportHandler) Unsubscribe(ctx context.Context, token string, confirmed bool) error {
	text, _, _ := strings.Cut(token, ".")
	id, err := message.ParseID(text)
	validToken, signErr := h.unsubscribeToken(id)
	if signErr != nil {
		return signErr
	}
	if err != nil || !hmac.Equal([]byte(token), []byte(validToken)) {
		return problem.New(problem.NotFound, "This link is invalid or incomplete.")
	}
	return h.unsubscribeRecipient(ctx, id, confirmed)
}

// unsubscribeRecipient is the part of Unsubscribe that uses the store.
func (h ReportHandler) unsubscribeRecipient(ctx context.Context, id message.ID, confirmed bool) error {
	if err := h.unsubscribeSlots.Acquire(ctx, id.String(), 1); err != nil {
		return fmt.Errorf("wait for unsubscribe slot: %w", err)
	}
	defer h.unsubscribeSlots.Release(id.String(), 1)
	r, err := h.MessageTracker.Get(ctx, "", id)
	if err == nil && confirmed {
		err = h.MessageTracker.UpdateSuppressions(ctx, []message.Suppression{{
			Account: r.Account, Address: message.NormalizeAddress(r.To),
			Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}}, 0)
	}
	return err
}

const (
	// deliveryReportTimeout is how long to wait for a sent message's delivery report.
	deliveryReportTimeout      = message.MaxDeliveryReportWait
	reportTimeoutCheckInterval = time.Minute
	overdueReportBatchSize     = 500
)

// RunReportTimeoutLoop periodically gives up on delivery reports that have not arrived within
// deliveryReportTimeout, and marks the affected sent messages as final. It runs until ctx is
// canceled. If the nodes share a database, only the Raft leader does this work.
func (s *Service) RunReportTimeoutLoop(ctx context.Context) error {
	return retry.RunPeriodically(ctx, 0, reportTimeoutCheckInterval, func() {
		if !s.cfg.Settings.RunningConfig().UsesEmbeddedStore() && s.cfg.Cluster.Members.Leader() != s.cfg.Node {
			return
		}
		for n := overdueReportBatchSize; n == overdueReportBatchSize && ctx.Err() == nil; {
			n = s.FinalizeUnreportedMessages(ctx, time.Now().Add(-deliveryReportTimeout))
		}
	})
}

// FinalizeUnreportedMessages stops waiting for the delivery reports of messages that were sent
// before sentBefore. One call handles at most overdueReportBatchSize messages. It returns the
// number of messages finalized.
func (s *Service) FinalizeUnreportedMessages(ctx context.Context, sentBefore time.Time) int {
	records, err := s.cfg.Store.FinalizeUnreportedMessages(ctx, sentBefore, overdueReportBatchSize)
	switch {
	case errors.Is(err, message.ErrUnavailable), ctx.Err() != nil:
	case err != nil:
		s.cfg.Logger.Error("cannot finalize messages without a delivery report; will retry",
			"err", err)
	case len(records) > 0:
		s.cfg.Logger.Info("finalized sent messages that got no delivery report",
			"messages", len(records), "waited", deliveryReportTimeout)
	}
	return len(records)
}
