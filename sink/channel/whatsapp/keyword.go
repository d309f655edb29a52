package whatsapp

import (
	"regexp"

	"forebay/sink"
)

// builtInKeywords lacks the other stop words of SMS, because a chat uses "Cancel" and "End" for other
// things.
var builtInKeywords = sink.Keywords{Stop: []string{"STOP"}, Start: []string{"START"}}

// MatchKeyword returns the keyword that a person has typed. A button or a list has the business's own
// words, and the application gives them their meaning.
func (s *Settings) MatchKeyword(r *sink.Reply) sink.Keyword {
	if r.Type != "text" {
		return sink.NoKeyword
	}
	return s.Replies.AddTo(builtInKeywords).Match(r.Text)
}

// optionalDigits lists the digits that WhatsApp's ID of a number may have or lack, whatever the
// business has sent to. Each pattern captures what precedes the digit, and what follows it. See
// https://developers.facebook.com/docs/whatsapp/cloud-api/reference/phone-numbers.
var optionalDigits = []struct {
	digit   string
	pattern *regexp.Regexp
}{
	{"9", regexp.MustCompile(`^(\+55\d\d)9?([6-9]\d{7})$`)}, // Brazil; 2 to 5 would start a landline
	{"1", regexp.MustCompile(`^(\+52)1?([2-9]\d{9})$`)},     // Mexico
	{"9", regexp.MustCompile(`^(\+54)9?([1-3]\d{9})$`)},     // Argentina
}

// Spellings returns the recipients that reach the same person on WhatsApp as to does, including to.
func Spellings(to string) []string {
	for _, optional := range optionalDigits {
		if parts := optional.pattern.FindStringSubmatch(to); parts != nil {
			return []string{parts[1] + optional.digit + parts[2], parts[1] + parts[2]}
		}
	}
	return []string{to}
}

// Addresses returns all recipients that reach the reply's sender.
func (r *Reply) Addresses() []string {
	if r.UserID == "" || r.UserID == r.From {
		return Spellings(r.From)
	}
	return append(Spellings(r.From), r.UserID)
}
