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

// Stages of an SMTP transaction. The same reply can mean different things at different stages.
const (
	stageConnect   = "connection" // covers the server's greeting, EHLO, STARTTLS and AUTH
	stageMailFrom  = "MAIL"
	stageRcptTo    = "RCPT"
	stageData      = "DATA"
	stageEndOfData = "end" // the stage after all of the message data has been sent
)

// replyRule maps a set of SMTP replies to a classification.
type replyRule struct {
	smtpStage string // the stage of the SMTP session to which the rule applies; empty means all stages
	// Space-separated reply codes (550, 5xx) and enhanced status codes (5.1.1, 5.6.x). A trailing x
	// is a wildcard.
	codePatterns string
	keywords     keywordList // the reply text must contain one of these; nil matches any text
	sink.Classification
}

// keywordList holds phrases that disambiguate a reply whose code is not specific enough. They are
// matched against the reply text after addresses have been removed (see normalizeReply).
type keywordList []string

// Keywords for classifying SMTP replies. They come from the replies of the large email providers
// and of common SMTP servers.
var (
	recipientErrorKeywords = keywordList{"greylist", "graylist", "grey-list", "receiving mail", "mailbox full",
		"mailbox is full",
		"mailbox size", "over quota", "too many errors", "invalid recipients"}
	connectionLimitKeywords = keywordList{"connection", "thread limit", "concurrent", "sessions", "login attempts"}
	// Microsoft 365 allows three concurrent connections. It reports an excess connection only when
	// an email is submitted:
	// https://learn.microsoft.com/exchange/troubleshoot/send-emails/smtp-submission-improvements
	concurrencyKeywords = keywordList{"concurrent", "sender thread limit"}
	rateLimitKeywords   = keywordList{" rate", "ratelimit", "overlimit", "throttl", "too many", "too much", "too fast",
		"too frequent",
		"too quickly", "limit", "exceed", "volume", "slow down", "server busy", "quota"}
	// Resend reports its rate limit with 550. Most of rateLimitKeywords would also match the 5xx
	// replies about a size limit or a full mailbox.
	requestRateKeywords = keywordList{"too many requests", "per second"}
	// Resend and Microsoft 365 do not use the code 5.4.5 for the sender's quota.
	sendingQuotaKeywords = keywordList{"sending quota", "submission quota"}
)

const (
	codeUnavailable          = "channel_unavailable"
	codeAuthFailed           = "channel_auth"
	codeRateLimited          = "channel_rate_limited"
	codeRecipientUnreachable = "recipient_unreachable"
)

var (
	permanentFailure    = sink.Classification{Outcome: sink.OutcomePermanentFailure}
	unclassifiedFailure = sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure}
	temporaryFailure    = sink.Classification{Outcome: sink.OutcomeTemporaryFailure}
	channelStopFailure  = sink.Classification{Outcome: sink.OutcomeChannelStopped}
	// temporaryRecipientFailure delays only the message to this recipient. Messages to other
	// recipients are not delayed.
	temporaryRecipientFailure = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, AffectsRecipientOnly: true}
	// relayUnavailable classifies a failure of the SMTP relay itself. Such a failure counts toward
	// tripping the relay's circuit breaker.
	relayUnavailable = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.OutcomeFailure}

	relayRateLimited = sink.Classification{Outcome: sink.OutcomeThrottled}.WithReason(codeRateLimited,
		"The mail relay is rate limiting messages.")
	connectionLimitFailure = sink.Classification{
		Outcome: sink.OutcomeThrottled, IsConcurrencyLimit: true,
	}.WithReason(codeRateLimited, "The mail relay is limiting concurrent connections.")
	sendingQuotaFailure = unclassifiedFailure.WithReason("channel_restricted",
		"The sending quota at the mail relay is exhausted.")
	mailboxFullClassification = temporaryRecipientFailure.WithReason(codeRecipientUnreachable,
		"The recipient's mailbox temporarily cannot accept mail.")
	// greylistingFailure classifies a greylisting reply, and delays the retry by at least a minute.
	// An earlier retry would be pointless, because most greylisting servers keep rejecting the
	// message for five minutes.
	greylistingFailure = sink.Classification{
		Outcome: sink.OutcomeTemporaryFailure, AffectsRecipientOnly: true, RetryAfter: time.Minute,
	}.WithReason("recipient_rate_limited",
		"The mail relay deferred the message and asked for a later retry.")
)

// Rules for failures without an SMTP reply.
var (
	ruleNoConnection = replyRule{stageConnect, "no connection", nil, relayUnavailable.WithReason(codeUnavailable,
		"The mail relay could not be reached.")}
	ruleRelayMisconfigured = replyRule{stageConnect, "certificate not trusted, STARTTLS or login not offered", nil,
		channelStopFailure.WithReason(codeAuthFailed,
			"The TLS or authentication settings do not match what the mail relay supports.")}
	ruleNoReply = replyRule{
		"", "connection lost", nil,
		relayUnavailable.WithReason(codeUnavailable, "The connection to the mail relay was lost."),
	}
	ruleNoFinalReply = replyRule{stageData, "connection lost after the whole message was sent", nil,
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.OutcomeFailure, Code: codeUnavailable,
			Text: "The mail relay did not confirm whether it accepted the message."}}
)

// ruleMailboxGone is the only rule that suppresses the recipient's address. replyError selects this
// rule if the reply's diagnosis proves that the mailbox is gone. The rule's codePatterns are not
// used for matching.
var ruleMailboxGone = replyRule{
	codePatterns: "an enhanced status code, and evidence that the mailbox is gone",
	Classification: permanentFailure.WithReason("invalid_recipient",
		"The recipient's mailbox does not exist or was closed."),
}

// replyRules classifies SMTP replies (RFC 5321, 3463 and 4954). The first matching rule wins. Rules
// for unambiguous codes come before rules that rely on keywords.
var replyRules = []replyRule{
	ruleNoConnection, ruleRelayMisconfigured,
	{stageConnect, "4xx", connectionLimitKeywords, connectionLimitFailure},
	{stageConnect, "4xx", rateLimitKeywords, relayRateLimited},
	{stageConnect, "4xx", nil, relayUnavailable.WithReason(codeUnavailable,
		"The mail relay is unavailable.")},
	{stageConnect, "5xx", requestRateKeywords, relayRateLimited},
	{stageConnect, "5xx", nil, channelStopFailure.WithReason(codeAuthFailed,
		"The mail relay rejected the connection or the credentials.")},

	{"", "5.6.x", nil, permanentFailure.WithReason("invalid_content",
		"The mail relay rejected the message content.")},
	{"", "5xx", requestRateKeywords, relayRateLimited},
	{"", "5xx", sendingQuotaKeywords, sendingQuotaFailure},
	{stageMailFrom, "5xx", nil, unclassifiedFailure.WithReason(codeAuthFailed,
		"The mail relay rejected the sender address.")},
	// Postfix checks the sender only once it has a recipient. RFC 3463, section 3.2, has the codes.
	{"", "5.1.7 5.1.8", nil, unclassifiedFailure.WithReason(codeAuthFailed,
		"The mail relay rejected the sender address.")},
	ruleMailboxGone,
	{"", "5.2.1", nil, permanentFailure.WithReason(codeRecipientUnreachable,
		"The recipient's mailbox is not accepting mail.")},
	{"", "5.2.3 5.3.4", nil, permanentFailure.WithReason("too_large",
		"The message is too large for the mail relay or the recipient.")},
	{"", "53x", nil, unclassifiedFailure.WithReason(codeAuthFailed,
		"The mail relay requires different authentication or encryption.")},
	{"", "5.4.5", nil, sendingQuotaFailure},

	{"", "5.2.2", nil,
		temporaryRecipientFailure.WithReason(codeRecipientUnreachable, "The recipient's mailbox is full.")},
	{"", "5.3.1 5.3.2 5.5.3", nil, temporaryFailure.WithReason(codeUnavailable,
		"The mail relay is temporarily not accepting mail.")},
	{"", "5.7.x", nil, unclassifiedFailure.WithReason("refused_by_policy",
		"The message was rejected by a policy of the mail relay or the recipient.")},
	{stageRcptTo, "5xx", nil, unclassifiedFailure.WithReason("invalid_recipient",
		"The mail relay rejected the recipient.")},
	{"", "5xx", nil, unclassifiedFailure.WithReason("invalid_content",
		"The mail relay rejected the message.")},

	{"", "4.1.7 4.1.8", nil, temporaryFailure.WithReason(codeAuthFailed,
		"The mail relay temporarily rejected the sender address.")},
	{"", "4.1.x", nil, temporaryFailure.WithReason(codeRecipientUnreachable,
		"The recipient's domain temporarily cannot accept mail.")},
	{"", "4.2.0", nil, greylistingFailure},
	{"", "4.2.x", nil, mailboxFullClassification},
	{"", "4.5.3", nil, temporaryRecipientFailure.WithReason("too_large",
		"The message has more recipients than the mail relay allows.")},
	{"", "432", concurrencyKeywords, connectionLimitFailure},
	{stageMailFrom, "4xx", concurrencyKeywords, connectionLimitFailure},
	{"", "432", nil, relayRateLimited},
	{"", "4xx", recipientErrorKeywords, greylistingFailure},
	{"", "4xx", slices.Concat(rateLimitKeywords, connectionLimitKeywords), relayRateLimited},
	{"", "421", keywordList{" 4.7."}, relayRateLimited},
	{"", "4.7.x", nil, greylistingFailure},
	{"", "450", nil, temporaryFailure.WithReason(codeRecipientUnreachable,
		"The recipient's mailbox temporarily cannot accept mail.")},
	{"", "4xx", nil, temporaryFailure.WithReason(codeUnavailable, "The mail relay is unavailable.")},
	ruleNoReply, ruleNoFinalReply,
}

// ResponseRules returns the table that maps SMTP replies to attempt outcomes, in the form that the
// manual shows.
func ResponseRules() (rules []sink.ResponseRule) {
	for _, rule := range replyRules {
		description := rule.codePatterns
		switch {
		case rule.smtpStage == stageConnect:
			description += " (on connecting)"
		case rule.smtpStage != "" && rule.codePatterns != ruleNoFinalReply.codePatterns:
			description += " (in reply to " + rule.smtpStage + ")"
		}
		if rule.keywords != nil {
			description += " with “" + strings.Join(rule.keywords, "”, “") + "”"
		}
		rules = append(rules, sink.ResponseRule{Response: description, Classification: rule.classification()})
	}
	return rules
}

// matches reports whether the rule applies to a reply. The argument text must be lowercase.
func (r *replyRule) matches(stage, code, enhancedCode, text string) bool {
	hasKeyword := r.keywords == nil ||
		slices.ContainsFunc(r.keywords, func(w string) bool { return strings.Contains(text, w) })
	if (r.smtpStage != "" && r.smtpStage != stage) || !hasKeyword {
		return false
	}
	for pattern := range strings.FieldsSeq(r.codePatterns) {
		codeToMatch := code
		if strings.Contains(pattern, ".") {
			codeToMatch = enhancedCode
		}
		prefix := strings.TrimRight(pattern, "x")
		if codeToMatch == pattern || (prefix != pattern && strings.HasPrefix(codeToMatch, prefix)) {
			return true
		}
	}
	return false
}

// addressOrHostPattern matches anything in an SMTP reply that may be an email address or a domain:
// text in angle brackets, words that contain @, and words with a dot followed by letters. A search
// for keywords in a reply must skip these matches. Replies often quote addresses, and an API client
// could put any keyword into an address.
var addressOrHostPattern = regexp.MustCompile(`<[^>]*>|"[^"]*"@\S*|\S*@\S*|\S*\w\.[a-z-]{2,}\S*`)

// submissionQuotaPattern matches Microsoft 365's names for the sender's daily limit and for the
// sender's full mailbox. They look like domains, so normalizeReply turns them into a keyword.
var submissionQuotaPattern = regexp.MustCompile(`storedrv\.submission\.exception:\w*quotaexceeded`)

// normalizeReply returns an SMTP reply's text in lowercase. It removes the given recipient
// addresses, and anything else that looks like an email address.
func normalizeReply(text string, to []string) string {
	text = strings.ToLower(text)
	for _, name := range to {
		text = strings.ReplaceAll(text, strings.ToLower(name), "")
	}
	text = submissionQuotaPattern.ReplaceAllString(text, "submission quota ")
	return " " + addressOrHostPattern.ReplaceAllString(text, "")
}

// matchReplyRule returns the first rule that matches a reply. Every code from 400 to 599 has a
// rule; any other code yields ruleNoReply.
func matchReplyRule(stage, code, enhancedCode, text string) *replyRule {
	for i := range replyRules {
		if replyRules[i].matches(stage, code, enhancedCode, text) {
			return &replyRules[i]
		}
	}
	return &ruleNoReply
}

// connectionScopePattern matches the words with which a reply limits itself to one connection. For
// example, Stalwart replies "452 4.4.5 Maximum number of messages per session exceeded." to DATA.
var connectionScopePattern = regexp.MustCompile(
	`\b(per|this|one|single)( smtp)? (connection|session)\b`)

// concernsConnection reports whether a rejection says that it applies only to its connection.
func concernsConnection(reply *textproto.Error, to []string) bool {
	isRejection := reply.Code >= 400 && reply.Code <= 599
	return isRejection && connectionScopePattern.MatchString(normalizeReply(reply.Msg, to))
}

// enhancedCodePattern matches the enhanced status code at the start of a reply's text (RFC 3463).
// Some relays send such a code without advertising the ENHANCEDSTATUSCODES extension.
var enhancedCodePattern = regexp.MustCompile(`^[45]\.\d{1,3}\.\d{1,3}\b`)

func replyError(stage string, reply *textproto.Error, to ...string) error {
	code, enhancedCode := strconv.Itoa(reply.Code), enhancedCodePattern.FindString(reply.Msg)
	cause := errors.New(sink.SummarizeResponse("the relay replied to "+stage+": "+code+" "+reply.Msg, to...))
	text := normalizeReply(reply.Msg, to)
	rule := matchReplyRule(stage, code, enhancedCode, text)
	// Treat the mailbox as gone, which suppresses the address, only if the reply has an enhanced
	// status code. The reply's text alone is not trusted, because it comes from the relay and not
	// from the recipient's server. A relay that refuses to forward email may report every recipient
	// as unknown.
	d := newDiagnosis("", code+text)
	d.rejectedAfterSMTPData = stage == stageData
	if (stage == stageRcptTo || d.rejectedAfterSMTPData) && enhancedCode != "" && d.provesMailboxIsGone() {
		rule = &ruleMailboxGone
	}
	err := rule.classification().ToError(strings.TrimSpace(code+" "+enhancedCode), 0, cause)
	return sink.WithResponseExcerpt(err, sink.SanitizedExcerpt(code+" "+reply.Msg))
}

// classification returns the rule's classification with IsProviderWide filled in. IsProviderWide is
// true in two cases:
//
//   - The failure happened while connecting. The relay has not been told about any message yet, so
//     no message can be the cause.
//   - The reply is about the relay's connection limit, at any stage of the SMTP session.
func (r *replyRule) classification() sink.Classification {
	c := r.Classification
	c.IsProviderWide = r.smtpStage == stageConnect || c.IsConcurrencyLimit
	return c
}

// classifyDialError returns the delivery error for a failure to connect or authenticate.
func classifyDialError(ctx context.Context, err error) error {
	if reply, ok := errors.AsType[*textproto.Error](err); ok {
		return replyError(stageConnect, reply)
	}
	if ctx.Err() == nil && !isTransientNetworkError(err) {
		return ruleRelayMisconfigured.classification().
			ToErrorWithoutResponse(errors.New(sink.SummarizeResponse(err.Error())))
	}
	return noReplyError(ctx, ruleNoConnection, err)
}

// isTransientNetworkError reports whether err is a network error that may clear up on its own. Any
// other error, such as a TLS alert, means that the email settings do not match what the relay
// requires.
func isTransientNetworkError(err error) bool {
	var tlsAlert *net.OpError // crypto/tls reports a TLS alert as a *net.OpError
	if errors.Is(err, errPlaintextToPublicHost) ||
		(errors.As(err, &tlsAlert) &&
			(tlsAlert.Op == "remote error" || tlsAlert.Op == "local error")) {
		return false
	}
	var netErr net.Error
	var errno syscall.Errno
	return errors.As(err, &netErr) || errors.As(err, &errno) || errors.Is(err, io.EOF) ||
		errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, net.ErrClosed)
}

// noReplyError returns the delivery error for a failure without an SMTP reply. The argument "to"
// lists the recipient addresses, which are redacted from the text of err.
func noReplyError(ctx context.Context, rule replyRule, err error, to ...string) error {
	cause := errors.New(sink.SummarizeResponse(err.Error(), to...))
	return rule.classification().
		AdjustForMissingResponse(ctx, err, "The mail relay did not respond in time.").
		ToErrorWithoutResponse(cause)
}

// classifySendError returns the delivery error for a failed SMTP transaction, and whether the
// connection can be reused.
func classifySendError(ctx context.Context, stage string, err error, to ...string) (sendErr error, connReusable bool) {
	rule := ruleNoReply
	if stage == stageEndOfData {
		stage, rule = stageData, ruleNoFinalReply
	}
	// Only a 4xx or 5xx reply rejects the email. Any other unexpected reply counts as no reply.
	reply, ok := errors.AsType[*textproto.Error](err)
	if !ok || reply.Code < 400 || reply.Code > 599 {
		return noReplyError(ctx, rule, err, to...), false
	}
	sendErr = replyError(stage, reply, to...)
	return sendErr, stage != stageMailFrom && reply.Code != 421
}
