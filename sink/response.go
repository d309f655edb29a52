package sink

import (
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

const maxSummaryBytes = 300 // bytes

// Summarize returns the words of a service as one short line for operators, without the texts in
// hidden.
func Summarize(text string, secrets ...string) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	for _, secret := range secrets {
		if secret != "" {
			text = strings.ReplaceAll(text, secret, "…")
		}
	}
	text = strings.Join(strings.FieldsFunc(text, func(r rune) bool { return unicode.IsSpace(r) || !unicode.IsPrint(r) }), " ")
	if len(text) <= maxSummaryBytes {
		return text
	}
	end := maxSummaryBytes - len("…")
	for !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + "…"
}

// MaxExcerptBytes is how much of an answer is kept, in bytes.
const MaxExcerptBytes = 1024

// Excerpt returns the beginning of an answer as plain text in lines, without the texts in hidden.
// It has no characters that control a terminal or the direction of writing.
func Excerpt(response string, secrets ...string) string {
	for _, secret := range secrets {
		if secret != "" {
			response = strings.ReplaceAll(response, secret, "…")
		}
	}
	response = strings.Map(func(r rune) rune {
		switch {
		case r == '\n' || unicode.IsPrint(r) && r != utf8.RuneError:
			return r
		case unicode.IsSpace(r):
			return ' '
		}
		return -1
	}, strings.ReplaceAll(response, "\r\n", "\n"))
	response = strings.TrimSpace(response)
	if len(response) <= MaxExcerptBytes {
		return response
	}
	end := MaxExcerptBytes
	for !utf8.RuneStart(response[end]) {
		end--
	}
	return response[:end]
}

// ParseRetryAfter returns how long an answer asks us to wait (RFC 9110 §10.2.3), but no more than most.
func ParseRetryAfter(h http.Header, now time.Time, maxDelay time.Duration) time.Duration {
	value := h.Get("Retry-After")
	var delay time.Duration
	if seconds, err := strconv.ParseUint(value, 10, 31); err == nil {
		delay = time.Duration(seconds) * time.Second
	} else if retryAt, err := http.ParseTime(value); err == nil {
		delay = retryAt.Sub(now)
	}
	return min(max(delay, 0), maxDelay)
}
