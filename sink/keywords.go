package sink

import (
	"slices"
	"strings"
	"unicode"

	"golang.org/x/text/cases"
	"golang.org/x/text/runes"
	"golang.org/x/text/unicode/norm"
)

// Keyword is what a reply says about further messages.
type Keyword int

// The keywords.
const (
	NoKeyword Keyword = iota
	KeywordStop
	KeywordStart
)

// Keywords lists the replies with which a person opts out, and back in. Package config documents the
// struct tags.
type Keywords struct {
	Stop  []string `yaml:"stop" change:"live"`
	Start []string `yaml:"start" change:"live"`
}

// AddTo returns a channel's built-in words together with k, the operator's. A list that has STOP
// itself, or START, replaces the built-in one, so that an operator can take a word away.
func (k Keywords) AddTo(builtIn Keywords) Keywords {
	if !hasKeyword(k.Stop, "STOP") {
		k.Stop = slices.Concat(builtIn.Stop, k.Stop)
	}
	if !hasKeyword(k.Start, "START") {
		k.Start = slices.Concat(builtIn.Start, k.Start)
	}
	return k
}

// Match returns the keyword that is the whole text, apart from white space, case and accents. Only a
// stop word may have punctuation and symbols around it: "Yes?" is no consent.
func (k Keywords) Match(text string) Keyword {
	isDecoration := func(c rune) bool {
		return unicode.Is(unicode.Variation_Selector, c) || // a mark, but part of an emoji
			!unicode.In(c, unicode.Letter, unicode.Mark, unicode.Number)
	}
	switch {
	case hasKeyword(k.Stop, text), hasKeyword(k.Stop, strings.TrimFunc(text, isDecoration)):
		return KeywordStop
	case hasKeyword(k.Start, text):
		return KeywordStart
	}
	return NoKeyword
}

func hasKeyword(keywords []string, text string) bool {
	text = foldKeyword(text)
	isText := func(keyword string) bool { return foldKeyword(keyword) == text }
	return text != "" && slices.ContainsFunc(keywords, isText)
}

// withoutAccents removes the marks that belong to no script. Those of a script, such as the vowel
// signs of Devanagari, tell words apart.
var withoutAccents = runes.Remove(runes.In(unicode.Inherited))

func foldKeyword(text string) string {
	text = withoutAccents.String(norm.NFD.String(text))
	text = cases.Fold().String(strings.ToUpper(text)) // folding alone keeps the Turkish ı apart from I
	return strings.Join(strings.Fields(text), " ")
}
