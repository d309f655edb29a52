package stops

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// findSenders returns the accounts that may have written to the person of an open STOP: only its
// Account, if that is set. After an error, it returns those that it has found.
func (s *Service) findSenders(ctx context.Context, open *stop.Stop) ([]string, error) {
	// Usually all who have a message to the person are known to have sent one, and this query suffices.
	senders, err := s.cfg.Store.ListSenders(ctx, open.Open.Provider, open.Open.PhoneNumber)
	accounts := senders.Accounts
	if !senders.IsComplete {
		var possible []string
		possible, err = s.findPossibleSenders(ctx, open)
		accounts = append(accounts, possible...)
	}

	if open.Account != "" {
		accounts = slices.DeleteFunc(accounts, func(a string) bool { return a != open.Account })
	}
	slices.Sort(accounts)
	return slices.Compact(accounts), err
}

// findPossibleSenders also counts a message that does not name its provider, if its account can use
// the provider. The search for those comes first, so that a message whose outcome is recorded
// meanwhile is found by one of the two.
func (s *Service) findPossibleSenders(ctx context.Context, open *stop.Stop) ([]string, error) {
	provider, phoneNumber := open.Open.Provider, open.Open.PhoneNumber
	recent, listErr := s.findRecentMessages(ctx, open.Account, phoneNumber)
	senders, err := s.cfg.Store.ListSenders(ctx, provider, phoneNumber)

	accounts := senders.Accounts
	for i := range recent {
		r := &recent[i]
		if r.CurrentProvider == "" && mayHaveArrived(&r.State) &&
			s.cfg.Channels.CanSendThrough(r.Account, provider) {
			accounts = append(accounts, r.Account)
		}
	}
	return accounts, errors.Join(listErr, err)
}

// findRecentMessages returns the newest SMS to a person, and those that this node is sending. After
// an error, it returns those that it has found.
//
// It reads only one page. The embedded store has no index of recipients, so reading all pages would
// scan the whole store for each STOP. A campaign is sent oldest first, however, and the page may end
// long before the messages in flight. The dispatcher has those until their outcomes are recorded.
func (s *Service) findRecentMessages(
	ctx context.Context, owner, phoneNumber string,
) (recent []message.Record, firstErr error) {
	isIncomplete := false
	list := func(channel message.Channel) []message.Record {
		page, err := s.cfg.Store.List(ctx, message.Query{Account: owner,
			To: phoneNumber, Channel: channel, Mode: message.LiveOnly, OmitContent: true,
			Limit: 1000})
		firstErr = cmp.Or(firstErr, err)
		isIncomplete = isIncomplete || !page.Next.IsZero()
		return page.Records
	}

	// Planning a query is most of a STOP's cost, so one query serves both channels, unless WhatsApp
	// messages may have crowded them out of its page.
	isOtherChannel := func(r message.Record) bool { return r.Channel.Transport() != message.ChannelHTTP }
	if recent = list(0); isIncomplete && slices.ContainsFunc(recent, isOtherChannel) {
		recent = append(list(message.ChannelSMS), list(message.ChannelHTTP)...)
	}
	recent = slices.DeleteFunc(recent, isOtherChannel)
	if !isIncomplete {
		return recent, firstErr
	}

	for _, r := range s.cfg.Dispatcher.CachedMessagesTo(phoneNumber) {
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
