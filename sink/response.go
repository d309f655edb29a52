package sink

import (
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

const maxQuote = 300 // bytes

// Quote returns the words of a service as one short line for operators, without the texts in
// hidden.
func Quote(text string, hidden ...string) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	for _, h := range hidden {
		if h != "" {
			text = strings.ReplaceAll(text, h, "…")
		}
	}
	text = strings.Join(strings.FieldsFunc(text, func(r rune) bool { return unicode.IsSpace(r) || !unicode.IsPrint(r) }), " ")
	if len(text) <= maxQuote {
		return text
	}
	end := maxQuote - len("…")
	for !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + "…"
}

// MaxExcerpt is how much of an answer is kept, in bytes.
const MaxExcerpt = 1024

// Excerpt returns the beginning of an answer as plain text in lines, without the texts in hidden.
// It has no characters that control a terminal or the direction of writing.
func Excerpt(answer string, hidden ...string) string {
	for _, h := range hidden {
		if h != "" {
			answer = strings.ReplaceAll(answer, h, "…")
		}
	}
	answer = strings.Map(func(r rune) rune {
		switch {
		case r == '\n' || unicode.IsPrint(r) && r != utf8.RuneError:
			return r
		case unicode.IsSpace(r):
			return ' '
		}
		return -1
	}, strings.ReplaceAll(answer, "\r\n", "\n"))
	answer = strings.TrimSpace(answer)
	if len(answer) <= MaxExcerpt {
		return answer
	}
	end := MaxExcerpt
	for !utf8.RuneStart(answer[end]) {
		end--
	}
	return answer[:end]
}

// RetryAfter returns how long an answer asks us to wait (RFC 9110 §10.2.3), but no more than most.
func RetryAfter(h http.Header, now time.Time, most time.Duration) time.Duration {
	text := h.Get("Retry-After")
	var after time.Duration
	if seconds, err := strconv.ParseUint(text, 10, 31); err == nil {
		after = time.Duration(seconds) * time.Second
	} else if at, err := http.ParseTime(text); err == nil {
		after = at.Sub(now)
	}
	return min(max(after, 0), most)
}
