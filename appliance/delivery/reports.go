package delivery

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/subtle"
	"errors"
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

// ReportHandler takes in what others say of messages that were sent, on whichever node, and what
// recipients want. It implements httpapi.HookHandler.
type ReportHandler struct {
	*Service
	Messages interface { // wherever they are: see package tracking
		Get(ctx context.Context, accountID string, id message.ID) (message.Record, error)
		ApplyReports(ctx context.Context, entries []message.Report) error
		UpdateSuppressions(ctx context.Context, entries []message.Suppression, maxEntries int) error
	}
}

func (h ReportHandler) VerifySubscription(query url.Values) (challenge string, ok bool) {
	for _, provider := range h.whatsAppProviders() {
		if challenge, ok = whatsapp.VerifySubscription(provider.WhatsApp.VerifyToken.Reveal(), query); ok {
			break
		}
	}
	return challenge, ok
}

// whatsAppProviders returns WhatsApp's numbers by the names of their senders, also if the channel is off now.
func (h ReportHandler) whatsAppProviders() map[string]config.Provider {
	c := h.cfg.CurrentConfig()
	providers := c.AllProviders()
	providers["whatsapp"] = config.Provider{WhatsApp: c.Channels.WhatsApp}
	return providers
}

func (h ReportHandler) ReceiveReport(ctx context.Context, channel string, header http.Header, body []byte) error {
	if channel == message.ChannelEmail.String() {
		return h.receiveEmailReport(ctx, header, body)
	}
	providers := h.whatsAppProviders()
	maps.DeleteFunc(providers, func(_ string, provider config.Provider) bool {
		return !sink.VerifySignature(provider.WhatsApp.AppSecret.Reveal(), header.Get("X-Hub-Signature-256"), "sha256=", body)
	})
	if len(providers) == 0 {
		return problem.New(problem.Forbidden, "The signature is not of this body.")
	}
	reports, preferences, skipped, err := whatsapp.ParseReports(body, h.messageMAC)
	if err != nil {
		return problem.New(problem.Malformed, "The body cannot be read as status updates.")
	}
	if len(skipped) > 0 {
		h.cfg.Logger.Warn("WhatsApp says something of messages that can't be read; it is skipped.",
			"updates", len(skipped), "first", skipped[0])
	}
	// Who has signed speaks for its own numbers only.
	providersByNumber := map[string][]string{} // the names of its senders, by number
	for name, provider := range providers {
		providersByNumber[provider.WhatsApp.PhoneNumberID] = append(providersByNumber[provider.WhatsApp.PhoneNumberID], name)
	}
	reports = slices.DeleteFunc(reports, func(r message.Report) bool { return providersByNumber[r.PhoneNumberID] == nil })
	preferences = slices.DeleteFunc(preferences, func(pref whatsapp.MarketingPreference) bool { return providersByNumber[pref.PhoneNumberID] == nil })
	for i := range reports {
		if deliveryErr := whatsapp.DeliveryErrorOf(&reports[i]); deliveryErr != nil {
			for _, name := range providersByNumber[reports[i].PhoneNumberID] {
				h.HandleReportedError(name, deliveryErr)
			}
		}
	}
	for _, pref := range preferences {
		err = errors.Join(err, h.applyMarketingPreference(ctx, pref))
	}
	return errors.Join(err, h.Messages.ApplyReports(ctx, reports))
}

// applyMarketingPreference puts a person who wants no more messages from a number on the suppression lists of the
// accounts that have used it to write to them, or takes them off again. Entries with another reason
// stay.
func (h ReportHandler) applyMarketingPreference(ctx context.Context, pref whatsapp.MarketingPreference) error {
	sent, err := h.cfg.Store.List(ctx, message.Query{To: pref.To, Channel: message.ChannelWhatsApp, Limit: 100})
	accounts := map[string]bool{}
	for _, r := range sent.Records {
		if whatsapp.SentFrom(pref.PhoneNumberID, r.ProviderID) {
			accounts[r.Account] = true
		}
	}
	var changes []message.Suppression
	reason := "" // for "resume"
	if pref.Value == "stop" {
		reason = message.ReasonUnsubscribe
	}
	for account := range accounts {
		existing, listErr := h.cfg.Store.ListSuppressions(ctx, account, pref.To, 1)
		hasOtherReason := len(existing) > 0 && existing[0].Address == pref.To && existing[0].Reason != message.ReasonUnsubscribe
		err = errors.Join(err, listErr)
		if !hasOtherReason {
			changes = append(changes, message.Suppression{Account: account, Address: pref.To, Reason: reason, CreatedAt: time.Now()})
		}
	}
	return errors.Join(err, h.cfg.Store.UpdateSuppressions(ctx, changes, 0))
}

// receiveEmailReport takes in what Amazon SES, Mailgun, or a relay that knows the secret report of mails.
func (h ReportHandler) receiveEmailReport(ctx context.Context, header http.Header, body []byte) (err error) {
	var reports []email.Report
	c := h.cfg.CurrentConfig().Channels.Bounces
	switch secret := c.Secret.Reveal(); {
	case header.Get("X-Amz-Sns-Message-Type") != "":
		reports, err = email.ParseSES(ctx, body, c.SESTopic, h.ActiveChannels.Load().Webhook.Fetch)
	case strings.HasPrefix(header.Get("Content-Type"), "application/json"):
		reports, err = h.mailgun.Parse(body, c.MailgunKey.Reveal())
	case secret != "" && subtle.ConstantTimeCompare([]byte(secret), []byte(httpapi.BearerToken(header))) == 1:
		reports = email.ParseReports(bytes.NewReader(body))
	default:
		err = email.ErrUnauthenticatedReport
	}
	if errors.Is(err, email.ErrUnauthenticatedReport) {
		return problem.New(problem.Forbidden, "This does not come from who may say it.")
	}
	h.waitForProviderID(ctx, reports)
	for _, report := range reports { // the operator has chosen who says it, for all senders
		err = errors.Join(err, h.applyEmailReport(ctx, report, func(string) bool { return true }))
	}
	return err
}

// providerIDWait is well above the time for which the dispatcher lets outcomes gather.
const providerIDWait = time.Second

// waitForProviderID waits a moment if the reports, which are all about one mail, have a name for it that
// the store doesn't know. The name comes with the outcome of the attempt, and a provider that knows
// the address to be dead may be quicker than that.
func (h ReportHandler) waitForProviderID(ctx context.Context, reports []email.Report) {
	if len(reports) == 0 || len(reports[0].ProviderIDs) == 0 {
		return
	}
	matches, err := h.cfg.Store.FindByProviderID(ctx, message.ChannelEmail, reports[0].ProviderIDs...)
	if err == nil && len(matches) == 0 {
		_ = retry.Wait(ctx, providerIDWait) // if ctx has ended, the next question fails
	}
}

// findReportedMessage returns the message that a report is about. Relays use their names for mails again, so by a
// name only a message to the address in the report is found.
func (h ReportHandler) findReportedMessage(ctx context.Context, report email.Report) (message.Record, error) {
	if len(report.ProviderIDs) == 0 {
		return h.Messages.Get(ctx, "", report.ID)
	}
	matches, err := h.cfg.Store.FindByProviderID(ctx, message.ChannelEmail, report.ProviderIDs...)
	for _, r := range matches {
		if slices.Contains(r.NormalizedRecipients(), report.Address) {
			return r, nil
		}
	}
	return message.Record{}, cmp.Or(err, message.ErrNotFound)
}

// applyEmailReport notes what was reported of a mail, by somebody who speaks for some accounts. A report
// counts only for an address that the message was sent to. One about the recipient of a copy does
// not change the status of the message. Who complains is put on the suppression list, although the
// mail has arrived.
func (h ReportHandler) applyEmailReport(
	ctx context.Context, report email.Report, isTrustedFor func(account string) bool,
) error {
	r, err := h.findReportedMessage(ctx, report)
	recipientIndex := slices.Index(r.NormalizedRecipients(), report.Address)
	switch {
	case errors.Is(err, message.ErrNotFound), err == nil && r.Channel != message.ChannelEmail,
		err == nil && !isTrustedFor(r.Account):
		return nil // another's mail
	case err == nil && report.Address != "" && recipientIndex < 0:
		return nil // a member of an alias, or somebody to whom the mail was forwarded
	case err != nil:
		return err
	}
	r.Status, r.Error = message.Undelivered, report.Failure
	if report.Failure == nil {
		r.Status = message.Delivered
	}
	if recipientIndex <= 0 {
		err = h.Messages.ApplyReports(ctx, []message.Report{{Channel: message.ChannelEmail, ID: r.ID, Status: r.Status,
			At: time.Now(), Failure: report.Failure}})
	} else {
		r.To = report.Address
	}
	if suppression := r.ImpliedSuppression(); suppression.Reason != "" {
		err = errors.Join(err, h.Messages.UpdateSuppressions(ctx, []message.Suppression{suppression}, 0))
	}
	return err
}

// mailboxTrustFunc returns for which accounts the mailbox of a sender speaks. If accounts have the sender as
// their own, anybody of them may be able to put mails there: so it speaks for these accounts alone.
// All other mailboxes are the operator's.
func (h ReportHandler) mailboxTrustFunc(provider string) func(account string) bool {
	owners := sync.OnceValue(func() map[string]bool { // only if there is a report, as there may be many accounts
		ids := map[string]bool{}
		for _, a := range h.cfg.Cluster.Access.Accounts() {
			if slices.Contains(strings.Split(a.Providers, ","), provider) {
				ids[a.ID] = true
			}
		}
		return ids
	})
	return func(account string) bool { return len(owners()) == 0 || owners()[account] }
}

// PollMailboxes looks for what has come back to the senders of e-mails. Of all nodes, the leader
// does it.
func (h ReportHandler) PollMailboxes(ctx context.Context) error {
	return retry.Repeat(ctx, 0, 4*time.Second, func() {
		var wg sync.WaitGroup
		for name, c := range h.ActiveChannels.Load().enabled {
			emailChannel, isEmail := c.(*email.Channel)
			if !isEmail || h.cfg.Cluster.Members.Leader() != h.cfg.Node {
				h.mailboxErrors.Delete(name)
			} else if lastErr, _ := h.mailboxErrors.Load(name); lastErr == nil || rand.N(15) == 0 { // who often fails to log in is locked out
				isTrustedFor := h.mailboxTrustFunc(name)
				wg.Go(func() {
					h.mailboxErrors.Store(name, emailChannel.ReadMailbox(ctx, func(ctx context.Context, report email.Report) error {
						return h.applyEmailReport(ctx, report, isTrustedFor)
					}))
				})
			}
		}
		wg.Wait()
	})
}

func (h ReportHandler) Unsubscribe(ctx context.Context, token string, confirmed bool) error {
	text, _, _ := strings.Cut(token, ".")
	id, err := message.ParseID(text)
	if err != nil || !hmac.Equal([]byte(token), []byte(h.UnsubscribeToken(id))) {
		return problem.New(problem.NotFound, "This link is not whole.")
	}
	r, err := h.Messages.Get(ctx, "", id)
	if err == nil && confirmed {
		err = h.Messages.UpdateSuppressions(ctx, []message.Suppression{{Account: r.Account, Address: message.NormalizeAddress(r.To),
			Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}}, 0)
	}
	return err
}

const (
	reportTimeout  = message.MaxReportWindow // how long to wait for a report of a sent message
	sweepInterval  = time.Minute
	sweepBatchSize = 500
)

// SweepUnreported ends the wait for reports that have not come in time. If the nodes share a store,
// only the leader does it.
func (s *Service) SweepUnreported(ctx context.Context) error {
	return retry.Repeat(ctx, 0, sweepInterval, func() {
		if !s.cfg.CurrentConfig().UsesEmbeddedStore() && s.cfg.Cluster.Members.Leader() != s.cfg.Node {
			return
		}
		for n := sweepBatchSize; n == sweepBatchSize && ctx.Err() == nil; {
			n = s.FinalizeUnreported(ctx, time.Now().Add(-reportTimeout))
		}
	})
}

// FinalizeUnreported ends the wait for up to sweepBatchSize messages that were sent before t, and returns how many
// there were.
func (s *Service) FinalizeUnreported(ctx context.Context, sentBefore time.Time) int {
	records, err := s.cfg.Store.FinalizeUnreported(ctx, sentBefore, sweepBatchSize)
	switch {
	case errors.Is(err, message.ErrUnavailable), ctx.Err() != nil:
	case err != nil:
		s.cfg.Logger.Error("cannot give up messages without a report; they are tried again", "err", err)
	case len(records) > 0:
		s.cfg.Logger.Info("no report came of messages that were sent", "messages", len(records), "waited", reportTimeout)
	}
	return len(records)
}
