package sink

import (
	"errors"
	"html"
	"iter"
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"forebay/wal/message"
)

// WithoutQuotedContent returns e, which may be nil, without whatever its Cause quotes from the
// content of m. A provider may quote a message that it rejects, and the cause reaches people who
// may not read messages: in attempts, circuit breakers, alerts and the log.
func (e *DeliveryError) WithoutQuotedContent(m *message.Message) *DeliveryError {
	if e == nil || e.Cause == nil || !m.Channel.HasProviders() {
		return e // the cause of a failed webhook has nothing from the response's body
	}
	if e.Source == NoResponse && e.Outcome != OutcomePermanentFailure {
		return e // a network error
	}
	texts := []string{m.Subject, m.Body, m.HTML}
	if p := m.Parts; p != nil && p.Template != nil {
		texts = append(texts, unescape(string(p.Template.Components)))
		texts = append(texts, p.Template.Parameters...)
	}
	if p := m.Parts; p != nil && p.Media != nil {
		texts = append(texts, p.Media.Caption, p.Media.Link)
	}
	if p := m.Parts; p != nil {
		texts = slices.AppendSeq(texts, maps.Values(p.Data))
	}
	cause := unescape(e.Cause.Error())
	redacted := redactQuotes(cause, texts)
	if redacted == cause {
		return e
	}
	result := *e
	result.Cause = errors.New(SummarizeResponse(redacted))
	return &result
}

// Shorter matches, such as a status code or "is a", are taken for coincidences.
const (
	minQuotedWordBytes = 4
	minQuotedPairBytes = 6
)

var ordinaryWordPattern = regexp.MustCompile(`^\p{Lu}?\p{Ll}{1,15}$`)

// redactQuotes replaces with "…" each pair of adjacent words that cause shares with one of the
// texts. A single shared word is replaced if it is a whole text or looks like a code. Replacing
// every shared word would leave little of an error about a long email.
func redactQuotes(cause string, texts []string) string {
	type phrase struct{ previous, word string } // previous is empty for a single word
	isQuoted, isCode, previous := map[phrase]bool{}, map[string]bool{}, ""
	for _, word := range words(cause) {
		isCode[word] = !ordinaryWordPattern.MatchString(word)
		isQuoted[phrase{previous, word}], previous = false, word
	}

	for _, text := range texts {
		previous = ""
		for _, word := range words(text) {
			if len(word) >= minQuotedWordBytes && (isCode[word] || word == text) {
				isQuoted[phrase{"", word}] = true
			}
			_, isInCause := isQuoted[phrase{previous, word}]
			if isInCause && previous != "" && len(previous)+len(word) >= minQuotedPairBytes {
				isQuoted[phrase{previous, word}] = true
			}
			previous = word
		}
	}

	result, copied, previousStart, previous := "", 0, 0, ""
	for start, word := range words(cause) {
		end := start + len(word)
		followsQuote := copied > previousStart
		switch isPair := previous != "" && isQuoted[phrase{previous, word}]; {
		case followsQuote && (isPair || cause[end:] == "…"): // a summary may end within a word
			copied = end
		case isPair:
			result, copied = result+cause[copied:previousStart]+"…", end
		case isQuoted[phrase{"", word}]:
			result, copied = result+cause[copied:start]+"…", end
		}
		previousStart, previous = start, word
	}
	return result + cause[copied:]
}

// words yields the runs of letters and digits in text, with their offsets.
func words(text string) iter.Seq2[int, string] {
	return func(yield func(int, string) bool) {
		start := -1
		for i, r := range text {
			switch isInWord := unicode.IsLetter(r) || unicode.IsDigit(r); {
			case isInWord && start < 0:
				start = i
			case !isInWord && start >= 0:
				if !yield(start, text[start:i]) {
					return
				}
				start = -1
			}
		}
		if start >= 0 {
			yield(start, text[start:])
		}
	}
}

var escapePattern = regexp.MustCompile(`\\u[[:xdigit:]]{4}|\\[nrt]|%[[:xdigit:]]{2}`)

// unescape decodes the escapes of JSON, URLs and XML wherever they occur in text.
func unescape(text string) string {
	return html.UnescapeString(escapePattern.ReplaceAllStringFunc(text, func(escape string) string {
		if strings.HasPrefix(escape, "%") {
			decoded, _ := url.PathUnescape(escape) // the pattern matches only valid escapes
			return decoded
		}
		r, _, _, _ := strconv.UnquoteChar(escape, 0) // 0, a separator, for half a surrogate pair
		return string(r)
	}))
}
