package message

import (
	"strings"
	"unicode"
	"unicode/utf8"
)

// IsValidText reports whether s is UTF-8 without U+0000. PostgreSQL rejects all other text, even as
// the argument of a query.
func IsValidText(s string) bool { return utf8.ValidString(s) && !strings.Contains(s, "\x00") }

// HasControlChars reports whether a name has a character that breaks its line or changes how the
// text around it is shown: a C0 or C1 control, a line or paragraph separator, or an override of the
// writing direction. The spaces, joiners and direction marks that scripts need do not count.
func HasControlChars(name string) bool {
	const leftToRightOverride, rightToLeftOverride = '\u202d', '\u202e'
	return strings.ContainsFunc(name, func(r rune) bool {
		return unicode.In(r, unicode.Cc, unicode.Zl, unicode.Zp) ||
			r == leftToRightOverride || r == rightToLeftOverride
	})
}
