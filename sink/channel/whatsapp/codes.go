package whatsapp

import (
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"time"

	"forebay/raftstate/breaker"
	"forebay/sink"
)

// Base classifications of Graph API errors.
var (
	permanentFailure = sink.Classification{Outcome: sink.OutcomePermanentFailure}
	// An unclassified error may be caused by this message or may affect every request.
	unclassifiedFailure = sink.Classification{Outcome: sink.OutcomeUnclassifiedFailure}
	temporaryFailure    = sink.Classification{Outcome: sink.OutcomeTemporaryFailure}
	throttled           = sink.Classification{Outcome: sink.OutcomeThrottled}
	recipientThrottled  = sink.Classification{Outcome: sink.OutcomeThrottled, AffectsRecipientOnly: true}
	// channelStopFailure means that no message can be sent, because the sending phone number or the
	// access token is unusable.
	channelStopFailure = sink.Classification{Outcome: sink.OutcomeChannelStopped}
)

// temporaryFailureWithDelay classifies a response as a temporary failure. wait is roughly how long
// the failure usually lasts.
func temporaryFailureWithDelay(wait time.Duration) sink.Classification {
	return sink.Classification{Outcome: sink.OutcomeTemporaryFailure, RetryAfter: wait}
}

const (
	codeAuthFailed           = "channel_auth"
	codeChannelRestricted    = "channel_restricted"
	codeBillingProblem       = "channel_billing"
	codeUnavailable          = "channel_unavailable"
	codeOutcomeUnknown       = "outcome_unknown"
	codeRateLimited          = "channel_rate_limited"
	codeInvalidContent       = "invalid_content"
	codeTemplateError        = "template_error"
	codeRecipientUnreachable = "recipient_unreachable"
)

const (
	// graphCodeNone marks a response that is not a Graph API error, such as a proxy's HTML page. It
	// is not 0, because 0 is a real error code.
	graphCodeNone               = -1
	graphCodeInvalidToken       = 190
	graphCodeMediaError         = 131053
	graphCodeRecipientRateLimit = 131056 // too many messages to one recipient
	graphCodeTemplatePaused     = 132015
	graphSubcodeUnknownNumber   = 33 // subcode of error 100 for an invalid phone number ID
)

// newRule returns a row of the table that classifies WhatsApp responses. The argument response is
// either a Graph API error code or a textual description of the response.
func newRule(response string, c sink.Classification) sink.ResponseRule {
	return sink.ResponseRule{Response: response, Classification: c}
}

// graphCodeRules classifies Meta's error codes (Cloud API, "Error codes"). The rules are sorted by
// ascending code.
var graphCodeRules = []sink.ResponseRule{
	newRule("0", channelStopFailure.WithReason(codeAuthFailed, "The WhatsApp account could not be authenticated.")),
	newRule("1", unclassifiedFailure.WithReason(codeUnavailable, "WhatsApp could not handle the request.")),
	newRule("2", temporaryFailure.WithReason(codeUnavailable, "WhatsApp is down or overloaded.")),
	newRule("3", unclassifiedFailure.WithReason(codeAuthFailed, "The WhatsApp account lacks a required permission.")),
	newRule("4", throttled.WithReason(codeRateLimited, "The app has reached WhatsApp's API rate limit.")),
	newRule("10", unclassifiedFailure.WithReason(codeAuthFailed, "The WhatsApp account lacks a required permission.")),
	newRule("33", channelStopFailure.WithReason(codeAuthFailed, "The sending number was deleted.")),
	newRule("100", unclassifiedFailure.WithReason(codeInvalidContent, "WhatsApp rejected a message parameter.")),
	newRule("190", channelStopFailure.WithReason(codeAuthFailed, "The WhatsApp access token is no longer valid.")),
	newRule("368", unclassifiedFailure.WithReason(codeChannelRestricted,
		"The WhatsApp account is blocked for a policy violation.")),
	newRule("80007", throttled.WithReason(codeRateLimited, "The WhatsApp account has reached its rate limit.")),
	newRule("130403", permanentFailure.WithReason("blocked", "The recipient is blocked by the business.")),
	newRule("130429", throttled.WithReason(codeRateLimited, "The sending number has reached its throughput limit.")),
	newRule("130472", permanentFailure.WithReason(codeRecipientUnreachable,
		"The recipient is part of a WhatsApp experiment and does not receive such messages.")),
	newRule("130497", permanentFailure.WithReason(codeChannelRestricted, sink.NoRouteText)),
	newRule("131000", temporaryFailure.WithReason(codeUnavailable, "WhatsApp reported an unknown error.")),
	newRule("131005",
		unclassifiedFailure.WithReason(codeAuthFailed, "The WhatsApp account lacks a required permission.")),
	newRule("131008", permanentFailure.WithReason(codeInvalidContent, "A required message parameter is missing.")),
	newRule("131009", permanentFailure.WithReason(codeInvalidContent, "A message parameter is invalid.")),
	newRule("131016", temporaryFailure.WithReason(codeUnavailable, "WhatsApp is unavailable.")),
	newRule("131021",
		permanentFailure.WithReason(codeRecipientUnreachable, "The recipient is the sending number itself.")),
	newRule("131026",
		permanentFailure.WithReason(codeRecipientUnreachable, "WhatsApp could not deliver to this number.")),
	newRule("131031", unclassifiedFailure.WithReason(codeChannelRestricted, "The WhatsApp account is locked.")),
	newRule("131037", unclassifiedFailure.WithReason(codeChannelRestricted,
		"The sending number's display name is not approved.")),
	newRule("131042",
		unclassifiedFailure.WithReason(codeBillingProblem, "The WhatsApp account has a payment problem.")),
	newRule("131045", channelStopFailure.WithReason(codeAuthFailed, "The sending number is not registered.")),
	newRule("131047", permanentFailure.WithReason("window_closed",
		"The recipient has not messaged the sending number in the last 24 hours, so only a template can be sent.")),
	newRule("131048", unclassifiedFailure.WithReason(codeChannelRestricted,
		"The sending number is restricted because its messages were reported as spam.")),
	newRule("131049", permanentFailure.WithReason(codeRecipientUnreachable,
		"WhatsApp withheld the message to limit how many such messages the recipient gets.")),
	newRule("131050",
		permanentFailure.WithReason("opted_out", "The recipient has opted out of messages from this business.")),
	newRule("131051", permanentFailure.WithReason(codeInvalidContent, "The message type is not supported.")),
	newRule("131052", permanentFailure.WithReason(codeInvalidContent, "WhatsApp could not download the media.")),
	newRule("131053", permanentFailure.WithReason(codeInvalidContent, "WhatsApp could not process the media.")),
	newRule("131056", recipientThrottled.WithReason("recipient_rate_limited",
		"Too many messages were sent to this recipient in a short time.")),
	newRule("131057", temporaryFailureWithDelay(time.Minute).WithReason(codeUnavailable,
		"The WhatsApp account is under maintenance.")),
	newRule("131062", permanentFailure.WithReason(codeInvalidContent,
		"This message, such as an authentication template, needs a phone number instead of a user ID.")),
	newRule("131063", permanentFailure.WithReason(codeTemplateError,
		"Marketing templates are disabled for the WhatsApp Business account.")),
	newRule("131064", unclassifiedFailure.WithReason(codeChannelRestricted,
		"The WhatsApp Business account is restricted because a template has the wrong category.")),
	newRule("132000",
		permanentFailure.WithReason(codeTemplateError, "The number of parameters does not match the template.")),
	newRule("132001", permanentFailure.WithReason(codeTemplateError,
		"The template does not exist in this language, or is not approved.")),
	newRule("132005", permanentFailure.WithReason(codeTemplateError, "The rendered template is too long.")),
	newRule("132007", permanentFailure.WithReason(codeTemplateError, "The template violates a WhatsApp policy.")),
	newRule("132012",
		permanentFailure.WithReason(codeTemplateError, "A parameter's format does not match the template.")),
	newRule("132015", temporaryFailureWithDelay(time.Hour).WithReason(codeTemplateError,
		"The template is paused because of its low quality rating.")),
	newRule("132016", permanentFailure.WithReason(codeTemplateError,
		"The template is disabled because of its low quality rating.")),
	newRule("132018", permanentFailure.WithReason(codeTemplateError, "A template parameter is invalid.")),
	newRule("132068", permanentFailure.WithReason(codeTemplateError, "The WhatsApp Flow is blocked.")),
	newRule("132069",
		temporaryFailureWithDelay(time.Hour).WithReason(codeTemplateError, "The WhatsApp Flow is throttled.")),
	newRule("133004", temporaryFailure.WithReason(codeUnavailable, "WhatsApp's server is temporarily unavailable.")),
	newRule("133006", channelStopFailure.WithReason(codeAuthFailed, "The sending number must be verified.")),
	newRule("133010", channelStopFailure.WithReason(codeAuthFailed, "The sending number is not registered.")),
	newRule("133016",
		throttled.WithReason(codeRateLimited, "There were too many attempts to register the sending number.")),
	newRule("134011", unclassifiedFailure.WithReason(codeBillingProblem,
		"The WhatsApp Payments terms of service have not been accepted.")),
	newRule("134101", temporaryFailureWithDelay(2*time.Minute).WithReason(codeTemplateError,
		"The template is still being synced.")),
	newRule("135000", unclassifiedFailure.WithReason(codeInvalidContent,
		"WhatsApp reported an unspecified error in the message parameters.")),
}

var classificationByCode = func() map[string]sink.Classification {
	m := make(map[string]sink.Classification, len(graphCodeRules))
	for _, r := range graphCodeRules {
		m[r.Response] = r.Classification
	}
	return m
}()

// These rules apply to the responses that graphCodeRules does not cover. Unlike the rules in
// graphCodeRules, they may depend on the response's HTTP status.
var (
	ruleWrongPhoneNumberID = newRule("100 with subcode 33", channelStopFailure.WithReason(codeAuthFailed,
		"The phone number ID is wrong, or the access token is not authorized for it."))
	// The trouble lies with one file's server, and says nothing about other messages.
	ruleDownloadFailed = newRule("131053 whose details name HTTP 408, 429 or 5xx",
		sink.Classification{Outcome: sink.OutcomeTemporaryFailure, AffectsRecipientOnly: true}.
			WithReason("attachment_unavailable", "WhatsApp could not download the media for now."))
	ruleNoPermission = newRule("200 to 299", unclassifiedFailure.WithReason(codeAuthFailed,
		"The WhatsApp account lacks a required permission."))
	ruleTooManyRequests = newRule("HTTP 429",
		throttled.WithReason(codeRateLimited, "WhatsApp is rate limiting requests."))
	ruleTransientError = newRule("HTTP 4xx with an unknown code and `is_transient: true`",
		temporaryFailure.WithReason(codeUnavailable, "WhatsApp is unavailable."))
	ruleUnauthorized = newRule("HTTP 401",
		channelStopFailure.WithReason(codeAuthFailed, "WhatsApp rejected the configured access token."))
	ruleServerError = newRule("HTTP 5xx with an unknown code",
		sink.Classification{Outcome: sink.OutcomeUnknown}.WithReason(codeOutcomeUnknown,
			"WhatsApp reported a server error and may have sent the message."))
	// A proxy may respond with an error page after it has forwarded the request to the API.
	ruleNonAPIResponse = newRule("HTTP 3xx or 5xx without a Graph API response body",
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.OutcomeFailure}.
			WithReason(codeOutcomeUnknown,
				"The response did not come from WhatsApp's API. WhatsApp may still have sent the message."))
	ruleOtherResponse = newRule("any other response",
		unclassifiedFailure.WithReason(codeInvalidContent, "WhatsApp rejected the message."))
	ruleNoConnection = newRule("no connection", sink.Classification{
		Outcome:        sink.OutcomeTemporaryFailure,
		BreakerResult:  breaker.OutcomeFailure,
		IsProviderWide: true,
	}.WithReason(codeUnavailable, "WhatsApp could not be reached."))
	ruleNoResponse = newRule("connection lost or response timed out",
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.OutcomeFailure}.
			WithReason(codeUnavailable, "WhatsApp did not respond."))
)

var rulesForUnlistedResponses = []sink.ResponseRule{
	ruleWrongPhoneNumberID, ruleDownloadFailed, ruleNoPermission, ruleTooManyRequests,
	ruleTransientError, ruleUnauthorized, ruleServerError, ruleNonAPIResponse, ruleOtherResponse,
	ruleNoConnection, ruleNoResponse,
}

// ResponseRules returns the table that maps Graph API error codes and other responses to attempt
// outcomes.
func ResponseRules() []sink.ResponseRule {
	return slices.Concat(graphCodeRules, rulesForUnlistedResponses)
}

var temporaryStatusPattern = regexp.MustCompile(`(?i)\b(http|code|status)[ :=]+(408|429|5\d\d)\b`)

// isTemporaryDownloadError reports whether Meta may yet get a message's file. An unusable file has
// the same code as a download that its server or Meta's own proxy has refused for the moment.
func isTemporaryDownloadError(code int, details string) bool {
	return code == graphCodeMediaError && temporaryStatusPattern.MatchString(details)
}

func classifyError(status, code, subcode int, isTransient bool) sink.Classification {
	knownClassification, ok := classificationByCode[strconv.Itoa(code)]
	switch {
	case code == 100 && subcode == graphSubcodeUnknownNumber:
		return ruleWrongPhoneNumberID.Classification
	case ok:
		return knownClassification
	case code >= 200 && code <= 299:
		return ruleNoPermission.Classification
	case status == http.StatusTooManyRequests:
		return ruleTooManyRequests.Classification
	case code == graphCodeNone && (status < 400 || status >= 500):
		return ruleNonAPIResponse.Classification
	case status >= 500:
		return ruleServerError.Classification
	case isTransient:
		return ruleTransientError.Classification
	case status == http.StatusUnauthorized:
		return ruleUnauthorized.Classification
	}
	return ruleOtherResponse.Classification
}
