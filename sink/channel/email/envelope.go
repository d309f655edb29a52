package email

import (
	"errors"
	"net/textproto"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"forebay/sink"
	"forebay/wal/message"
)

// envelope holds the recipients of one attempt, and the relay's replies to them.
type envelope struct {
	to            []string // all of the email's recipients, as parseRecipients returns them
	needsSMTPUTF8 bool
	// states has an element for each of to. If it is empty, the email goes to all recipients or to
	// none, because nothing would keep a retry from sending a second copy.
	states []message.RecipientState
	// replies is keyed by message.RecipientState.Address. A nil reply has accepted the recipient.
	replies map[string]*textproto.Error
}

// needsRcpt reports whether to[i] is still waiting for the email, and is not a repeated address.
func (e *envelope) needsRcpt(i int) bool {
	if len(e.states) == 0 {
		return true
	}
	_, isRepeated := e.replies[e.states[i].Address]
	return e.states[i].Status.IsPending() && !isRepeated
}

// leaveOutNonASCII fails the waiting recipients that need SMTPUTF8, and reports whether the email
// can go to anyone else.
func (e *envelope) leaveOutNonASCII(failure *message.Failure) (hasOthers bool) {
	e.states, e.needsSMTPUTF8 = slices.Clone(e.states), false
	for i := range e.states {
		switch r := &e.states[i]; {
		case !r.Status.IsPending():
		case isASCII(e.to[i]):
			hasOthers = true
		default:
			r.Status, r.Error = message.Failed, failure
		}
	}
	return hasOthers
}

func isASCII(text string) bool { return utf8.RuneCountInString(text) == len(text) }

// recordRcpt takes the result of the RCPT command for to[i], and reports whether the transaction
// can go on.
func (e *envelope) recordRcpt(i int, err error) bool {
	reply, _ := errors.AsType[*textproto.Error](err)
	isRejection := reply != nil && reply.Code >= 400 && reply.Code <= 599 && reply.Code != 421
	if len(e.states) == 0 || (err != nil && !isRejection) {
		return err == nil
	}
	e.replies[e.states[i].Address] = reply
	return true
}

func (e *envelope) hasAcceptedRecipient() bool {
	for _, reply := range e.replies {
		if reply == nil {
			return true
		}
	}
	return len(e.states) == 0
}

// leastFinalRejection returns the reply that stands for an attempt in which all recipients were
// rejected. The email must be retried if that could help any of them.
func (e *envelope) leastFinalRejection() error {
	finality := map[sink.Outcome]int{
		sink.OutcomeUnclassifiedFailure: 1, sink.OutcomePermanentFailure: 2,
	}
	err, lowest := errors.New("no recipient is waiting for the email"), len(finality)+1
	for _, r := range e.states {
		if reply := e.replies[r.Address]; reply != nil {
			if n := finality[e.classify(reply).Outcome]; n < lowest {
				err, lowest = reply, n
			}
		}
	}
	return err
}

func (e *envelope) classify(reply *textproto.Error) *sink.DeliveryError {
	return sink.AsDeliveryError(replyError(stageRcptTo, reply, e.addressesToRedact()...))
}

// addressesToRedact includes each address as it is written in SMTP commands, because the relay
// repeats that form in its replies.
func (e *envelope) addressesToRedact() []string {
	addresses := slices.Clone(e.to)
	for _, address := range e.to {
		addresses = append(addresses, strings.Trim(message.FormatSMTPAddress(address), "<>"))
	}
	return addresses
}

// result returns the recipients' states after the attempt, and the time after which the first of
// the deferred ones may be retried. wasSent says whether the relay accepted the email's data.
func (e *envelope) result(wasSent bool) (result sink.SendResult) {
	result.RecipientStates = slices.Clone(e.states)
	var delays []time.Duration
	for i := range result.RecipientStates {
		r := &result.RecipientStates[i]
		switch reply, hasReply := e.replies[r.Address]; {
		case reply != nil:
			rejection := e.classify(reply)
			r.Error = rejection.Failure()
			if e.isFinal(reply, rejection) {
				r.Status = message.Failed
			} else {
				delays = append(delays, rejection.RetryAfter)
			}
		case hasReply && wasSent:
			r.Status, r.Error = message.Sent, nil
		}
	}
	if len(delays) > 0 {
		result.RetryAfter = slices.Min(delays)
	}
	return result
}

// isFinal reports whether a rejected recipient gets no retry. A rejection of unknown cause is
// normally retried, because the relay may be rejecting everything. That is ruled out if it has
// accepted another recipient. There are two exceptions: a reply about the sender's login or quota,
// and 552, which can mean "too many recipients" (RFC 5321 §4.5.3.1.10).
func (e *envelope) isFinal(reply *textproto.Error, rejection *sink.DeliveryError) bool {
	if rejection.Outcome == sink.OutcomeUnclassifiedFailure {
		return e.hasAcceptedRecipient() && rejection.Category() != "account" && reply.Code != 552
	}
	return rejection.Outcome == sink.OutcomePermanentFailure
}
