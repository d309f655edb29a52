package gateway

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/sink"
)

// Rule assigns an outcome to some of a provider's responses. A rule has at least one of three
// conditions: on the HTTP status, on a JSON value in the body, and on the body's text. A response
// matches if it meets all of the rule's conditions.
type Rule struct {
	// Status is an HTTP status code such as "400", or a class of status codes such as "4xx".
	Status string `yaml:"status"`
	// Pointer is a JSON pointer (RFC 6901) to a string, number or boolean in the response body. The
	// rule matches only if that value is listed in Values. Values are compared as text, so "0"
	// matches both 0 and "0". A segment "*" stands for every element of an array, and all elements
	// must then match.
	Pointer string   `yaml:"pointer"`
	Values  []string `yaml:"values"`
	// Contains is a text that must occur in the response body, byte for byte. It is omitted from
	// the configuration history if empty, because release 0.8.0 rejects the key.
	Contains string `yaml:"contains,omitempty"`
	// Outcome is the name of an entry in ruleOutcomes.
	Outcome string `yaml:"outcome"`
}

// ruleOutcome is a value of Rule.Outcome, with the classification that the value stands for.
type ruleOutcome struct {
	name           string
	classification sink.Classification
}

const (
	outcomeSent      = "sent"
	outcomeQueueFull = "queue_full"
)

var ruleOutcomes = []ruleOutcome{
	{outcomeSent, messageAccepted},
	{"failed", recipientUnreachable},
	{"failed_sender", senderRejected},
	{"failed_route", routeRejected},
	{"failed_content", contentRejected},
	{"opted_out", recipientOptedOut},
	{"suppress", recipientToSuppress},
	{"bounce", recipientGone},
	{"unregistered", deviceUnregistered},
	{"retry", providerProcessingFailure},
	{"throttled_recipient", recipientRateLimited},
	{"throttled_provider", providerRateLimited},
	{outcomeQueueFull, queueFull},
	{"queue_expired", expiredInQueue},
	{"unauthorized", authFailure},
	{"unknown", ambiguousResponse},
}

// classification returns the classification that the rule's outcome stands for. ok is false if the
// outcome is invalid.
func (rule *Rule) classification() (_ sink.Classification, ok bool) {
	for _, outcome := range ruleOutcomes {
		if outcome.name == rule.Outcome {
			return outcome.classification, true
		}
	}
	return sink.Classification{}, false
}

func (rule *Rule) matchesStatus(status int) bool {
	return strings.HasPrefix(strconv.Itoa(status), strings.TrimSuffix(rule.Status, "xx"))
}

// inspectsBodyForStatus reports whether the rule looks at the body of a response with the given
// status.
func (rule *Rule) inspectsBodyForStatus(status int) bool {
	return (rule.Pointer != "" || rule.Contains != "") && rule.matchesStatus(status)
}

func (rule *Rule) matches(r response) bool {
	return rule.matchesStatus(r.status) && rule.matchesText(r.body) && rule.matchesValues(r.body)
}

func (rule *Rule) matchesText(body []byte) bool {
	return bytes.Contains(body, []byte(rule.Contains))
}

func (rule *Rule) matchesValues(body []byte) bool {
	if rule.Pointer == "" {
		return true
	}
	listed, unlisted := rule.countMatchingBodyValues(body)
	return listed > 0 && unlisted == 0
}

// countMatchingBodyValues returns how many of the values at the rule's pointer are in rule.Values,
// and how many are not.
func (rule *Rule) countMatchingBodyValues(body []byte) (listed, unlisted int) {
	for _, value := range jsonValuesAt(body, rule.Pointer) {
		if slices.Contains(rule.Values, value) {
			listed++
		} else {
			unlisted++
		}
	}
	return listed, unlisted
}

var statusPattern = regexp.MustCompile(`^[2-5](\d\d|xx)$`)

// describeViolation describes what is wrong with the rule. It returns "" if the rule is valid.
func (rule *Rule) describeViolation() string {
	_, hasValidOutcome := rule.classification()
	switch {
	case rule.Status == "" && rule.Pointer == "" && rule.Contains == "":
		return "has no condition; set status, contains, or pointer and values"
	case rule.Status != "" && !statusPattern.MatchString(rule.Status):
		return "has an invalid status; write a code from 200 to 599, or a class such as 4xx"
	case !jsontext.Pointer(rule.Pointer).IsValid():
		return "has a pointer that is not a JSON pointer; for example, write /error/code"
	case (rule.Pointer == "") != (len(rule.Values) == 0):
		return "needs both pointer and values, or neither"
	case slices.Contains(rule.Values, ""):
		return "has an empty value; list the strings, numbers or booleans to match"
	case !hasValidOutcome:
		var names []string
		for _, outcome := range ruleOutcomes {
			names = append(names, outcome.name)
		}
		return fmt.Sprintf("has the outcome %q; use one of %s",
			rule.Outcome, strings.Join(names, ", "))
	}
	return ""
}
