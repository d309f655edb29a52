package stops

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"forebay/raftstate/stop"
	"forebay/sink/channel/whatsapp"
	"forebay/wal/message"
)

// findSenders returns the accounts that may have written to the person of an open STOP: only its
// Account, if that is set. After an error, it returns those that it has found.
func (s *Service) findSenders(ctx context.Context, open *stop.Stop) (accounts []string, errs error) {
	addresses := []string{open.Open.PhoneNumber}
	if open.Open.IsOnWhatsApp() {
		addresses = whatsapp.Spellings(open.Open.PhoneNumber)
	}

	for _, address := range addresses {
		// Usually all who have a message to the person are known to have sent one, and this query suffices.
		senders, err := s.cfg.Store.ListSenders(ctx, receivedThrough(open.Open), address)
		accounts = append(accounts, senders.Accounts...)
		if !senders.IsComplete {
			var possible []string
			possible, err = s.findPossibleSenders(ctx, open, address)
			accounts = append(accounts, possible...)
		}
		errs = errors.Join(errs, err)
	}

	if open.Account != "" {
		accounts = slices.DeleteFunc(accounts, func(a string) bool { return a != open.Account })
	}
	slices.Sort(accounts)
	return slices.Compact(accounts), errs
}

// receivedThrough returns the message.Record.SentThrough of the messages that a keyword responds to.
func receivedThrough(sender *stop.Sender) string { return cmp.Or(sender.NumberID, sender.Provider) }

// canWriteTo reports whether an account can send from the number at which a keyword has arrived.
func (s *Service) canWriteTo(account string, sender *stop.Sender) bool {
	if sender.IsOnWhatsApp() {
		return s.cfg.Channels.CanSendFromNumber(account, sender.NumberID)
	}
	return s.cfg.Channels.CanSendThrough(account, sender.Provider)
}

// findPossibleSenders also counts a message that does not name its provider, if its account can use
// the provider. The search for those comes first, so that a message whose outcome is recorded
// meanwhile is found by one of the two.
func (s *Service) findPossibleSenders(ctx context.Context, open *stop.Stop, address string) ([]string, error) {
	channels, via := []message.Channel{message.ChannelSMS, message.ChannelHTTP}, receivedThrough(open.Open)
	if open.Open.IsOnWhatsApp() {
		channels = []message.Channel{message.ChannelWhatsApp}
	}
	recent, listErr := s.findRecentMessages(ctx, open.Account, address, channels)
	senders, err := s.cfg.Store.ListSenders(ctx, via, address)

	accounts := senders.Accounts
	for i := range recent {
		r := &recent[i]
		// The embedded store's index may lack a WhatsApp message that names its number.
		if r.SentThrough() == via ||
			(r.SentThrough() == "" && mayHaveArrived(&r.State) && s.canWriteTo(r.Account, open.Open)) {
			accounts = append(accounts, r.Account)
		}
	}
	return accounts, errors.Join(listErr, err)
}

// findRecentMessages returns the newest messages of the channels to a person, and those that this
// node is sending. After an error, it returns those that it has found.
//
// It reads only one page. The embedded store has no index of recipients, so reading all pages would
// scan the whole store for each STOP. A campaign is sent oldest first, however, and the page may end
// long before the messages in flight. The dispatcher has those until their outcomes are recorded.
func (s *Service) findRecentMessages(
	ctx context.Context, owner, address string, channels []message.Channel,
) (recent []message.Record, firstErr error) {
	isIncomplete := false
	list := func(channel message.Channel) []message.Record {
		page, err := s.cfg.Store.List(ctx, message.Query{Account: owner,
			To: address, Channel: channel, Mode: message.LiveOnly, OmitContent: true,
			Limit: 1000})
		firstErr = cmp.Or(firstErr, err)
		isIncomplete = isIncomplete || !page.Next.IsZero()
		return page.Records
	}

	// Planning a query is most of a STOP's cost, so one query serves all channels, unless the others
	// may have crowded these out of its page.
	isOtherChannel := func(r message.Record) bool { return !slices.Contains(channels, r.Channel) }
	if recent = list(0); isIncomplete && slices.ContainsFunc(recent, isOtherChannel) {
		recent = nil
		for _, channel := range channels {
			recent = append(recent, list(channel)...)
		}
	}
	recent = slices.DeleteFunc(recent, isOtherChannel)
	if !isIncomplete {
		return recent, firstErr
	}

	for _, r := range s.cfg.Dispatcher.CachedMessagesTo(address) {
		if !isOtherChannel(r) {
			recent = append(recent, r)
		}
	}
	return recent, firstErr
}

// mayHaveArrived reports whether a person may have received a message that names no provider.
// Either it was sent at format version 1, or its outcome was not recorded. After a crash, such a
// message can expire or be canceled without another attempt. A canceled reminder does not count,
// because nearly all are canceled before they are due.
func mayHaveArrived(s *message.State) bool {
	switch {
	case !s.SentAt.IsZero(), s.MaybeSent, s.Status == message.Expired:
		return true
	case s.Status == message.Canceled:
		return s.ScheduledAt.IsZero()
	}
	return s.Status.IsPending() && s.StatusAt(time.Now()) != message.Scheduled
}
