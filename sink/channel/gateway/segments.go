package gateway

import (
	"strings"
	"unicode/utf16"
	"unicode/utf8"

	"github.com/nyaruka/phonenumbers"

	"forebay/sink"
	"forebay/wal/message"
)

// TwilioRatesURL is Twilio's article "Understanding Twilio Rate Limits and Message Queues".
const TwilioRatesURL = "https://help.twilio.com/articles/115002943027"

// CountsSegments reports whether the provider's rate is in SMS segments. Twilio accepts requests at
// any rate, and queues the messages until their sender's rate lets the segments leave.
func (s *Settings) CountsSegments() bool { return s.Preset == "twilio" }

var _ sink.RateCoster = (*Channel)(nil)

// maxTwilioCharacters is the length of the longest text that Twilio accepts; see its error 21617.
const maxTwilioCharacters = 1600

// RateCost implements sink.RateCoster.
func (c *Channel) RateCost(m *message.Message) int {
	// A text that Twilio rejects takes none of the sender's time, so it must not hold up others.
	if !c.settings.CountsSegments() || utf8.RuneCountInString(m.Body) > maxTwilioCharacters {
		return 1
	}
	return countSegments(m.Body, c.mayBeTollFree && strings.HasPrefix(m.To, "+1"))
}

// mayBeTollFree reports whether the sender is a toll-free number, or is each account's own. To
// count a segment too many costs a little time, but one too few lets Twilio's queue grow.
func (s *Settings) mayBeTollFree() bool {
	number, err := phonenumbers.Parse(s.From, "")
	return s.From == "" ||
		(err == nil && phonenumbers.GetNumberType(number) == phonenumbers.TOLL_FREE)
}

// countSegments returns how many SMS carry a text. One holds 160 septets of GSM-7, or 70 code units
// of UCS-2 if any character is outside gsmAlphabet. The segments of a longer text each lose room to
// a header (3GPP TS 23.040 §9.2.3.24.1), which is longer from a toll-free number to the US or
// Canada: https://www.twilio.com/docs/glossary/what-sms-character-limit.
func countSegments(text string, isTollFree bool) int {
	single, perSegment, sizeOf := 70, 67, utf16.RuneLen
	if isGSM(text) {
		single, perSegment, sizeOf = 160, 153, countSeptets
	}
	if isTollFree {
		perSegment--
	}

	total, segments, used := 0, 1, 0
	for _, r := range text {
		size := sizeOf(r)
		if used+size > perSegment { // a character is never split
			segments++
			used = 0
		}
		used += size
		total += size
	}
	if total <= single {
		return 1
	}
	return segments
}

// gsmAlphabet holds the characters that an SMS can contain without switching to Unicode: the GSM
// 7-bit default alphabet and its extension table (3GPP TS 23.038 §6.2.1).
const (
	gsmAlphabet = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789" +
		" \n\r!\"#$%&'()*+,-./:;<=>?@_£¤¥§¡¿ÄÅÆÇÉÑÖØÜßàäåæèéìñòöøùüΓΔΘΛΞΠΣΦΨΩ" + gsmExtension
	gsmExtension = "\f[\\]^{|}~€"
)

func isGSM(text string) bool { return strings.Trim(text, gsmAlphabet) == "" }

func countSeptets(r rune) int {
	if strings.ContainsRune(gsmExtension, r) {
		return 2 // an escape comes first
	}
	return 1
}
