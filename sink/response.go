package sink

import (
	"net/http"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

const maxResponseSummaryBytes = 300

// SummarizeResponse condenses a service's response text into one line of at most 300 bytes for
// operators. Every occurrence of a secret is replaced with "…".
func SummarizeResponse(text string, secrets ...string) string {
	text = strings.ToValidUTF8(text, "\uFFFD")
	for _, secret := range secrets {
		if secret != "" {
			text = strings.ReplaceAll(text, secret, "…")
		}
	}
	var summary strings.Builder
	isSeparator := func(r rune) bool { return unicode.IsSpace(r) || !unicode.IsPrint(r) }
	for word := range strings.FieldsFuncSeq(text, isSeparator) {
		if summary.Len() > maxResponseSummaryBytes {
			break
		} else if summary.Len() > 0 {
			summary.WriteByte(' ')
		}
		summary.WriteString(word[:min(len(word), maxResponseSummaryBytes+1)])
	}
	if summary.Len() <= maxResponseSummaryBytes {
		return summary.String()
	}
	return truncate(summary.String(), maxResponseSummaryBytes-len("…")) + "…"
}

// truncate returns the whole characters in the first maxBytes of text.
func truncate(text string, maxBytes int) string {
	if len(text) <= maxBytes {
		return text
	}
	for !utf8.RuneStart(text[maxBytes]) {
		maxBytes--
	}
	return text[:maxBytes]
}

// MaxExcerptBytes is the maximum length of a stored response excerpt.
const MaxExcerptBytes = 1024

// SanitizedExcerpt returns the start of a response as plain text, up to MaxExcerptBytes long. It
// keeps line breaks, and replaces each of the given secrets with "…". It strips terminal control
// characters and bidirectional formatting characters.
func SanitizedExcerpt(response string, secrets ...string) string {
	for _, secret := range secrets {
		if secret != "" {
			response = strings.ReplaceAll(response, secret, "…")
		}
	}
	response = strings.Map(func(r rune) rune {
		switch {
		case r == '\n' || (unicode.IsPrint(r) && r != utf8.RuneError):
			return r
		case unicode.IsSpace(r):
			return ' '
		}
		return -1
	}, strings.ReplaceAll(response, "\r\n", "\n"))
	// A substring would keep the whole response in memory.
	return strings.Clone(truncate(strings.TrimSpace(response), MaxExcerptBytes))
}

// ParseRetryAfter returns the delay that the Retry-After header asks for (RFC 9110 §10.2.3), capped
// at maxDelay. It returns 0 if the header is missing or invalid.
func ParseRetryAfter(h http.Header, now time.Time, maxDelay time.Duration) time.Duration {
	value := h.Get("Retry-After")
	if value == "" {
		return 0
	}
	var delay time.Duration
	if seconds, err := strconv.ParseUint(value, 10, 31); err == nil {
		delay = time.Duration(seconds) * time.Second
	} else if retryAt, err := http.ParseTime(value); err == nil {
		delay = retryAt.Sub(now)
	}
	return min(max(delay, 0), maxDelay)
}
