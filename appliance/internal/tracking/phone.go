package tracking

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/nyaruka/phonenumbers"

	"forebay/wal/message"
)

// writtenNumberPattern matches a phone number with any punctuation. A later "+" is a space from a
// query string; see httpapi.ListByQueryString.
var writtenNumberPattern = regexp.MustCompile(`^[+(]*(\d[\p{Zs}\p{Pd}\p{Cf}()./+]*){7,18}$`)

// normalizePhoneFilter rewrites q.To if it is a phone number as people write it. An international
// number is converted to E.164. A national number does not tell its country, and so becomes a
// search for its digits without the trunk prefix 0, which no index supports.
func normalizePhoneFilter(q *message.Query) (isNational bool) {
	if !writtenNumberPattern.MatchString(q.To) {
		return false
	}
	digits := phonenumbers.NormalizeDigitsOnly(q.To)
	switch {
	case strings.HasPrefix(strings.TrimLeft(q.To, "("), "+"):
		q.To = withoutTrunkPrefix("+" + digits)
	case strings.HasPrefix(digits, "00"):
		q.To = withoutTrunkPrefix("+" + digits[2:])
	case digits == q.To && digits[0] != '0': // may be a recipient ID, such as that of a chat
	case q.Contains == "":
		q.To, q.Contains = "", strings.TrimPrefix(digits, "0")
		return true
	}
	return false
}

// withoutTrunkPrefix removes the 0 of "+49 (0)151…". It keeps a 0 that belongs to the number, as in
// Italy, and does not modernize a number, because WhatsApp still uses some older forms.
func withoutTrunkPrefix(text string) string {
	number, err := phonenumbers.Parse(text, "")
	if err != nil || !strings.HasPrefix(text, fmt.Sprintf("+%d0", number.GetCountryCode())) {
		return text
	}
	return phonenumbers.Format(number, phonenumbers.E164)
}
