package gateway

import (
	"cmp"
	"regexp"

	"github.com/nyaruka/phonenumbers"

	"forebay/wal/message"
)

// Values of RecipientFormat.Kind, apart from the default, "phone".
const (
	recipientKindEmail = "email"
	recipientKindID    = "id"
)

// RecipientFormat declares what the "to" field of a provider's messages contains.
//
// Each format allows only a single recipient, written in a single notation, although many providers
// would accept a list of recipients or several notations of a phone number. The restriction is
// needed because plans and suppression lists assume that a message has one recipient, and that a
// recipient has one spelling.
type RecipientFormat struct {
	Kind string `yaml:"recipient_format" default:"phone" oneof:"phone email id" change:"live"`
	// Pattern is a regular expression that the whole recipient must also match. It may be empty.
	Pattern string `yaml:"recipient_pattern" change:"live"`
}

// TakesPhoneNumbers reports whether the recipients are phone numbers.
func (f RecipientFormat) TakesPhoneNumbers() bool {
	return f.Kind != recipientKindEmail && f.Kind != recipientKindID
}

// RecipientParser checks recipients against a RecipientFormat. It is safe for concurrent use.
type RecipientParser struct {
	format RecipientFormat
	// pattern is the compiled format.Pattern, and caselessPattern is its case-insensitive form.
	pattern, caselessPattern *regexp.Regexp
}

// NewRecipientParser returns an error if format.Pattern is not a valid regular expression.
func NewRecipientParser(format RecipientFormat) (*RecipientParser, error) {
	anchoredPattern := `^(?:` + cmp.Or(format.Pattern, ".*") + `)$`
	// Also compile the pattern alone. A pattern with unbalanced parentheses, such as "a)(b", would
	// become valid inside the group that anchoredPattern adds.
	_, err := regexp.Compile(format.Pattern)
	pattern, anchoredPatternErr := regexp.Compile(anchoredPattern)
	caselessPattern, caselessErr := regexp.Compile("(?i)" + anchoredPattern)
	if err := cmp.Or(err, anchoredPatternErr, caselessErr); err != nil {
		return nil, err
	}
	return &RecipientParser{format, pattern, caselessPattern}, nil
}

// IsOpaqueID reports whether text is a valid opaque recipient ID for the provider. It returns false
// if the provider does not address recipients by ID. Letter case is ignored, so that the lowercased
// IDs in suppression lists are recognized too.
func (p *RecipientParser) IsOpaqueID(text string) bool {
	return p.format.Kind == recipientKindID && message.CheckRecipientID(text) == "" &&
		p.caselessPattern.MatchString(text)
}

// Parse returns the recipient in the form in which it is stored and sent. If the recipient is
// invalid, violation is a text for the client, such as "must be an email address".
func (p *RecipientParser) Parse(to string) (recipient, violation string) {
	switch p.format.Kind {
	case recipientKindEmail:
		to, _, violation = message.ParseEmail(to)
	case recipientKindID:
		violation = message.CheckRecipientID(to)
	default:
		violation = checkPhoneNumber(to)
	}
	if violation == "" && !p.pattern.MatchString(to) {
		violation = "must match the provider's pattern " + p.format.Pattern
	}
	return to, violation
}

// checkPhoneNumber checks that text is a phone number in E.164 format, with no national prefix
// (such as 0) after the country code. Such a prefix could bypass the suppression list: a provider
// that strips the 0 would deliver a message for +4901511… to the suppressed number +491511….
func checkPhoneNumber(text string) (violation string) {
	if violation := message.CheckPhoneNumber(text); violation != "" {
		return violation
	}
	number, err := phonenumbers.Parse(text, "")
	switch {
	case err != nil || !phonenumbers.IsPossibleNumber(number):
		return "must be a phone number with a country code and a length that exist"
	case phonenumbers.Format(number, phonenumbers.E164) != text:
		return "must not have a national prefix, such as 0, after the country code"
	}
	return ""
}
