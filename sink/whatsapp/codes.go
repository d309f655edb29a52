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
	refused      = sink.Classification{Outcome: sink.OutcomeRejected}
	unclear      = sink.Classification{Outcome: sink.OutcomeUnclassified} // the fault is the message's, or one of all our calls
	later        = sink.Classification{Outcome: sink.OutcomeRetryLater}
	away         = sink.Classification{Outcome: sink.OutcomeRetryLater, BreakerResult: breaker.Failure} // WhatsApp itself could not be asked
	throttled    = sink.Classification{Outcome: sink.OutcomeThrottled}
	throttlePair = sink.Classification{Outcome: sink.OutcomeThrottled, RecipientOnly: true}
	stopped      = sink.Classification{Outcome: sink.OutcomeChannelStopped} // the fault is that of the number or the token, whatever the message is
)

// after is for a state that passes after about that time.
func after(wait time.Duration) sink.Classification {
	return sink.Classification{Outcome: sink.OutcomeRetryLater, RetryAfter: wait}
}

const (
	auth      = "channel_auth"
	limited   = "channel_restricted"
	billing   = "channel_billing"
	down      = "channel_unavailable"
	paced     = "channel_rate_limited"
	badBody   = "invalid_content"
	template  = "template_error"
	unreached = "recipient_unreachable"
)

const (
	noCode   = -1     // stands for an answer that is no error of the Graph API, such as a proxy's HTML; 0 is a real code
	tooOften = 131056 // too many messages to one recipient
	unpaired = 33     // the subcode of 100 for a wrong phone number id
)

// row says what an answer means: an error with that code, or one described in words.
func row(said string, a sink.Classification) sink.ResponseRule {
	return sink.ResponseRule{Response: said, Classification: a}
}

// rows are Meta's codes (Cloud API, "Error codes"), ascending.
var rows = []sink.ResponseRule{
	row("0", stopped.WithReason(auth, "The WhatsApp account could not be authenticated.")),
	row("1", unclear.WithReason(down, "WhatsApp could not handle the request.")),
	row("2", later.WithReason(down, "WhatsApp is down or overloaded.")),
	row("3", unclear.WithReason(auth, "The WhatsApp account lacks a permission.")),
	row("4", throttled.WithReason(paced, "The app's call limit at WhatsApp is reached.")),
	row("10", unclear.WithReason(auth, "The WhatsApp account lacks a permission.")),
	row("33", stopped.WithReason(auth, "The sending number was deleted.")),
	row("100", unclear.WithReason(badBody, "WhatsApp refused a parameter of the message.")),
	row("190", stopped.WithReason(auth, "The access token for WhatsApp is no longer valid.")),
	row("368", unclear.WithReason(limited, "The WhatsApp account is blocked for a violation of policy.")),
	row("80007", throttled.WithReason(paced, "The WhatsApp account's limit is reached.")),
	row("130403", refused.WithReason("blocked", "The recipient is blocked by the business.")),
	row("130429", throttled.WithReason(paced, "The sending number's throughput is reached.")),
	row("130472", refused.WithReason(unreached, "The recipient is part of an experiment of WhatsApp's and gets no such messages.")),
	row("130497", refused.WithReason("blocked", "The account may not send to the recipient's country.")),
	row("131000", later.WithReason(down, "WhatsApp had an unknown error.")),
	row("131005", unclear.WithReason(auth, "The WhatsApp account lacks a permission.")),
	row("131008", refused.WithReason(badBody, "A parameter of the message is missing.")),
	row("131009", refused.WithReason(badBody, "A parameter of the message is not valid.")),
	row("131016", later.WithReason(down, "WhatsApp is not available.")),
	row("131021", refused.WithReason("invalid_recipient", "The recipient is the sending number itself.")),
	row("131026", refused.WithReason(unreached, "WhatsApp could not deliver to this number.")),
	row("131031", unclear.WithReason(limited, "The WhatsApp account is locked.")),
	row("131037", unclear.WithReason(limited, "The sending number's display name is not approved.")),
	row("131042", unclear.WithReason(billing, "The WhatsApp account has a payment problem.")),
	row("131045", stopped.WithReason(auth, "The sending number is not registered.")),
	row("131047", refused.WithReason("window_closed", "The recipient last wrote more than 24 hours ago: only a template may be sent.")),
	row("131048", unclear.WithReason(limited, "The sending number is restricted for messages marked as spam.")),
	row("131049", refused.WithReason(unreached, "WhatsApp held the message back so that the recipient gets fewer of the kind.")),
	row("131050", refused.WithReason("opted_out", "The recipient no longer wants messages of this business.")),
	row("131051", refused.WithReason(badBody, "The type of message is not supported.")),
	row("131052", refused.WithReason(badBody, "WhatsApp could not fetch the media.")),
	row("131053", refused.WithReason(badBody, "WhatsApp could not take the media.")),
	row("131056", throttlePair.WithReason("recipient_rate_limited", "Too many messages to this recipient in a short time.")),
	row("131057", after(time.Minute).WithReason(down, "The WhatsApp account is under maintenance.")),
	row("131063", refused.WithReason(template, "Marketing templates are switched off for this account.")),
	row("131064", unclear.WithReason(limited, "The account is limited for a template of the wrong category.")),
	row("132000", refused.WithReason(template, "The number of parameters is not the template's.")),
	row("132001", refused.WithReason(template, "The template does not exist in this language, or is not approved.")),
	row("132005", refused.WithReason(template, "The filled-in template is too long.")),
	row("132007", refused.WithReason(template, "The template breaks a policy of WhatsApp's.")),
	row("132012", refused.WithReason(template, "A parameter's format is not the template's.")),
	row("132015", after(time.Hour).WithReason(template, "The template is paused for low quality.")),
	row("132016", refused.WithReason(template, "The template is switched off for low quality.")),
	row("132018", refused.WithReason(template, "A parameter of the template is not valid.")),
	row("132068", refused.WithReason(template, "The flow is blocked.")),
	row("132069", after(time.Hour).WithReason(template, "The flow is throttled.")),
	row("133004", later.WithReason(down, "WhatsApp's server is not available for the moment.")),
	row("133006", stopped.WithReason(auth, "The sending number must be verified.")),
	row("133010", stopped.WithReason(auth, "The sending number is not registered.")),
	row("133016", throttled.WithReason(paced, "The sending number was registered too often.")),
	row("134011", unclear.WithReason(billing, "The terms of WhatsApp's payments are not accepted.")),
	row("134101", after(2*time.Minute).WithReason(template, "The template is still being synced.")),
	row("135000", unclear.WithReason(badBody, "WhatsApp found a parameter of the message wrong.")),
}

var byCode = func() map[string]sink.Classification {
	m := make(map[string]sink.Classification, len(rows))
	for _, r := range rows {
		m[r.Response] = r.Classification
	}
	return m
}()

// Answers without a code that we know. Only for these does the HTTP status count.
var (
	wrongNumber = row("100 with subcode 33", stopped.WithReason(auth,
		"The sending number's id is wrong, or the token gives no access to it."))
	noPermission = row("200 to 299", unclear.WithReason(auth, "The WhatsApp account lacks a permission."))
	tooMany      = row("HTTP 429", throttled.WithReason(paced, "WhatsApp asks for fewer messages."))
	notWell      = row("HTTP 5xx with an unknown code, or is_transient", later.WithReason(down, "WhatsApp is not available."))
	notUs        = row("HTTP 401", stopped.WithReason(auth, "WhatsApp refused the account."))
	notMeta      = row("HTTP 2xx, 3xx, 5xx without an answer of the API", away.WithReason(down,
		"WhatsApp's address answered with something else."))
	anyOther    = row("any other", unclear.WithReason(badBody, "WhatsApp refused the message."))
	unconnected = row("no connection", sink.Classification{Outcome: sink.OutcomeRetryLater, BreakerResult: breaker.Failure, ProviderWide: true}.
			WithReason(down, "WhatsApp could not be reached."))
	noAnswer = row("connection lost or no answer in time",
		sink.Classification{Outcome: sink.OutcomeUnknown, BreakerResult: breaker.Failure}.WithReason(down, "WhatsApp did not answer."))
)

var others = []sink.ResponseRule{wrongNumber, noPermission, tooMany, notWell, notUs, notMeta, anyOther, unconnected, noAnswer}

// Answers returns what each code and each other kind of answer means.
func Answers() []sink.ResponseRule { return slices.Concat(rows, others) }

func lookUp(status, code, subcode int, isTransient bool) sink.Classification {
	known, ok := byCode[strconv.Itoa(code)]
	switch {
	case code == 100 && subcode == unpaired:
		return wrongNumber.Classification
	case ok:
		return known
	case code >= 200 && code <= 299:
		return noPermission.Classification
	case status == http.StatusTooManyRequests:
		return tooMany.Classification
	case code == noCode && (status < 400 || status >= 500):
		return notMeta.Classification
	case isTransient, status >= 500:
		return notWell.Classification
	case status == http.StatusUnauthorized:
		return notUs.Classification
	}
	return anyOther.Classification
}
