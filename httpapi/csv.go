package httpapi

import (
	"regexp"
	"strings"
)

var (
	// formulaPattern matches a cell that a spreadsheet would evaluate (OWASP, "CSV Injection"). It
	// allows for leading apostrophes, so that unescapeCell can tell them from the one it removes.
	formulaPattern = regexp.MustCompile(`^'*[-=+@＝＋－＠]`)
	// numberPattern matches a phone number or a numeric ID. Those compute nothing, and programs
	// that read an export expect them as they are.
	numberPattern = regexp.MustCompile(`^[-+]\d+$`)
)

// escapeCell puts an apostrophe before a formula, which makes spreadsheets show it as text. The
// text must contain no comma, quotation mark or whitespace.
func escapeCell(text string) string {
	if formulaPattern.MatchString(text) && !numberPattern.MatchString(text) {
		return "'" + text
	}
	return text
}

// unescapeCell reverses escapeCell.
func unescapeCell(cell string) string {
	if formulaPattern.MatchString(cell) {
		return strings.TrimPrefix(cell, "'")
	}
	return cell
}
