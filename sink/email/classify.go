package email

import (
	"context"
	"errors"
	"io"
	"net"
	"net/textproto"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// How far a mail got. The same reply can mean different things at different steps.
const (
	atConnect   = "connection" // greeting, EHLO, STARTTLS and login
	atSender    = "MAIL"
	atRecipient = "RCPT"
	atContent   = "DATA"
	atEnd       = "end" // the whole mail went out
)

type answer struct {
	at      string // the step at which it counts; empty means at each
	replies string // codes (550, 5xx) and enhanced codes (5.1.1, 5.6.x); x stands for any digit or number
	words   words  // the text must have one of them; nil means any text will do
	sink.Classification
}

type words []string // what relays say where their codes leave it open; looked for where no address is

// These are the words of the large providers and the usual relays.
var (
	oneRecipient = words{"greylist", "graylist", "grey-list", "receiving mail", "mailbox full", "mailbox is full",
		"mailbox size", "over quota", "too many errors", "invalid recipients"}
	atOnce = words{"connection", "thread limit", "concurrent", "sessions", "login attempts"}
	// Microsoft 365 reports its limit of three connections only when a mail is submitted:
	// https://learn.microsoft.com/exchange/troubleshoot/send-emails/smtp-submission-improvements
	concurrency = words{"concurrent", "sender thread limit"}
	tooFast     = words{" rate", "ratelimit", "overlimit", "throttl", "too many", "too much", "too fast", "too frequent",
		"too quickly", "limit", "exceed", "volume", "slow down", "server busy", "quota"}
)

const (
	unavailable = "channel_unavailable"
	refusedUs   = "channel_auth"
	paced       = "channel_rate_limited"
	unreachable = "recipient_unreachable"
)

var (
	refused = sink.Classification{Outcome: sink.OutcomeRejected}
	unclear = sink.Classification{Outcome: sink.OutcomeUnclassified}
	later   = sink.Classification{Outcome: sink.OutcomeRetryLater}
	stopped = sink.Classification{Outcome: sink.OutcomeChannelStopped}
	alone   = sink.Classification{Outcome: sink.OutcomeRetryLater, RecipientOnly: true}            // it says nothing about other mails
	away    = sink.Classification{Outcome: sink.OutcomeRetryLater, BreakerResult: breaker.Failure} // the relay itself

	slower = sink.Classification{Outcome: sink.OutcomeThrottled}.WithReason(paced, "The mail relay asks for fewer mails.")
	fewer  = sink.Classification{Outcome: sink.OutcomeThrottled, LimitsConcurrency: true}.WithReason(paced, "The mail relay takes fewer connections.")
	full   = alone.WithReason(unreachable, "The recipient's mailbox cannot take mail now.")
	grey   = sink.Classification{Outcome: sink.OutcomeRetryLater, RecipientOnly: true, RetryAfter: time.Minute}. // most relays that greylist want five minutes
		WithReason("recipient_rate_limited", "The mail relay asks to come back later.")
)

// Failures without a reply.
var (
	notConnected = answer{atConnect, "no connection", nil, away.WithReason(unavailable, "The mail relay could not be reached.")}
	notSetUp     = answer{atConnect, "certificate not trusted, STARTTLS or login not offered", nil,
		stopped.WithReason(refusedUs, "The mail relay and the appliance are not set up for each other.")}
	noReply      = answer{"", "connection lost", nil, away.WithReason(unavailable, "The connection to the mail relay was lost.")}
	noFinalReply = answer{atContent, "connection lost after the whole mail was sent", nil,
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure, Code: unavailable,
			Text: "The mail relay did not say whether it took the mail."}}
)

// answers are the replies of relays (RFC 5321, 3463, 4954). The first one that matches counts.
// Codes that say what is meant come before any words.
var answers = []answer{
	notConnected, notSetUp,
	{atConnect, "4xx", atOnce, fewer},
	{atConnect, "4xx", tooFast, slower},
	{atConnect, "4xx", nil, away.WithReason(unavailable, "The mail relay is not available.")},
	{atConnect, "5xx", nil, stopped.WithReason(refusedUs, "The mail relay refused the appliance or its login.")},

	{"", "5.6.x", nil, refused.WithReason("invalid_content", "The relay refused the content of the mail.")},
	{atSender, "5xx", nil, unclear.WithReason(refusedUs, "The mail relay refused the sender.")},
	{"", "5.1.1 5.1.2 5.1.3 5.1.6 5.1.10", nil, refused.WithReason("invalid_recipient", "The recipient's address does not exist.")},
	{"", "5.2.1", nil, refused.WithReason(unreachable, "The recipient's mailbox is switched off.")},
	{"", "5.2.3 5.3.4", nil, refused.WithReason("too_large", "The mail is too large for the relay or the recipient.")},
	{"", "53x", nil, unclear.WithReason(refusedUs, "The mail relay asks for another login or for encryption.")},
	{"", "5.4.5", nil, unclear.WithReason("channel_restricted", "The quota at the mail relay is used up.")},

	{"", "5.2.2", nil, alone.WithReason(unreachable, "The recipient's mailbox is full.")},
	{"", "5.3.1 5.3.2 5.5.3", nil, later.WithReason(unavailable, "The mail relay takes no mail now.")},
	{"", "5.7.x", nil, unclear.WithReason("refused_by_policy", "The mail was refused by a policy of the relay or the recipient.")},
	{atRecipient, "5xx", nil, unclear.WithReason("invalid_recipient", "The relay refused the recipient.")},
	{"", "5xx", nil, unclear.WithReason("invalid_content", "The relay refused the mail.")},

	{"", "4.1.x", nil, later.WithReason(unreachable, "The recipient's domain cannot take mail now.")},
	{"", "4.2.0", nil, grey},
	{"", "4.2.x", nil, full},
	{"", "4.5.3", nil, alone.WithReason("too_large", "The mail has more recipients than the relay takes.")},
	{"", "432", concurrency, fewer},
	{atSender, "4xx", concurrency, fewer},
	{"", "432", nil, slower},
	{"", "4xx", oneRecipient, grey},
	{"", "4xx", slices.Concat(tooFast, atOnce), slower},
	{"", "421", words{" 4.7."}, slower},
	{"", "4.7.x", nil, grey},
	{"", "450", nil, later.WithReason(unreachable, "The recipient's mailbox cannot take mail now.")},
	{"", "4xx", nil, later.WithReason(unavailable, "The mail relay is not available.")},
	noReply, noFinalReply,
}

// Answers returns what each kind of reply means.
func Answers() (all []sink.ResponseRule) {
	for _, a := range answers {
		said := a.replies
		switch {
		case a.at == atConnect:
			said += " (on connecting)"
		case a.at != "" && a.replies != noFinalReply.replies:
			said += " (to " + a.at + ")"
		}
		if a.words != nil {
			said += " with “" + strings.Join(a.words, "”, “") + "”"
		}
		all = append(all, sink.ResponseRule{Response: said, Classification: a.outcome()})
	}
	return all
}

// matches reports whether a reply is one of these. text must be in lower case.
func (a *answer) matches(at, code, enhanced, text string) bool {
	said := a.words == nil || slices.ContainsFunc(a.words, func(w string) bool { return strings.Contains(text, w) })
	if a.at != "" && a.at != at || !said {
		return false
	}
	for class := range strings.FieldsSeq(a.replies) {
		of := code
		if strings.Contains(class, ".") {
			of = enhanced
		}
		if prefix := strings.TrimRight(class, "x"); of == class || prefix != class && strings.HasPrefix(of, prefix) {
			return true
		}
	}
	return false
}

// address finds what may name a recipient or a domain, which customers choose: in angle brackets,
// with an @, or with a dot before letters.
var address = regexp.MustCompile(`<[^>]*>|"[^"]*"@\S*|\S*@\S*|\S*\w\.[a-z-]{2,}\S*`)

// plain returns the words of a reply, in lower case and without any address. to has the recipients.
func plain(text string, to []string) string {
	text = strings.ToLower(text)
	for _, name := range to {
		text = strings.ReplaceAll(text, strings.ToLower(name), "")
	}
	return " " + address.ReplaceAllString(text, "")
}

// answerTo returns what a reply means. There is an answer for each code from 400 to 599.
func answerTo(at, code, enhanced, text string) *answer {
	for i := range answers {
		if answers[i].matches(at, code, enhanced, text) {
			return &answers[i]
		}
	}
	return &noReply
}

// enhancedCode is the code at the beginning of a reply's text (RFC 3463). Some relays send it
// without having announced it.
var enhancedCode = regexp.MustCompile(`^[45]\.\d{1,3}\.\d{1,3}\b`)

func replied(at string, reply *textproto.Error, to ...string) error {
	code, enhanced := strconv.Itoa(reply.Code), enhancedCode.FindString(reply.Msg)
	cause := errors.New(sink.Summarize("the relay answered to "+at+": "+code+" "+reply.Msg, to...))
	err := answerTo(at, code, enhanced, plain(reply.Msg, to)).outcome().Err(strings.TrimSpace(code+" "+enhanced), 0, cause)
	return sink.WithResponseExcerpt(err, sink.Excerpt(code+" "+reply.Msg))
}

// outcome returns what the answer means. On connecting, no mail was named yet. A connection limit
// applies to the whole relay, whenever the relay reports it.
func (a *answer) outcome() sink.Classification {
	means := a.Classification
	means.ProviderWide = a.at == atConnect || means.LimitsConcurrency
	return means
}

// dialFault returns what it means that no connection could be made.
func dialFault(ctx context.Context, err error) error {
	if reply, ok := errors.AsType[*textproto.Error](err); ok {
		return replied(atConnect, reply)
	}
	if ctx.Err() == nil && !ofNetwork(err) {
		return notSetUp.outcome().Err("", 0, errors.New(sink.Summarize(err.Error())))
	}
	return unanswered(ctx, notConnected, err)
}

// ofNetwork reports whether an error may pass by itself. Otherwise the relay and the configuration
// do not fit together.
func ofNetwork(err error) bool {
	var alert *net.OpError // by which one side of TLS refuses the other
	if errors.Is(err, errPublic) || errors.As(err, &alert) && (alert.Op == "remote error" || alert.Op == "local error") {
		return false
	}
	var network net.Error
	var number syscall.Errno
	return errors.As(err, &network) || errors.As(err, &number) || errors.Is(err, io.EOF) ||
		errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, net.ErrClosed)
}

// unanswered returns the error for a failure without a reply.
func unanswered(ctx context.Context, failure answer, err error, to ...string) error {
	cause := errors.New(sink.Summarize(err.Error(), to...))
	return failure.outcome().ForNoResponse(ctx, err, "The mail relay did not answer in time.").Err("", 0, cause)
}

// sendFault returns why a mail was not taken, and whether its connection can be used again.
func sendFault(ctx context.Context, at string, err error, to ...string) (outcome error, keep bool) {
	failure := noReply
	if at == atEnd {
		at, failure = atContent, noFinalReply
	}
	reply, ok := errors.AsType[*textproto.Error](err)
	if !ok {
		return unanswered(ctx, failure, err, to...), false
	}
	outcome = replied(at, reply, to...)
	return outcome, at != atSender && reply.Code != 421
}
