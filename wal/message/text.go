package message

import (
	"strings"
	"unicode/utf8"
)

// IsValidText reports whether s is UTF-8 without U+0000. PostgreSQL rejects all other text, even as
// the argument of a query.
func IsValidText(s string) bool { return utf8.ValidString(s) && !strings.Contains(s, "\x00") }
