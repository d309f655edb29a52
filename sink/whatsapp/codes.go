package whatsapp

import (
	"net/http"
	"slices"
	"strconv"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// The kinds of errors of the Graph API.
var (
	rejected            = sink.Classification{Outcome: sink.OutcomePermanentFailure}
	unclassified        = sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure} // the fault is the message's, or one of all our calls
	retryLater          = sink.Classification{Outcome: sink.OutcomeTemporaryFailure}
	providerUnavailable = sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Failure} // WhatsApp itself could not be asked
	throttled           = sink.Classification{Outcome: sink.OutcomeThrottled}
	recipientThrottled  = sink.Classification{Outcome: sink.OutcomeThrottled, RecipientOnly: true}
	channelStopped      = sink.Classification{Outcome: sink.OutcomeChannelStopped} // the fault is that of the number or the token, whatever the message is
)

// retryAfter is for a state that passes after about that time.
func retryAfter(wait time.Duration) sink.Classification {
	return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, RetryAfter: wait}
}

const (
	codeAuth                 = "channel_auth"
	codeRestricted           = "channel_restricted"
	codeBilling              = "channel_billing"
	codeUnavailable          = "channel_unavailable"
	codeRateLimited          = "channel_rate_limited"
	codeInvalidContent       = "invalid_content"
	codeTemplateError        = "template_error"
	codeRecipientUnreachable = "recipient_unreachable"
)

const (
	graphCodeNone             = -1     // stands for an answer that is no error of the Graph API, such as a proxy's HTML; 0 is a real code
	graphCodePairRateLimit    = 131056 // too many messages to one recipient
	graphSubcodeUnknownNumber = 33     // the subcode of 100 for a wrong phone number id
)

// newRule says what an answer means: an error with that code, or one described in words.
func newRule(response string, c sink.Classification) sink.ResponseRule {
	return sink.ResponseRule{Response: response, Classification: c}
}

// graphCodeRules are Meta's codes (Cloud API, "Error codes"), ascending.
var graphCodeRules = []sink.ResponseRule{
	newRule("0", channelStopped.WithReason(codeAuth, "The WhatsApp account could not be authenticated.")),
	newRule("1", unclassified.WithReason(codeUnavailable, "WhatsApp could not handle the request.")),
	newRule("2", retryLater.WithReason(codeUnavailable, "WhatsApp is down or overloaded.")),
	newRule("3", unclassified.WithReason(codeAuth, "The WhatsApp account lacks a permission.")),
	newRule("4", throttled.WithReason(codeRateLimited, "The app's call limit at WhatsApp is reached.")),
	newRule("10", unclassified.WithReason(codeAuth, "The WhatsApp account lacks a permission.")),
	newRule("33", channelStopped.WithReason(codeAuth, "The sending number was deleted.")),
	newRule("100", unclassified.WithReason(codeInvalidContent, "WhatsApp refused a parameter of the message.")),
	newRule("190", channelStopped.WithReason(codeAuth, "The access token for WhatsApp is no longer valid.")),
	newRule("368", unclassified.WithReason(codeRestricted, "The WhatsApp account is blocked for a violation of policy.")),
	newRule("80007", throttled.WithReason(codeRateLimited, "The WhatsApp account's limit is reached.")),
	newRule("130403", rejected.WithReason("blocked", "The recipient is blocked by the business.")),
	newRule("130429", throttled.WithReason(codeRateLimited, "The sending number's throughput is reached.")),
	newRule("130472", rejected.WithReason(codeRecipientUnreachable, "The recipient is part of an experiment of WhatsApp's and gets no such messages.")),
	newRule("130497", rejected.WithReason("blocked", "The account may not send to the recipient's country.")),
	newRule("131000", retryLater.WithReason(codeUnavailable, "WhatsApp had an unknown error.")),
	newRule("131005", unclassified.WithReason(codeAuth, "The WhatsApp account lacks a permission.")),
	newRule("131008", rejected.WithReason(codeInvalidContent, "A parameter of the message is missing.")),
	newRule("131009", rejected.WithReason(codeInvalidContent, "A parameter of the message is not valid.")),
	newRule("131016", retryLater.WithReason(codeUnavailable, "WhatsApp is not available.")),
	newRule("131021", rejected.WithReason("invalid_recipient", "The recipient is the sending number itself.")),
	newRule("131026", rejected.WithReason(codeRecipientUnreachable, "WhatsApp could not deliver to this number.")),
	newRule("131031", unclassified.WithReason(codeRestricted, "The WhatsApp account is locked.")),
	newRule("131037", unclassified.WithReason(codeRestricted, "The sending number's display name is not approved.")),
	newRule("131042", unclassified.WithReason(codeBilling, "The WhatsApp account has a payment problem.")),
	newRule("131045", channelStopped.WithReason(codeAuth, "The sending number is not registered.")),
	newRule("131047", rejected.WithReason("window_closed", "The recipient last wrote more than 24 hours ago: only a template may be sent.")),
	newRule("131048", unclassified.WithReason(codeRestricted, "The sending number is restricted for messages marked as spam.")),
	newRule("131049", rejected.WithReason(codeRecipientUnreachable, "WhatsApp held the message back so that the recipient gets fewer of the kind.")),
	newRule("131050", rejected.WithReason("opted_out", "The recipient no longer wants messages of this business.")),
	newRule("131051", rejected.WithReason(codeInvalidContent, "The type of message is not supported.")),
	newRule("131052", rejected.WithReason(codeInvalidContent, "WhatsApp could not fetch the media.")),
	newRule("131053", rejected.WithReason(codeInvalidContent, "WhatsApp could not take the media.")),
	newRule("131056", recipientThrottled.WithReason("recipient_rate_limited", "Too many messages to this recipient in a short time.")),
	newRule("131057", retryAfter(time.Minute).WithReason(codeUnavailable, "The WhatsApp account is under maintenance.")),
	newRule("131063", rejected.WithReason(codeTemplateError, "Marketing templates are switched off for this account.")),
	newRule("131064", unclassified.WithReason(codeRestricted, "The account is limited for a template of the wrong category.")),
	newRule("132000", rejected.WithReason(codeTemplateError, "The number of parameters is not the template's.")),
	newRule("132001", rejected.WithReason(codeTemplateError, "The template does not exist in this language, or is not approved.")),
	newRule("132005", rejected.WithReason(codeTemplateError, "The filled-in template is too long.")),
	newRule("132007", rejected.WithReason(codeTemplateError, "The template breaks a policy of WhatsApp's.")),
	newRule("132012", rejected.WithReason(codeTemplateError, "A parameter's format is not the template's.")),
	newRule("132015", retryAfter(time.Hour).WithReason(codeTemplateError, "The template is paused for low quality.")),
	newRule("132016", rejected.WithReason(codeTemplateError, "The template is switched off for low quality.")),
	newRule("132018", rejected.WithReason(codeTemplateError, "A parameter of the template is not valid.")),
	newRule("132068", rejected.WithReason(codeTemplateError, "The flow is blocked.")),
	newRule("132069", retryAfter(time.Hour).WithReason(codeTemplateError, "The flow is throttled.")),
	newRule("133004", retryLater.WithReason(codeUnavailable, "WhatsApp's server is not available for the moment.")),
	newRule("133006", channelStopped.WithReason(codeAuth, "The sending number must be verified.")),
	newRule("133010", channelStopped.WithReason(codeAuth, "The sending number is not registered.")),
	newRule("133016", throttled.WithReason(codeRateLimited, "The sending number was registered too often.")),
	newRule("134011", unclassified.WithReason(codeBilling, "The terms of WhatsApp's payments are not accepted.")),
	newRule("134101", retryAfter(2*time.Minute).WithReason(codeTemplateError, "The template is still being synced.")),
	newRule("135000", unclassified.WithReason(codeInvalidContent, "WhatsApp found a parameter of the message wrong.")),
}

var classificationByCode = func() map[string]sink.Classification {
	m := make(map[string]sink.Classification, len(graphCodeRules))
	for _, r := range graphCodeRules {
		m[r.Response] = r.Classification
	}
	return m
}()

// Answers without a code that we know. Only for these does the HTTP status count.
var (
	ruleWrongNumberID = newRule("100 with subcode 33", channelStopped.WithReason(codeAuth,
		"The sending number's id is wrong, or the token gives no access to it."))
	ruleNoPermission    = newRule("200 to 299", unclassified.WithReason(codeAuth, "The WhatsApp account lacks a permission."))
	ruleTooManyRequests = newRule("HTTP 429", throttled.WithReason(codeRateLimited, "WhatsApp asks for fewer messages."))
	ruleServerError     = newRule("HTTP 5xx with an unknown code, or is_transient", retryLater.WithReason(codeUnavailable, "WhatsApp is not available."))
	ruleUnauthorized    = newRule("HTTP 401", channelStopped.WithReason(codeAuth, "WhatsApp refused the account."))
	ruleNonAPIResponse  = newRule("HTTP 2xx, 3xx, 5xx without an answer of the API", providerUnavailable.WithReason(codeUnavailable,
		"WhatsApp's address answered with something else."))
	ruleDefault      = newRule("any other", unclassified.WithReason(codeInvalidContent, "WhatsApp refused the message."))
	ruleNoConnection = newRule("no connection", sink.Classification{Outcome: sink.OutcomeTemporaryFailure, BreakerResult: breaker.Failure, ProviderWide: true}.
				WithReason(codeUnavailable, "WhatsApp could not be reached."))
	ruleNoResponse = newRule("connection lost or no answer in time",
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure}.WithReason(codeUnavailable, "WhatsApp did not answer."))
)

var fallbackRules = []sink.ResponseRule{ruleWrongNumberID, ruleNoPermission, ruleTooManyRequests, ruleServerError, ruleUnauthorized, ruleNonAPIResponse, ruleDefault, ruleNoConnection, ruleNoResponse}

// ResponseRules returns what each code and each other kind of answer means.
func ResponseRules() []sink.ResponseRule { return slices.Concat(graphCodeRules, fallbackRules) }

func classifyError(status, code, subcode int, isTransient bool) sink.Classification {
	known, ok := classificationByCode[strconv.Itoa(code)]
	switch {
	case code == 100 && subcode == graphSubcodeUnknownNumber:
		return ruleWrongNumberID.Classification
	case ok:
		return known
	case code >= 200 && code <= 299:
		return ruleNoPermission.Classification
	case status == http.StatusTooManyRequests:
		return ruleTooManyRequests.Classification
	case code == graphCodeNone && (status < 400 || status >= 500):
		return ruleNonAPIResponse.Classification
	case isTransient, status >= 500:
		return ruleServerError.Classification
	case status == http.StatusUnauthorized:
		return ruleUnauthorized.Classification
	}
	return ruleDefault.Classification
}
