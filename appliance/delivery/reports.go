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

// Reports takes in what others say of messages that were sent, on whichever node, and what
// recipients want. It implements httpapi.HookHandler.
type Reports struct {
	*Delivery
	Messages interface { // wherever they are: see package tracking
		Get(ctx context.Context, owner string, id message.ID) (message.Record, error)
		ApplyReports(ctx context.Context, list []message.Report) error
		UpdateSuppressions(ctx context.Context, list []message.Suppression, most int) error
	}
}

func (h Reports) VerifySubscription(query url.Values) (challenge string, ok bool) {
	for _, s := range h.numbers() {
		if challenge, ok = whatsapp.VerifySubscription(s.WhatsApp.VerifyToken.Reveal(), query); ok {
			break
		}
	}
	return challenge, ok
}

// numbers returns WhatsApp's numbers by the names of their senders, also if the channel is off now.
func (h Reports) numbers() map[string]config.Provider {
	c := h.cfg.Current()
	all := c.AllProviders()
	all["whatsapp"] = config.Provider{WhatsApp: c.Channels.WhatsApp}
	return all
}

func (h Reports) ReceiveReport(ctx context.Context, channel string, head http.Header, body []byte) error {
	if channel == message.ChannelEmail.String() {
		return h.receiveMail(ctx, head, body)
	}
	senders := h.numbers()
	maps.DeleteFunc(senders, func(_ string, s config.Provider) bool {
		return !sink.VerifySignature(s.WhatsApp.AppSecret.Reveal(), head.Get("X-Hub-Signature-256"), "sha256=", body)
	})
	if len(senders) == 0 {
		return problem.New(problem.Forbidden, "The signature is not of this body.")
	}
	list, wishes, odd, err := whatsapp.ParseReports(body, h.proof)
	if err != nil {
		return problem.New(problem.Malformed, "The body cannot be read as status updates.")
	}
	if len(odd) > 0 {
		h.cfg.Logger.Warn("WhatsApp says something of messages that can't be read; it is skipped.",
			"updates", len(odd), "first", odd[0])
	}
	// Who has signed speaks for its own numbers only.
	signed := map[string][]string{} // the names of its senders, by number
	for name, s := range senders {
		signed[s.WhatsApp.PhoneNumberID] = append(signed[s.WhatsApp.PhoneNumberID], name)
	}
	list = slices.DeleteFunc(list, func(r message.Report) bool { return signed[r.PhoneNumberID] == nil })
	wishes = slices.DeleteFunc(wishes, func(w whatsapp.MarketingPreference) bool { return signed[w.PhoneNumberID] == nil })
	for i := range list {
		if f := whatsapp.DeliveryErrorOf(&list[i]); f != nil {
			for _, name := range signed[list[i].PhoneNumberID] {
				h.HandleReportedError(name, f)
			}
		}
	}
	for _, w := range wishes {
		err = errors.Join(err, h.wish(ctx, w))
	}
	return errors.Join(err, h.Messages.ApplyReports(ctx, list))
}

// wish puts a person who wants no more messages from a number on the suppression lists of the
// accounts that have used it to write to them, or takes them off again. Entries with another reason
// stay.
func (h Reports) wish(ctx context.Context, w whatsapp.MarketingPreference) error {
	sent, err := h.cfg.Store.List(ctx, message.Query{To: w.To, Channel: message.ChannelWhatsApp, Limit: 100})
	accounts := map[string]bool{}
	for _, r := range sent.Records {
		if whatsapp.SentFrom(w.PhoneNumberID, r.ProviderID) {
			accounts[r.Account] = true
		}
	}
	var list []message.Suppression
	reason := "" // for "resume"
	if w.Value == "stop" {
		reason = message.ReasonUnsubscribe
	}
	for account := range accounts {
		listed, miss := h.cfg.Store.ListSuppressions(ctx, account, w.To, 1)
		other := len(listed) > 0 && listed[0].Address == w.To && listed[0].Reason != message.ReasonUnsubscribe
		err = errors.Join(err, miss)
		if !other {
			list = append(list, message.Suppression{Account: account, Address: w.To, Reason: reason, CreatedAt: time.Now()})
		}
	}
	return errors.Join(err, h.cfg.Store.UpdateSuppressions(ctx, list, 0))
}

// receiveMail takes in what Amazon SES, Mailgun, or a relay that knows the secret report of mails.
func (h Reports) receiveMail(ctx context.Context, head http.Header, body []byte) (err error) {
	var back []email.Report
	c := h.cfg.Current().Channels.Bounces
	switch secret := c.Secret.Reveal(); {
	case head.Get("X-Amz-Sns-Message-Type") != "":
		back, err = email.ParseSES(ctx, body, c.SESTopic, h.InUse.Load().Web.Fetch)
	case strings.HasPrefix(head.Get("Content-Type"), "application/json"):
		back, err = h.mailgun.Parse(body, c.MailgunKey.Reveal())
	case secret != "" && subtle.ConstantTimeCompare([]byte(secret), []byte(httpapi.BearerToken(head))) == 1:
		back = email.ParseReports(bytes.NewReader(body))
	default:
		err = email.ErrUnauthenticatedReport
	}
	if errors.Is(err, email.ErrUnauthenticatedReport) {
		return problem.New(problem.Forbidden, "This does not come from who may say it.")
	}
	h.awaitName(ctx, back)
	for _, b := range back { // the operator has chosen who says it, for all senders
		err = errors.Join(err, h.returned(ctx, b, func(string) bool { return true }))
	}
	return err
}

// nameTime is well above the time for which the dispatcher lets outcomes gather.
const nameTime = time.Second

// awaitName waits a moment if the reports, which are all about one mail, have a name for it that
// the store doesn't know. The name comes with the outcome of the attempt, and a provider that knows
// the address to be dead may be quicker than that.
func (h Reports) awaitName(ctx context.Context, back []email.Report) {
	if len(back) == 0 || len(back[0].ProviderIDs) == 0 {
		return
	}
	named, err := h.cfg.Store.FindByProviderID(ctx, message.ChannelEmail, back[0].ProviderIDs...)
	if err == nil && len(named) == 0 {
		_ = retry.Wait(ctx, nameTime) // if ctx has ended, the next question fails
	}
}

// about returns the message that a report is about. Relays use their names for mails again, so by a
// name only a message to the address in the report is found.
func (h Reports) about(ctx context.Context, b email.Report) (message.Record, error) {
	if len(b.ProviderIDs) == 0 {
		return h.Messages.Get(ctx, "", b.ID)
	}
	named, err := h.cfg.Store.FindByProviderID(ctx, message.ChannelEmail, b.ProviderIDs...)
	for _, r := range named {
		if slices.Contains(r.NormalizedRecipients(), b.Address) {
			return r, nil
		}
	}
	return message.Record{}, cmp.Or(err, message.ErrNotFound)
}

// returned notes what was reported of a mail, by somebody who speaks for some accounts. A report
// counts only for an address that the message was sent to. One about the recipient of a copy does
// not change the status of the message. Who complains is put on the suppression list, although the
// mail has arrived.
func (h Reports) returned(
	ctx context.Context, b email.Report, speaksFor func(account string) bool,
) error {
	r, err := h.about(ctx, b)
	at := slices.Index(r.NormalizedRecipients(), b.Address)
	switch {
	case errors.Is(err, message.ErrNotFound), err == nil && r.Channel != message.ChannelEmail,
		err == nil && !speaksFor(r.Account):
		return nil // another's mail
	case err == nil && b.Address != "" && at < 0:
		return nil // a member of an alias, or somebody to whom the mail was forwarded
	case err != nil:
		return err
	}
	r.Status, r.Error = message.Undelivered, b.Failure
	if b.Failure == nil {
		r.Status = message.Delivered
	}
	if at <= 0 {
		err = h.Messages.ApplyReports(ctx, []message.Report{{Channel: message.ChannelEmail, ID: r.ID, Status: r.Status,
			At: time.Now(), Failure: b.Failure}})
	} else {
		r.To = b.Address
	}
	if l := r.ImpliedSuppression(); l.Reason != "" {
		err = errors.Join(err, h.Messages.UpdateSuppressions(ctx, []message.Suppression{l}, 0))
	}
	return err
}

// speaker returns for which accounts the mailbox of a sender speaks. If accounts have the sender as
// their own, anybody of them may be able to put mails there: so it speaks for these accounts alone.
// All other mailboxes are the operator's.
func (h Reports) speaker(sender string) func(account string) bool {
	owners := sync.OnceValue(func() map[string]bool { // only if there is a report, as there may be many accounts
		all := map[string]bool{}
		for _, a := range h.cfg.Group.Access.Accounts() {
			if slices.Contains(strings.Split(a.Providers, ","), sender) {
				all[a.ID] = true
			}
		}
		return all
	})
	return func(account string) bool { return len(owners()) == 0 || owners()[account] }
}

// ReadMailboxes looks for what has come back to the senders of e-mails. Of all nodes, the leader
// does it.
func (h Reports) ReadMailboxes(ctx context.Context) error {
	return retry.Repeat(ctx, 0, 4*time.Second, func() {
		var all sync.WaitGroup
		for name, c := range h.InUse.Load().on {
			by, mails := c.(*email.Channel)
			if !mails || h.cfg.Group.Members.Leader() != h.cfg.Node {
				h.unread.Delete(name)
			} else if why, _ := h.unread.Load(name); why == nil || rand.N(15) == 0 { // who often fails to log in is locked out
				speaksFor := h.speaker(name)
				all.Go(func() {
					h.unread.Store(name, by.ReadMailbox(ctx, func(ctx context.Context, b email.Report) error {
						return h.returned(ctx, b, speaksFor)
					}))
				})
			}
		}
		all.Wait()
	})
}

func (h Reports) Unsubscribe(ctx context.Context, token string, confirmed bool) error {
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
	reportPatience = message.MaxReportWindow // how long to wait for a report of a sent message
	sweepEvery     = time.Minute
	sweepBatch     = 500
)

// AwaitReports ends the wait for reports that have not come in time. If the nodes share a store,
// only the leader does it.
func (d *Delivery) AwaitReports(ctx context.Context) error {
	return retry.Repeat(ctx, 0, sweepEvery, func() {
		if !d.cfg.Current().UsesEmbeddedStore() && d.cfg.Group.Members.Leader() != d.cfg.Node {
			return
		}
		for n := sweepBatch; n == sweepBatch && ctx.Err() == nil; {
			n = d.GiveUp(ctx, time.Now().Add(-reportPatience))
		}
	})
}

// GiveUp ends the wait for up to sweepBatch messages that were sent before t, and returns how many
// there were.
func (d *Delivery) GiveUp(ctx context.Context, t time.Time) int {
	records, err := d.cfg.Store.FinalizeUnreported(ctx, t, sweepBatch)
	switch {
	case errors.Is(err, message.ErrUnavailable), ctx.Err() != nil:
	case err != nil:
		d.cfg.Logger.Error("cannot give up messages without a report; they are tried again", "err", err)
	case len(records) > 0:
		d.cfg.Logger.Info("no report came of messages that were sent", "messages", len(records), "waited", reportPatience)
	}
	return len(records)
}
