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
	stageConnect   = "connection" // greeting, EHLO, STARTTLS and login
	stageMailFrom  = "MAIL"
	stageRcptTo    = "RCPT"
	stageData      = "DATA"
	stageEndOfData = "end" // the whole mail went out
)

type replyRule struct {
	stage    string      // the step at which it counts; empty means at each
	codes    string      // codes (550, 5xx) and enhanced codes (5.1.1, 5.6.x); x stands for any digit or number
	keywords keywordList // the text must have one of them; nil means any text will do
	sink.Classification
}

type keywordList []string // what relays say where their codes leave it open; looked for where no address is

// These are the words of the large providers and the usual relays.
var (
	recipientKeywords = keywordList{"greylist", "graylist", "grey-list", "receiving mail", "mailbox full", "mailbox is full",
		"mailbox size", "over quota", "too many errors", "invalid recipients"}
	connectionLimitKeywords = keywordList{"connection", "thread limit", "concurrent", "sessions", "login attempts"}
	// Microsoft 365 reports its limit of three connections only when a mail is submitted:
	// https://learn.microsoft.com/exchange/troubleshoot/send-emails/smtp-submission-improvements
	concurrencyKeywords = keywordList{"concurrent", "sender thread limit"}
	rateLimitKeywords   = keywordList{" rate", "ratelimit", "overlimit", "throttl", "too many", "too much", "too fast", "too frequent",
		"too quickly", "limit", "exceed", "volume", "slow down", "server busy", "quota"}
)

const (
	codeUnavailable          = "channel_unavailable"
	codeAuth                 = "channel_auth"
	codeRateLimited          = "channel_rate_limited"
	codeRecipientUnreachable = "recipient_unreachable"
)

var (
	rejected            = sink.Classification{Outcome: sink.OutcomePermanentFailure}
	unclassified        = sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure}
	retryLater          = sink.Classification{Outcome: sink.OutcomeTemporaryFailure}
	channelStopped      = sink.Classification{Outcome: sink.OutcomeChannelStopped}
	retryRecipientLater = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, RecipientOnly: true}            // it says nothing about other mails
	relayUnavailable    = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Failure} // the relay itself

	rateLimited       = sink.Classification{Outcome: sink.OutcomeThrottled}.WithReason(codeRateLimited, "The mail relay asks for fewer mails.")
	connectionLimited = sink.Classification{Outcome: sink.OutcomeThrottled, LimitsConcurrency: true}.WithReason(codeRateLimited, "The mail relay takes fewer connections.")
	mailboxFull       = retryRecipientLater.WithReason(codeRecipientUnreachable, "The recipient's mailbox cannot take mail now.")
	greylisted        = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, RecipientOnly: true, RetryAfter: time.Minute}. // most relays that greylist want five minutes
				WithReason("recipient_rate_limited", "The mail relay asks to come back later.")
)

// Failures without a reply.
var (
	ruleNoConnection  = replyRule{stageConnect, "no connection", nil, relayUnavailable.WithReason(codeUnavailable, "The mail relay could not be reached.")}
	ruleMisconfigured = replyRule{stageConnect, "certificate not trusted, STARTTLS or login not offered", nil,
		channelStopped.WithReason(codeAuth, "The mail relay and the appliance are not set up for each other.")}
	ruleNoReply      = replyRule{"", "connection lost", nil, relayUnavailable.WithReason(codeUnavailable, "The connection to the mail relay was lost.")}
	ruleNoFinalReply = replyRule{stageData, "connection lost after the whole mail was sent", nil,
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure, Code: codeUnavailable,
			Text: "The mail relay did not say whether it took the mail."}}
)

// replyRules are the replies of relays (RFC 5321, 3463, 4954). The first one that matches counts.
// Codes that say what is meant come before any words.
var replyRules = []replyRule{
	ruleNoConnection, ruleMisconfigured,
	{stageConnect, "4xx", connectionLimitKeywords, connectionLimited},
	{stageConnect, "4xx", rateLimitKeywords, rateLimited},
	{stageConnect, "4xx", nil, relayUnavailable.WithReason(codeUnavailable, "The mail relay is not available.")},
	{stageConnect, "5xx", nil, channelStopped.WithReason(codeAuth, "The mail relay refused the appliance or its login.")},

	{"", "5.6.x", nil, rejected.WithReason("invalid_content", "The relay refused the content of the mail.")},
	{stageMailFrom, "5xx", nil, unclassified.WithReason(codeAuth, "The mail relay refused the sender.")},
	{"", "5.1.1 5.1.2 5.1.3 5.1.6 5.1.10", nil, rejected.WithReason("invalid_recipient", "The recipient's address does not exist.")},
	{"", "5.2.1", nil, rejected.WithReason(codeRecipientUnreachable, "The recipient's mailbox is switched off.")},
	{"", "5.2.3 5.3.4", nil, rejected.WithReason("too_large", "The mail is too large for the relay or the recipient.")},
	{"", "53x", nil, unclassified.WithReason(codeAuth, "The mail relay asks for another login or for encryption.")},
	{"", "5.4.5", nil, unclassified.WithReason("channel_restricted", "The quota at the mail relay is used up.")},

	{"", "5.2.2", nil, retryRecipientLater.WithReason(codeRecipientUnreachable, "The recipient's mailbox is full.")},
	{"", "5.3.1 5.3.2 5.5.3", nil, retryLater.WithReason(codeUnavailable, "The mail relay takes no mail now.")},
	{"", "5.7.x", nil, unclassified.WithReason("refused_by_policy", "The mail was refused by a policy of the relay or the recipient.")},
	{stageRcptTo, "5xx", nil, unclassified.WithReason("invalid_recipient", "The relay refused the recipient.")},
	{"", "5xx", nil, unclassified.WithReason("invalid_content", "The relay refused the mail.")},

	{"", "4.1.x", nil, retryLater.WithReason(codeRecipientUnreachable, "The recipient's domain cannot take mail now.")},
	{"", "4.2.0", nil, greylisted},
	{"", "4.2.x", nil, mailboxFull},
	{"", "4.5.3", nil, retryRecipientLater.WithReason("too_large", "The mail has more recipients than the relay takes.")},
	{"", "432", concurrencyKeywords, connectionLimited},
	{stageMailFrom, "4xx", concurrencyKeywords, connectionLimited},
	{"", "432", nil, rateLimited},
	{"", "4xx", recipientKeywords, greylisted},
	{"", "4xx", slices.Concat(rateLimitKeywords, connectionLimitKeywords), rateLimited},
	{"", "421", keywordList{" 4.7."}, rateLimited},
	{"", "4.7.x", nil, greylisted},
	{"", "450", nil, retryLater.WithReason(codeRecipientUnreachable, "The recipient's mailbox cannot take mail now.")},
	{"", "4xx", nil, retryLater.WithReason(codeUnavailable, "The mail relay is not available.")},
	ruleNoReply, ruleNoFinalReply,
}

// ResponseRules returns what each kind of reply means.
func ResponseRules() (rules []sink.ResponseRule) {
	for _, rule := range replyRules {
		description := rule.codes
		switch {
		case rule.stage == stageConnect:
			description += " (on connecting)"
		case rule.stage != "" && rule.codes != ruleNoFinalReply.codes:
			description += " (to " + rule.stage + ")"
		}
		if rule.keywords != nil {
			description += " with “" + strings.Join(rule.keywords, "”, “") + "”"
		}
		rules = append(rules, sink.ResponseRule{Response: description, Classification: rule.classification()})
	}
	return rules
}

// matches reports whether a reply is one of these. text must be in lower case.
func (r *replyRule) matches(stage, code, enhanced, text string) bool {
	hasKeyword := r.keywords == nil || slices.ContainsFunc(r.keywords, func(w string) bool { return strings.Contains(text, w) })
	if r.stage != "" && r.stage != stage || !hasKeyword {
		return false
	}
	for pattern := range strings.FieldsSeq(r.codes) {
		actual := code
		if strings.Contains(pattern, ".") {
			actual = enhanced
		}
		if prefix := strings.TrimRight(pattern, "x"); actual == pattern || prefix != pattern && strings.HasPrefix(actual, prefix) {
			return true
		}
	}
	return false
}

// addressPattern finds what may name a recipient or a domain, which customers choose: in angle brackets,
// with an @, or with a dot before letters.
var addressPattern = regexp.MustCompile(`<[^>]*>|"[^"]*"@\S*|\S*@\S*|\S*\w\.[a-z-]{2,}\S*`)

// normalizeReply returns the words of a reply, in lower case and without any address. to has the recipients.
func normalizeReply(text string, to []string) string {
	text = strings.ToLower(text)
	for _, name := range to {
		text = strings.ReplaceAll(text, strings.ToLower(name), "")
	}
	return " " + addressPattern.ReplaceAllString(text, "")
}

// matchReplyRule returns what a reply means. There is an answer for each code from 400 to 599.
func matchReplyRule(stage, code, enhanced, text string) *replyRule {
	for i := range replyRules {
		if replyRules[i].matches(stage, code, enhanced, text) {
			return &replyRules[i]
		}
	}
	return &ruleNoReply
}

// enhancedCodePattern is the code at the beginning of a reply's text (RFC 3463). Some relays send it
// without having announced it.
var enhancedCodePattern = regexp.MustCompile(`^[45]\.\d{1,3}\.\d{1,3}\b`)

func replyError(stage string, reply *textproto.Error, to ...string) error {
	code, enhanced := strconv.Itoa(reply.Code), enhancedCodePattern.FindString(reply.Msg)
	cause := errors.New(sink.Summarize("the relay answered to "+stage+": "+code+" "+reply.Msg, to...))
	err := matchReplyRule(stage, code, enhanced, normalizeReply(reply.Msg, to)).classification().Err(strings.TrimSpace(code+" "+enhanced), 0, cause)
	return sink.WithResponseExcerpt(err, sink.Excerpt(code+" "+reply.Msg))
}

// classification returns what the answer means. On connecting, no mail was named yet. A connection limit
// applies to the whole relay, whenever the relay reports it.
func (r *replyRule) classification() sink.Classification {
	c := r.Classification
	c.ProviderWide = r.stage == stageConnect || c.LimitsConcurrency
	return c
}

// classifyDialError returns what it means that no connection could be made.
func classifyDialError(ctx context.Context, err error) error {
	if reply, ok := errors.AsType[*textproto.Error](err); ok {
		return replyError(stageConnect, reply)
	}
	if ctx.Err() == nil && !isTransientNetworkError(err) {
		return ruleMisconfigured.classification().Err("", 0, errors.New(sink.Summarize(err.Error())))
	}
	return noReplyError(ctx, ruleNoConnection, err)
}

// isTransientNetworkError reports whether an error may pass by itself. Otherwise the relay and the configuration
// do not fit together.
func isTransientNetworkError(err error) bool {
	var alert *net.OpError // by which one side of TLS refuses the other
	if errors.Is(err, errPlaintextToPublicHost) || errors.As(err, &alert) && (alert.Op == "remote error" || alert.Op == "local error") {
		return false
	}
	var netErr net.Error
	var errno syscall.Errno
	return errors.As(err, &netErr) || errors.As(err, &errno) || errors.Is(err, io.EOF) ||
		errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, net.ErrClosed)
}

// noReplyError returns the error for a failure without a reply.
func noReplyError(ctx context.Context, rule replyRule, err error, to ...string) error {
	cause := errors.New(sink.Summarize(err.Error(), to...))
	return rule.classification().ForNoResponse(ctx, err, "The mail relay did not answer in time.").Err("", 0, cause)
}

// classifySendError returns why a mail was not taken, and whether its connection can be used again.
func classifySendError(ctx context.Context, stage string, err error, to ...string) (sendErr error, reusable bool) {
	rule := ruleNoReply
	if stage == stageEndOfData {
		stage, rule = stageData, ruleNoFinalReply
	}
	reply, ok := errors.AsType[*textproto.Error](err)
	if !ok {
		return noReplyError(ctx, rule, err, to...), false
	}
	sendErr = replyError(stage, reply, to...)
	return sendErr, stage != stageMailFrom && reply.Code != 421
}
